"""Starts a one-node cluster in a lab: Shoal, dockerd, or dockerd in the emulated guest.

Each of them is node1 at the same address, and uses the same registry and DNS server.
"""

import os
import subprocess
from pathlib import Path

from harness import debian, dns, lab, paths
from harness.engine import IMAGE, Engine
from harness.wait import wait_until

HERE = Path(__file__).resolve().parent
ADDRESS = lab.NODES["node1"]


def fetch_iptables() -> Path:
    """The guest's dockerd needs iptables for its resolver and routing mesh."""
    root = debian.unpack("iptables", ["iptables", "libip4tc2", "libip6tc2", "libxtables12"])
    if not (root / "usr/sbin/iptables").exists():
        (root / "usr/sbin/iptables").symlink_to("xtables-legacy-multi")
    return root


def guest_environment() -> dict[str, str]:
    iptables = fetch_iptables()
    return {
        "PATH": f"{paths.PEERS}/bin:{iptables}/usr/sbin:{paths.SYSTEM_PATH}",
        "LD_LIBRARY_PATH": debian.library_path(iptables),
        "XTABLES_LIBDIR": str(next(iptables.glob("usr/lib/*/xtables"))),
    }


def start_shoal(machines: lab.Machines, deploys_with_shoal: bool) -> Engine:
    machines.start("host")
    return Engine(f"unix://{machines.shell('node1').home}/run/shoal/shoal.sock", deploys_with_shoal)


def start_dockerd(machines: lab.Machines) -> Engine:
    machines.start("machine")
    machines.start_registry()

    shell = machines.shell("node1")
    shell.check(
        f"DOCKERD_ROOT={paths.PEERS} lab dockerd node1 --data-root /run/data "
        '--insecure-registry registry.internal:5000 >"$DAEMON_LOG" 2>&1 &'
    )
    return Engine(f"unix://{shell.home}/run/docker.sock")


def start_guest(machines: lab.Machines) -> Engine:
    machines.start("machine")
    machines.start_registry()

    # The guest takes node1's place on the switch.
    lab.ip("tuntap add guest mode tap")
    lab.ip("link set guest master br0 up")
    lab.ip("link delete port1")
    lab.ip("neighbour flush dev br0")
    with (machines.shell("node1").home / "log").open("w") as log:
        command = [HERE / "guest", machines.directory]
        subprocess.Popen(command, env=os.environ | guest_environment(), stdout=log, stderr=log)
    return Engine(f"tcp://{ADDRESS}:2375", timeout_s=600, poll_s=5)


def prepare(machines: lab.Machines, engine: Engine) -> None:
    """Creates the cluster, and the objects that the stacks declare as external."""
    dns.start()
    machines.shell("node1").check("mount --make-shared /mnt")
    wait_until("the daemon", engine.is_up, engine.timeout_s)

    pool = ["--default-addr-pool", "10.20.0.0/16"]
    engine.docker("swarm", "init", "--advertise-addr", ADDRESS, *pool)
    engine.docker("pull", IMAGE)
    engine.docker("network", "create", "--driver", "overlay", "existing")
    engine.docker("volume", "create", "existing")
    for kind in ("secret", "config"):
        engine.docker(kind, "create", "existing", str(HERE / "stacks/secret.txt"))
    engine.follow_events()
