"""A cluster with a copy of one example, the stand-ins for its images, and an ACME CA."""

import re
import shutil
from collections.abc import Callable

import stand_ins
from harness import lab, paths
from harness.cluster import Cluster
from harness.wait import wait_until


class Example(Cluster):
    def __init__(self, machines: lab.Machines, name: str) -> None:
        super().__init__(machines, name)
        self.name = name
        self.files = machines.shared / "example"
        self.last_output = ""

    def start(self) -> None:
        self.machines.start("cluster")
        shutil.copytree(paths.ROOT / "examples" / self.name, self.files)
        self.on_every_node("test-ca && cd /mnt/example")
        self.run("shoal swarm update --acme-url https://node1:14000/dir")

        for image in re.findall(r"image: (\w\S+)", (self.files / "compose.yaml").read_text()):
            stand_in = stand_ins.push(image)
            self.on_every_node(f"shoal pull {stand_in} && shoal tag {stand_in} {image}")

    def on_every_node(self, command: str) -> None:
        for shell in self.machines.shells.values():
            shell.check(command)

    def run(self, command: str) -> str:
        output = self.shell.check(command)
        assert "WARNING:" not in output, f"`{command}` printed a warning:\n{output}"
        return output

    def readme(self, heading: str) -> str:
        """Returns the commands below a heading of the README."""
        section = (self.files / "README.md").read_text().split(f"\n## {heading}\n")[1]
        return "(set -e\n" + section.split("```sh\n")[1].split("```")[0] + ")"

    def curl(self, host: str, path: str = "/") -> str:
        options = f"-m 10 --cacert /mnt/ca/root.pem --resolve {host}:443:127.0.0.1"
        return f"curl -sSf {options} https://{host}{path}"

    def expect(self, what: str, command: str, holds: Callable[[str], bool] = bool) -> None:
        """Repeats the command until it succeeds with the right output."""

        def attempt() -> bool:
            status, lines = self.shell.run(command)
            self.last_output = "\n".join(lines)
            return status == 0 and holds(self.last_output)

        wait_until(what, attempt, timeout_s=180, poll_s=2)
        print(f"{self.name}: {what}")

    def fail_node_of(self, service: str) -> None:
        self.service = service
        self.fail(self.tasks("Node")[1])

    def describe(self) -> None:
        logs = "shoal service ls -q | xargs -rn 1 timeout 10 shoal service logs --tail 8"
        _, lines = self.shell.run(f"shoal status; shoal volume ls --cluster; {logs}")
        print(self.last_output, *lines, sep="\n")
