"""Runs commands on three managers, and makes one of them fail."""

import os
import shlex
import signal
from contextlib import suppress
from pathlib import Path

from harness import lab


class Cluster:
    def __init__(self, machines: lab.Machines, database: str) -> None:
        self.machines = machines
        self.service = f"{database}_{database}"
        self.failed: str | None = None

    @property
    def shell(self) -> lab.Shell:
        return self.machines.shell(next(node for node in lab.NODES if node != self.failed))

    def client(self, script: str) -> tuple[int, list[str]]:
        """Runs a script on the database's network, in the writer of a node that is up."""
        writer = "$(shoal ps -q -f label=com.docker.swarm.service.name=writer)"
        return self.shell.run(f"shoal exec {writer} timeout 60 sh -c {shlex.quote(script)}")

    def tasks(self, column: str) -> dict[int, str]:
        """Returns a column of `service ps` for each slot."""
        template = "{{.Name}} {{." + column + "}}"
        command = f"shoal service ps -f desired-state=running --format '{template}' {self.service}"
        rows = [line.split() for line in self.shell.check(command).splitlines()]
        return {int(name.split(".")[1]): value for name, value in rows}

    def fail(self, node: str) -> None:
        """The link goes down first, so that no process can tell its peers that it's stopping."""
        self.failed = node
        shell = self.machines.shell(node)
        lab.command("cut", node)
        shell.check("kill -9 $(cat /run/shoal.pid) && rm /run/shoal.pid")

        instance = shell.check("cat /var/lib/shoal/instance")
        patterns = [f"{root}shoal/{instance}/**/cgroup.procs" for root in ("", "*/")]
        files = [file for pattern in patterns for file in Path("/sys/fs/cgroup").glob(pattern)]
        pids = {int(pid) for file in files for pid in file.read_text().split()}
        assert pids, f"found no containers on {node}"
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def recover(self) -> None:
        lab.command("reconnect", self.failed)
        self.machines.shell(self.failed).check("systemctl start shoal")
        self.failed = None
