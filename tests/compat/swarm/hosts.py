"""Starts a one-node cluster in a sandbox: Shoal, dockerd, or dockerd in the emulated guest.

Each of them is node1 at the same address, and uses the same registry and DNS server.
"""

import os
import socket
import subprocess
import threading
from pathlib import Path

import lab
import sandbox
from engine import IMAGE, Engine

ADDRESS = sandbox.NODES["node1"]
DOCKERD = lab.ROOT / "target/clients/dockerd"


def fetch_iptables() -> Path:
    """dockerd's resolver and routing mesh need iptables."""
    root = lab.unpack("iptables", ["iptables", "libip4tc2", "libip6tc2", "libxtables12"])
    if not (root / "usr/sbin/iptables").exists():
        (root / "usr/sbin/iptables").symlink_to("xtables-legacy-multi")
    return root


def dockerd_environment() -> dict[str, str]:
    iptables = fetch_iptables()
    return {
        "PATH": f"{DOCKERD}/usr/sbin:{DOCKERD}/usr/bin:{iptables}/usr/sbin:{sandbox.SYSTEM_PATH}",
        "LD_LIBRARY_PATH": lab.library_path(DOCKERD, iptables),
        "XTABLES_LIBDIR": str(next(iptables.glob("usr/lib/*/xtables"))),
    }


def start_shoal(box: sandbox.Sandbox, deploys_with_shoal: bool) -> Engine:
    box.start("host")
    return Engine(f"unix://{box.shell('node1').home}/run/shoal/shoal.sock", deploys_with_shoal)


def start_dockerd(box: sandbox.Sandbox) -> Engine:
    box.start("machine")
    box.start_registry()

    shell = box.shell("node1")
    variables = " ".join(f"{name}='{value}'" for name, value in dockerd_environment().items())
    # containerd writes to /opt.
    shell.check("mount -t tmpfs none /opt && echo {} >/run/daemon.json")
    shell.check(
        f"{variables} dockerd --config-file /run/daemon.json --data-root /run/data "
        '--insecure-registry registry.internal:5000 >"$DAEMON_LOG" 2>&1 &'
    )
    return Engine(f"unix://{shell.home}/run/docker.sock")


def start_guest(box: sandbox.Sandbox) -> Engine:
    box.start("machine")
    box.start_registry()

    # The guest takes node1's place on the switch.
    sandbox.ip("tuntap add guest mode tap")
    sandbox.ip("link set guest master br0 up")
    sandbox.ip("link delete node1")
    sandbox.ip("neighbour flush dev br0")
    with (box.shell("node1").home / "daemon.log").open("w") as log:
        command = [lab.HERE / "guest", box.directory]
        subprocess.Popen(command, env=os.environ | dockerd_environment(), stdout=log, stderr=log)
    return Engine(f"tcp://{ADDRESS}:2375", timeout_s=600, poll_s=5)


def serve_dns() -> None:
    """Responds to every forwarded query with NXDOMAIN, so that no lookup waits for a timeout."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((sandbox.SWITCH, 53))
    while True:
        query, client = server.recvfrom(4096)
        server.sendto(query[:2] + b"\x81\x83" + query[4:], client)


def prepare(box: sandbox.Sandbox, engine: Engine) -> None:
    """Creates the cluster, and the objects that the stacks declare as external."""
    threading.Thread(target=serve_dns, daemon=True).start()
    box.shell("node1").check("mount --make-shared /mnt")
    lab.wait_until("the daemon", engine.is_up, engine.timeout_s)

    pool = ["--default-addr-pool", "10.20.0.0/16"]
    engine.docker("swarm", "init", "--advertise-addr", ADDRESS, *pool)
    engine.docker("pull", IMAGE)
    engine.docker("network", "create", "--driver", "overlay", "existing")
    engine.docker("volume", "create", "existing")
    for kind in ("secret", "config"):
        engine.docker(kind, "create", "existing", str(lab.HERE / "stacks/secret.txt"))
    engine.follow_events()
