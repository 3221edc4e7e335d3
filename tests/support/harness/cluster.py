"""Runs commands on three managers, and makes one of them fail."""

import os
import shlex
import signal
from contextlib import suppress

import sandbox


class Cluster:
    def __init__(self, box: sandbox.Sandbox, database: str) -> None:
        self.box = box
        self.service = f"{database}_{database}"
        self.failed: str | None = None

    @property
    def shell(self) -> sandbox.Shell:
        return self.box.shell(next(node for node in sandbox.NODES if node != self.failed))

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
        shell = self.box.shell(node)
        sandbox.ip(f"link set {node} down")
        shell.check("kill -9 $(cat /run/shoal.pid) && rm /run/shoal.pid")

        instance = shell.check("cat /var/lib/shoal/instance")
        groups = [group for group in sandbox.cgroups(self.box.directory) if instance in group.parts]
        pids = {int(pid) for group in groups for pid in (group / "cgroup.procs").open()}
        assert pids, f"found no containers on {node}"
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def recover(self) -> None:
        sandbox.ip(f"link set {self.failed} up")
        self.box.shell(self.failed).check("systemctl start shoal")
        self.failed = None
