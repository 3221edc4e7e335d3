"""Emulated machines on the lab's network, which the tests reach over SSH."""

import os
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from harness import wait
from harness.lab import CONFIG, SWITCH, Machines, ip
from harness.paths import ROOT, TARGET

SYSTEMS = TARGET / "hosts"
GUEST = SYSTEMS / "guest"
QEMU = ROOT / "tests/support/tools/qemu"
# Emulated code is up to 20 times slower.
WAIT_SECONDS = 420
SSH_CONFIG = f"""
User root
IdentityFile {GUEST}/key
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
BatchMode yes
LogLevel ERROR
ConnectTimeout 60
ServerAliveInterval 20
"""
SYSTEMD_ARGUMENTS = "systemd.ssh_auto=0 systemd.getty_auto=0 systemd.default_timeout_start_sec=600"
T = TypeVar("T")


class CommandError(Exception):
    """A command exited with an error."""


def run(*command: str | Path, seconds: int = WAIT_SECONDS) -> str:
    result = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=seconds
    )
    if result.returncode != 0:
        raise CommandError(f"`{command[-1]}` failed:\n{result.stdout}{result.stderr}")
    return result.stdout.strip()


def wait_until(what: str, condition: Callable[[], T | None]) -> T:
    """Waits for as long as an emulated host needs, and through the failures of SSH."""
    errors = (CommandError, subprocess.TimeoutExpired)
    return wait.wait_until(what, condition, WAIT_SECONDS, poll_s=1, retry_on=errors)


def package(output: Path, *options: str | Path) -> Path:
    """Writes a release, and returns its tarball."""
    xtask = shlex.split(os.environ.get("XTASK", "cargo xtask"))
    command = [*xtask, "package", "--output", output, *options]
    subprocess.run(command, cwd=ROOT, stdout=subprocess.DEVNULL, check=True)
    return next(output.glob("*.tar.gz"))


class Host:
    """A guest, or a container in one."""

    def __init__(self, directory: Path, number: int) -> None:
        self.directory = directory
        self.number = number
        self.name = f"guest{number}"
        self.address = f"10.0.0.{10 + number}"

    def run(self, script: str) -> str:
        # A login takes seconds, so all commands share one.
        shared = ["-S", self.directory / self.name, "-oControlMaster=auto", "-oControlPersist=yes"]
        config = self.directory / "ssh_config"
        return run("ssh", "-F", config, *shared, self.address, f"set -e\n{script}")

    def configure(self) -> None:
        wait_until(f"{self.name} has booted", lambda: self.run("hostname") == self.name)
        self.run(f"""
            printf '127.0.0.1 localhost\\n{SWITCH} registry.internal\\n' >/etc/hosts
            mkdir -p /etc/shoal
            echo {shlex.quote(CONFIG)} >/etc/shoal/shoal.toml
        """)

    def save_journal(self) -> None:
        try:
            journal = self.run("journalctl --no-pager --lines 2000")
        except (CommandError, subprocess.TimeoutExpired) as error:
            journal = str(error)
        (self.directory / f"{self.name}-journal.log").write_text(journal)


class Lab:
    """A lab with a registry, and the host node1, which runs the CLI at full speed."""

    def __init__(self) -> None:
        machines = Machines()
        self.directory = machines.directory
        self.programs = machines.programs
        self.hosts: list[Host] = []

        machines.add_hosts(1)
        machines.start_registry()
        self.shell = machines.shell("node1")
        (self.directory / "ssh_config").write_text(SSH_CONFIG)
        self.shell.check(f"install -D -m 600 {self.directory}/ssh_config /root/.ssh/config")

    def shoal(self, arguments: str, seconds: int = WAIT_SECONDS) -> str:
        """Unlike node1's shell, this can wait for as long as an emulated host needs."""
        command = f"{self.programs}/shoal {arguments}"
        return run("lab", "exec", "node1", "sh", "-c", command, seconds=seconds)

    def add_host(self) -> Host:
        self.hosts.append(Host(self.directory, len(self.hosts) + 1))
        return self.hosts[-1]

    def boot(self, kernel_arguments: str = "") -> Host:
        """Starts a guest. It gets the same disk twice; the second is for a container."""
        host = self.add_host()
        network = f"net.ifnames=0 ip={host.address}::{SWITCH}:255.255.255.0::eth0:off"
        arguments = f"root=/dev/vda rw console=ttyS0 systemd.hostname={host.name} {network}"

        options = ["-kernel", GUEST / "kernel", "-initrd", GUEST / "initrd"]
        options += 2 * ["-drive", f"file={GUEST}/disk,format=raw,if=virtio,snapshot=on"]
        self.emulate(host, "x86_64", f"{arguments} {SYSTEMD_ARGUMENTS} {kernel_arguments}", options)
        return host

    def emulate(self, host: Host, cpu: str, arguments: str, options: list[str | Path]) -> None:
        """The emulator ends with the lab."""
        ip(f"tuntap add {host.name} mode tap")
        ip(f"link set {host.name} master br0 up")

        command = [QEMU, cpu, "-accel", "tcg", "-m", "2048", "-nographic", *options]
        command += ["-netdev", f"tap,id=lan,ifname={host.name},script=no,downscript=no"]
        mac = f"52:54:00:00:00:{host.number:02x}"
        command += ["-device", f"virtio-net-pci,netdev=lan,romfile=,mac={mac}"]
        command += ["-device", "virtio-rng-pci", "-append", f"quiet mitigations=off {arguments}"]
        with (self.directory / f"{host.name}-console.log").open("w") as log:
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
