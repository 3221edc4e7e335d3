"""Runs the probe on one engine, through the `docker` command."""

import os
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

import facts
import images
from cases import Case
from harness.wait import wait_until

DOCKER = Path("target/clients/docker").resolve()
TIMEOUT_S = 120
HEALTH = ["--health-cmd", "/probe /out/health", "--health-interval", "300ms"]
MAIN = ["sh", "-c", "/probe /out/main; exec sleep 600"]


class Refused(Exception):
    """The engine didn't do what it was asked to."""


@dataclass
class Engine:
    name: str
    host: str
    work: Path
    # A process in the daemon's namespaces.
    pid: int

    def docker(self, *args: str, stdin: str = "") -> str:
        done = subprocess.run(
            [DOCKER, "-H", self.host, *args],
            input=stdin,
            env={**os.environ, "DOCKER_BUILDKIT": "1"},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        if done.returncode:
            raise Refused(done.stderr + done.stdout)
        return done.stdout

    def prepare(self, archive: Path, address: str) -> None:
        self.docker("load", "-i", str(archive))
        self.docker("swarm", "init", "--advertise-addr", address)
        self.docker("secret", "create", "key", "-", stdin="secret")

    def observe(self, case: Case) -> dict[str, facts.Facts] | None:
        """Returns the facts of each process, or `None` if the engine refuses the case."""
        out = self.work / self.name / case.name
        out.mkdir(parents=True)
        out.chmod(0o777)

        run = {"container": self.run_container, "task": self.run_task, "build": self.run_build}
        try:
            run[case.kind](case, out)
        except Refused as error:
            (out / "refused").write_text(str(error))
            return None

        namespaces = {os.readlink(link) for link in Path(f"/proc/{self.pid}/ns").iterdir()}
        return {file.name: facts.parse(file.read_text(), namespaces) for file in out.iterdir()}

    def arguments(self, case: Case, out: Path) -> list[str]:
        options = [option.format(work=self.work) for option in shlex.split(case.options)]
        shared = ["-d", "--name", case.name, "--mount", f"type=bind,src={out},dst=/out", *HEALTH]
        return [*shared, *options, images.name_of(case), *MAIN]

    def probe_running(self, container: str, case: Case, out: Path) -> None:
        command = ["exec", *case.exec_options.split(), container, "/probe", "/out/exec"]
        try:
            self.docker(*command)
        except Refused as error:
            # containerd 2 sometimes times out on its own pipes, although the process has run.
            if "containerd-shim: opening w/o fifo" not in str(error):
                raise
            self.docker(*command)

        for name in ("main", "health", "exec"):
            wait_until(str(out / name), (out / name).exists)

    def run_container(self, case: Case, out: Path) -> None:
        self.docker("run", *self.arguments(case, out))
        self.probe_running(case.name, case, out)
        self.docker("rm", "-f", case.name)

    def run_task(self, case: Case, out: Path) -> None:
        def is_running() -> bool:
            template = "{{.CurrentState}} {{.Error}}"
            state = self.docker("service", "ps", "--no-trunc", "--format", template, case.name)
            if state.startswith(("Failed", "Rejected")):
                raise Refused(state)
            return state.startswith("Running")

        once = ["--no-resolve-image", "--restart-condition", "none", "--stop-signal", "KILL"]
        self.docker("service", "create", *once, *self.arguments(case, out))
        wait_until(f"{case.name} on {self.name}", is_running)

        label = f"label=com.docker.swarm.service.name={case.name}"
        self.probe_running(self.docker("ps", "-q", "-f", label).strip(), case, out)
        self.docker("service", "rm", case.name)

    def run_build(self, case: Case, out: Path) -> None:
        dockerfile = f"FROM {images.name_of(case)}\n{case.options} /probe /tmp/facts\n"
        self.docker("build", "-t", case.name, "-", stdin=dockerfile)
        (out / "step").write_text(self.docker("run", "--rm", case.name, "cat", "/tmp/facts"))
