"""Creates the hosts that a page runs on.

Each page gets its own PID, network and mount namespaces, so its processes, links and mounts all
disappear when it ends. Each host has its own /etc, /run and /var/lib, which lets the manual use
the default paths. Nothing in the sandbox has a route to the outside.
"""

import contextlib
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import images

ROOT = Path(__file__).resolve().parents[3]
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
NODES = {"node1": "10.0.0.1", "node2": "10.0.0.2", "node3": "10.0.0.3"}
SWITCH = "10.0.0.254"
COMMAND_SECONDS = 240
DISK_CONFIG = (ROOT / "tests/support/ignore-disk-usage.toml").read_text()
CONFIG = """\
registry_mirrors = ["http://registry.internal:5000"]
insecure_registries = ["registry.internal:5000"]
"""
HOST_SETUP = """
hostname {name}
mount -t overlay -o lowerdir=/etc,upperdir={home}/etc,workdir={home}/etc-work overlay /etc
mount --bind {home}/run /run
mount --bind {home}/lib /var/lib
mount --bind {directory}/share /mnt
mount --bind {home}/srv /srv
mount --bind {home}/root /root
cd /srv
ip link set lo up
ip addr add {address}/24 dev eth0
ip link set eth0 up
ip route add default via {switch}
"""


class SandboxError(Exception):
    """The hosts couldn't be set up, or a command didn't return."""


def isolated(command: list[str | Path]) -> list[str | Path]:
    """Wraps a command in new namespaces, with a shell as PID 1 to reap orphaned processes."""
    namespaces = ["--pid", "--fork", "--kill-child", "--mount-proc", "--net"]
    return ["unshare", *namespaces, "bash", "-c", '"$@"; exit $?', "init", *command]


def run_script(script: Path, directory: Path, *arguments: str) -> int:
    """Runs a Python script that creates a sandbox in `directory`, and returns its exit status."""
    command = isolated([sys.executable, "-Bu", script, directory, *arguments])
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parent)}
    try:
        return subprocess.call(command, env=environment)
    finally:
        remove_cgroups(directory)


def cgroups(directory: Path) -> list[Path]:
    """Returns the cgroups of the sandbox's daemons, with children before their parents."""
    files = [*directory.glob("hosts/*/lib/*/instance"), *directory.glob("hosts/*/lib/*/*/instance")]
    groups = []
    for file in files:
        instance = file.read_text().strip()
        for pattern in [f"shoal/{instance}/**", f"*/shoal/{instance}/**"]:
            groups += Path("/sys/fs/cgroup").glob(pattern)
    return sorted(groups, reverse=True)


def remove_cgroups(directory: Path) -> None:
    for group in cgroups(directory):
        # On cgroup v1, several controllers can be links to the same directory.
        with contextlib.suppress(FileNotFoundError):
            group.rmdir()


class Shell:
    """A root shell on one host. Variables and the directory carry over between commands."""

    def __init__(self, home: Path, environment: dict[str, str]) -> None:
        self.home = home
        self.process = subprocess.Popen(
            ["unshare", "--net", "--mount", "--uts", "bash", "-o", "pipefail"],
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
            raise SandboxError(f"`{command}` didn't return. It printed:\n{text}")
        return int(status), text.rstrip().splitlines()

    def check(self, command: str) -> str:
        status, lines = self.run(command)
        text = "\n".join(lines)
        if status != 0:
            raise SandboxError(f"setup command `{command}` exited with {status}:\n{text}")
        return text


class Sandbox:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.shells: dict[str, Shell] = {}

    def shell(self, node: str) -> Shell:
        if node not in self.shells:
            raise SandboxError(f"this page has no host named {node}")
        return self.shells[node]

    def add_hosts(self, names: list[str]) -> None:
        (self.directory / "share/backup").mkdir(parents=True)
        ip("link set lo up")
        ip("link add br0 type bridge")
        ip(f"addr add {SWITCH}/24 dev br0")
        ip("link set br0 up")
        for name in names:
            self.add_host(name)

    def start(self, setup: str) -> None:
        self.add_hosts(list(NODES)[: {"cluster": 3, "swarm": 2}.get(setup, 1)])
        if setup == "machine":
            checkout = self.shell("node1").home / "srv"
            shutil.copytree(ROOT / "deploy", checkout / "deploy")
            shutil.copy(ROOT / "Cargo.toml", checkout)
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

    def add_host(self, name: str) -> None:
        home = self.directory / "hosts" / name
        for part in ["etc/shoal", "etc-work", "run", "lib", "srv", "root"]:
            (home / part).mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", home / "run"], check=True)
        hosts = ["127.0.0.1 localhost", f"{SWITCH} registry.internal logs.internal"]
        hosts += [f"{address} {node}" for node, address in NODES.items()]
        (home / "etc/hosts").write_text("\n".join(hosts) + "\n")
        (home / "etc/resolv.conf").write_text(f"nameserver {SWITCH}\n")
        (home / "etc/shoal/shoal.toml").write_text(DISK_CONFIG + CONFIG)
        programs = self.directory.parent / "bin"
        environment = {
            "PATH": f"{programs}:{SYSTEM_PATH}",
            "HOME": "/root",
            "LANG": "C.UTF-8",
            "SHOAL_BIN": str(programs / "shoal"),
            "WHOAMI_BIN": str(programs / "whoami-server"),
            "CLIENTS": str(ROOT / "target/clients"),
            "DOCKERD_ROOT": os.environ.get("DOCKERD_ROOT", ""),
            "DAEMON_LOG": str(home / "daemon.log"),
        }
        shell = Shell(home, environment)
        self.shells[name] = shell
        # Once the shell responds, its network namespace exists.
        shell.check("true")
        ip(f"link add {name} type veth peer name eth0 netns {shell.process.pid}")
        ip(f"link set {name} master br0 up")
        script = HOST_SETUP.format(
            name=name, home=home, directory=self.directory, address=NODES[name], switch=SWITCH
        )
        shell.check(" && ".join(script.strip().splitlines()))

    def start_registry(self) -> None:
        config = self.directory / "registry.yml"
        config.write_text(
            f"version: 0.1\nhttp: {{addr: '{SWITCH}:5000'}}\n"
            f"storage: {{filesystem: {{rootdirectory: {self.directory}/registry}}}}\n"
        )
        with (self.directory / "registry.log").open("w") as log:
            subprocess.Popen(["docker-registry", "serve", config], stdout=log, stderr=log)
        deadline = time.monotonic() + 30
        while self.shell("node1").run(f"curl -sf http://{SWITCH}:5000/v2/")[0] != 0:
            if time.monotonic() > deadline:
                raise SandboxError("the registry didn't start")
            time.sleep(0.1)
        images.push_all(f"http://{SWITCH}:5000")

    def stop(self) -> None:
        # A daemon that is killed would leave its trace instance in the kernel.
        for shell in self.shells.values():
            if shell.process.poll() is None:
                shell.run("systemctl stop shoal")
        # On cgroup v1 a frozen process can't be killed, so the PID namespace would never end.
        for group in cgroups(self.directory):
            if (group / "freezer.state").exists():
                kill_frozen(group)


def kill_frozen(group: Path) -> None:
    """Thawing isn't enough, because a shim freezes a volume's writer when its lease ends."""
    deadline = time.monotonic() + COMMAND_SECONDS
    while time.monotonic() < deadline:
        try:
            processes = (group / "cgroup.procs").read_text().split()
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(process), signal.SIGKILL)
            (group / "freezer.state").write_text("THAWED")
        except OSError:
            # The shim has removed the cgroup.
            return

        if not processes:
            return
        time.sleep(0.01)


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)
