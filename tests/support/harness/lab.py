"""Adds hosts to the lab that the script runs in, and runs commands on them.

Each machine has its own /etc, /run and /var/lib, which lets the manual use the default paths. The
lab removes everything when the script ends, so nothing here cleans up.
"""

import os
import select
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import images, paths
from harness.wait import wait_until

NODES = {"node1": "10.0.0.1", "node2": "10.0.0.2", "node3": "10.0.0.3"}
SWITCH = "10.0.0.254"
REGISTRY = f"http://{SWITCH}:5000"
COMMAND_SECONDS = 240
DISK_CONFIG = (paths.ROOT / "tests/support/ignore-disk-usage.toml").read_text()
CONFIG = """\
registry_mirrors = ["http://registry.internal:5000"]
insecure_registries = ["registry.internal:5000"]
"""


class LabError(Exception):
    """The hosts couldn't be set up, or a command didn't return."""


def command(*arguments: str | Path) -> str:
    """Runs the `lab` command, and returns its output."""
    return subprocess.check_output(["lab", *arguments], text=True).strip()


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


@contextmanager
def dockerd(log: Path, *options: str) -> Iterator[tuple[str, int]]:
    """Runs dockerd on a new plain host. Yields its address, and a process in its namespaces."""
    host = command("add")
    address = command("exec", host, "printenv", "DOCKER_HOST")
    with log.open("w") as output:
        daemon = subprocess.Popen(["lab", "dockerd", host, *options], stderr=output)

    def responds() -> bool:
        if daemon.poll() is not None:
            raise LabError(f"dockerd has exited; see {log}")
        version = [paths.DEBIAN_DOCKER, "-H", address, "version"]
        return subprocess.run(version, capture_output=True, check=False).returncode == 0

    try:
        wait_until(f"dockerd, see {log}", responds)
        yield address, daemon.pid
    finally:
        daemon.kill()
        daemon.wait()


class Shell:
    """A root shell on one host. Variables and the directory carry over between commands."""

    def __init__(self, name: str, home: Path, environment: dict[str, str]) -> None:
        self.home = home
        self.process = subprocess.Popen(
            ["lab", "exec", name, "bash", "-o", "pipefail"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            text=True,
            bufsize=1,
        )

    def run(self, command: str) -> tuple[int, list[str]]:
        script = self.home / "command"
        result = self.home / "output"
        script.write_text(command + "\n")
        # A background process may still have the previous file open.
        result.unlink(missing_ok=True)
        self.process.stdin.write(f"source {script} </dev/null >{result} 2>&1; echo $?\n")
        ready, _, _ = select.select([self.process.stdout], [], [], COMMAND_SECONDS)
        status = self.process.stdout.readline() if ready else ""
        text = result.read_text(errors="replace")
        if not status:
            self.process.kill()
            self.process.wait()
            raise LabError(f"`{command}` didn't return. It printed:\n{text}")
        return int(status), text.rstrip().splitlines()

    def check(self, command: str) -> str:
        status, lines = self.run(command)
        text = "\n".join(lines)
        if status != 0:
            raise LabError(f"setup command `{command}` exited with {status}:\n{text}")
        return text

    def write(self, path: str, text: str) -> None:
        """Replaces a file, or a symlink such as systemd's /etc/resolv.conf."""
        self.check(f"rm -f {path} && printf %s {shlex.quote(text)} >{path}")


class Machines:
    """The machines of a lab that `launch` has started, with a shell on each."""

    def __init__(self) -> None:
        self.directory = Path(os.environ["LAB_DIR"])
        # Every machine has this directory at /mnt.
        self.shared = self.directory / "mnt"
        self.programs = Path(os.environ["LAB_PROGRAMS"])
        self.shells: dict[str, Shell] = {}

    def shell(self, node: str) -> Shell:
        if node not in self.shells:
            raise LabError(f"this lab has no host named {node}")
        return self.shells[node]

    def add_hosts(self, count: int) -> None:
        (self.shared / "backup").mkdir()
        for _ in range(count):
            self.add_host()

    def start(self, setup: str) -> None:
        self.add_hosts({"cluster": 3, "swarm": 2}.get(setup, 1))
        if setup == "machine":
            checkout = self.shell("node1").home / "srv"
            shutil.copytree(paths.ROOT / "deploy", checkout / "deploy")
            shutil.copy(paths.ROOT / "Cargo.toml", checkout)
            return
        self.start_registry()
        if setup == "swarm":
            self.start_swarm()
        for shell in self.shells.values():
            shell.check("systemctl start shoal")
        if setup == "cluster":
            first = self.shell("node1")
            first.check(f"shoal swarm init --advertise-addr {NODES['node1']}")
            token = first.check("shoal swarm join-token -q manager")
            for name in ["node2", "node3"]:
                self.shell(name).check(f"shoal swarm join --token {token} {NODES['node1']}:2377")

    def start_swarm(self) -> None:
        """Runs Docker on every host, in a Swarm whose only manager is node1."""
        first, *others = self.shells.values()
        for shell in self.shells.values():
            shell.check("systemctl start docker")

        # Swarm's default pool overlaps with the hosts' own network.
        pool = "--default-addr-pool 10.20.0.0/16"
        first.check(f"docker swarm init --advertise-addr {NODES['node1']} {pool}")
        token = first.check("docker swarm join-token -q worker")
        for shell in others:
            shell.check(f"docker swarm join --token {token} {NODES['node1']}:2377")

    def add_host(self) -> None:
        name = command("add")
        home = self.directory / name.removeprefix("node")
        environment = {
            "PATH": f"{self.programs}:{paths.SYSTEM_PATH}",
            "HOME": "/root",
            "LANG": "C.UTF-8",
            "LAB_DIR": str(self.directory),
            "SHOAL_BIN": str(self.programs / "shoal"),
            "WHOAMI_BIN": str(self.programs / "whoami-server"),
            "DOCKERD_ROOT": os.environ.get("DOCKERD_ROOT", ""),
            # This script runs on the switch, whose name a machine can't see in its own /run.
            "SWITCH_NETNS": f"/proc/{os.getpid()}/ns/net",
            "DAEMON_LOG": str(home / "log"),
        }
        shell = self.shells[name] = Shell(name, home, environment)

        hosts = ["127.0.0.1 localhost", f"{SWITCH} registry.internal logs.internal"]
        hosts += [f"{address} {node}" for node, address in NODES.items()]
        shell.write("/etc/hosts", "\n".join(hosts) + "\n")
        shell.write("/etc/resolv.conf", f"nameserver {SWITCH}\n")
        shell.check("mkdir -p /etc/shoal")
        shell.write("/etc/shoal/shoal.toml", DISK_CONFIG + CONFIG)

    def start_registry(self) -> None:
        config = self.directory / "registry.yml"
        config.write_text(
            f"version: 0.1\nhttp: {{addr: '{SWITCH}:5000'}}\n"
            f"storage: {{filesystem: {{rootdirectory: {self.directory}/registry}}}}\n"
        )
        with (self.directory / "registry.log").open("w") as log:
            subprocess.Popen(["docker-registry", "serve", config], stdout=log, stderr=log)

        probe = f"curl -sf {REGISTRY}/v2/"
        wait_until("the registry", lambda: self.shell("node1").run(probe)[0] == 0, timeout_s=30)
        images.push_all(REGISTRY)
