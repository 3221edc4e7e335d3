"""Three managers upgrade and reboot under systemd, while a client sends requests to each.

The last host is installed from a .deb, and the others from a tarball.
"""

import subprocess
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import services
from machines import WAIT_SECONDS, CommandError, Host, Lab, package, run, wait_until

RUN_SECONDS = 6 * WAIT_SECONDS
DAEMON = "systemctl show --property MainPID --value shoal"
BOOT = "cat /proc/sys/kernel/random/boot_id"
# This passes the installer's own check, and fails only when it is started as the daemon.
BROKEN = '#!/bin/sh\n[ "$*" != daemon ] && echo shoal 0.3.0\n'


class Cluster:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        binary = (lab.programs / "shoal").read_bytes()
        _, deb = release(lab, "current", binary)
        self.broken = release(lab, "broken", BROKEN.encode())
        # A node must report the version of its package, apart from a suffix.
        self.version = deb.name.split("_")[1] + "+1"
        # The loader ignores whatever follows a program.
        self.next = release(lab, "next", binary + b"next", "--package-version", self.version)

        self.hosts = [lab.boot() for _ in range(3)]
        for host in self.hosts:
            host.configure()
            # An emulated TLS handshake can take longer than the default election timeout.
            host.run("echo 'raft_timing = \"wan\"' >>/etc/shoal/shoal.toml")
        # Followers go in the order of their names, so this host never gets the broken binary,
        # which only install.sh would replace with the previous one.
        install_deb(self.hosts[-1], deb)

        first, *others = self.hosts
        self.endpoint = f"-H ssh://root@{first.address}"
        lab.shoal(f"node add --init root@{first.address}")
        self.shoal("swarm update --dispatcher-heartbeat 30s")
        for host in others:
            self.shoal(f"node add --manager root@{host.address}")

        self.shoal("network create --driver overlay back")
        # Without a health check, a slow replica would get requests before it listens.
        health = "--health-cmd 'wget -q --spider http://127.0.0.1' --health-start-period 5m"
        options = f"{services.OPTIONS} --replicas 3 {health}"
        self.shoal(f"service create {options} busybox {services.SERVER}")
        for host in self.hosts:
            wait_until(f"{host.name} serves", lambda host=host: responds(host))

    def shoal(self, arguments: str) -> str:
        return self.lab.shoal(f"{self.endpoint} {arguments}", RUN_SECONDS)

    def on_all(self, script: str) -> list[str]:
        return [wait_until(script, lambda host=host: host.run(script)) for host in self.hosts]

    def count_changes(self, script: str, before: list[str]) -> int:
        return sum(old != new for old, new in zip(before, self.on_all(script), strict=True))

    def under_load(self, action: Callable[[], object]) -> list[list[str]]:
        """Returns the nodes that failed in each round of requests."""
        rounds = []
        finished = threading.Event()

        def send() -> None:
            while not finished.wait(0.5):
                rounds.append([host.name for host in self.hosts if not responds(host)])

        with ThreadPoolExecutor() as pool:
            load = pool.submit(send)
            try:
                action()
            finally:
                finished.set()
            load.result()

        print(f"{len(rounds)} rounds of requests; failed: {dict(Counter(sum(rounds, [])))}")
        assert rounds
        return rounds


def responds(host: Host) -> bool:
    try:
        return services.curl(f"http://{host.address}:{services.PORT}").startswith("guest")
    except (CommandError, subprocess.TimeoutExpired):
        return False


def release(lab: Lab, name: str, content: bytes, *options: str) -> tuple[Path, Path]:
    """Packages a program, and returns its tarball and its .deb."""
    binary = lab.directory / name
    binary.write_bytes(content)
    binary.chmod(0o755)
    tarball = package(binary.with_suffix(".release"), "--binary", binary, *options)
    return tarball, next(tarball.parent.glob("*.deb"))


def install_deb(host: Host, deb: Path) -> None:
    run("scp", "-F", host.directory / "ssh_config", deb, f"{host.address}:/var/tmp/shoal.deb")
    host.run("dpkg --install /var/tmp/shoal.deb")


def upgrade(cluster: Cluster, files: tuple[Path, Path]) -> None:
    tarball, deb = files
    cluster.shoal(f"swarm upgrade --force {tarball} {deb}")


def a_broken_binary_stops_at_the_first_node(cluster: Cluster) -> None:
    daemons = cluster.on_all(DAEMON)
    try:
        upgrade(cluster, cluster.broken)
    except CommandError as error:
        assert "cannot upgrade guest" in str(error), error
    else:
        raise AssertionError("the upgrade to a broken binary succeeded")

    assert cluster.count_changes(DAEMON, daemons) == 1
    assert cluster.on_all("shoal info --format '{{.Swarm.LocalNodeState}}'") == 3 * ["active"]


def every_node_upgrades(cluster: Cluster) -> None:
    upgrade(cluster, cluster.next)
    assert cluster.on_all(f"tail -c 4 /proc/$({DAEMON})/exe") == 3 * ["next"]

    status = cluster.hosts[-1].run("dpkg-query --show --showformat '${Status} ${Version}' shoal")
    assert status == f"install ok installed {cluster.version}", status


def every_node_reboots(cluster: Cluster) -> None:
    boots = cluster.on_all(BOOT)
    rounds = cluster.under_load(lambda: cluster.shoal("node reboot --all --force"))
    assert cluster.count_changes(BOOT, boots) == 3
    assert cluster.shoal("node ls --format '{{.Availability}}'").split() == 3 * ["Active"]

    # Each node is away once, for its own reboot, and never together with another.
    assert all(len(failed) <= 1 for failed in rounds), rounds
    outages = [now[0] for last, now in pairwise([[], *rounds]) if now and now != last]
    assert len(outages) == len(set(outages)), outages


def check(lab: Lab) -> None:
    cluster = Cluster(lab)
    assert not any(cluster.under_load(lambda: a_broken_binary_stops_at_the_first_node(cluster)))
    assert not any(cluster.under_load(lambda: every_node_upgrades(cluster)))
    every_node_reboots(cluster)
