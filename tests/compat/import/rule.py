"""Checks that an import either refuses before it stops anything, or keeps each task on its data."""

import json
import uuid

from harness.lab import Machines
from harness.wait import wait_until
from hosts import Hosts
from registries import PRIVATE, PUBLIC, Registries

IMPORT = "shoal swarm import --force"
# Each setup has the options of dockerd, and a text that `docker info` must then show.
SETUPS = {
    "containerd": ("--feature containerd-snapshotter=true", "io.containerd.snapshotter"),
    "classic": ("--feature containerd-snapshotter=false", "Backing Filesystem"),
    "userns": ("--feature containerd-snapshotter=false --userns-remap daemon", "userns"),
}
# What a task can see of its image, secrets and data. The files that exist differ by situation.
VIEW = "exec 2>&-; cat /version /run/secrets/* /data/rows; stat -c '%n %u:%g %a %s' /data/*; true"


class Clusters:
    """A Swarm and a Shoal cluster on the same hosts. The last host runs the tasks by default."""

    def __init__(self, setup: str, is_long: bool) -> None:
        machines = Machines()
        hosts = Hosts(machines, 2 if is_long else 1)
        self.shells = machines.shells
        self.manager = hosts.manager
        self.node = hosts.database_node
        self.host = hosts.database_host
        self.registries = Registries(machines)
        self.remaps_users = setup == "userns"
        self.moves_back = is_long

        options, sign = SETUPS[setup]
        for shell in self.shells.values():
            shell.check(f"export DOCKERD_OPTIONS='{options} --insecure-registry {PRIVATE}'")
            shell.check(f"""sed -i '/^insecure/s/]/, "{PRIVATE}"]/' /etc/shoal/shoal.toml""")
            for path in ["/etc/subuid", "/etc/subgid"]:
                shell.write(path, "daemon:200000:65536\n")
        hosts.start_clusters()
        assert sign in self.host.check("docker info"), f"Docker ignores {options}"

    def push(self, name: str) -> str:
        """Returns the name of a new image, as `docker service create` pins it."""
        return f"{PUBLIC}/{name}:1@{self.registries.push(name)}"

    def create(self, name: str, options: str = "", image: str = "", node: str = "") -> None:
        """Creates a service in Swarm, and waits until its task runs."""
        node = node or self.node
        create = f"docker service create -d --no-resolve-image --name {name}"
        place = f"--constraint node.hostname=={node}"
        self.manager.check(f"{create} {place} {options} {image or self.push(name)}")
        self.wait_until_running(name, 1)

    def wait_until_running(self, name: str, count: int) -> None:
        tasks = f"docker service ps --format '{{{{.CurrentState}}}}' {name}"
        wait_until(f"{name} runs", lambda: self.manager.check(tasks).count("Running") == count)

    def data_mount(self, name: str) -> str:
        """Returns a volume for a situation that isn't about data, if the setup can move one."""
        return "" if self.remaps_users else f"--mount source={name},target=/data"

    def containers(self, program: str, name: str) -> list[tuple[str, str]]:
        """Returns the host and the ID of each running container of a service."""
        command = f"{program} ps -q --filter label=com.docker.swarm.service.name={name}"
        shells = self.shells.items()
        return [(node, it) for node, shell in shells for it in shell.check(command).split()]

    def execute(self, program: str, name: str, script: str) -> dict[str, str]:
        """Runs a script in each container of a service, and returns its output by host."""
        return {
            node: self.shells[node].check(f'{program} exec {it} sh -c "{script}"')
            for node, it in self.containers(program, name)
        }

    def write_and_view(self, program: str, name: str) -> dict[str, str]:
        """Makes each task's data unique, so that no other or older volume can pass for it."""
        row = f"echo {uuid.uuid4()} \\$(hostname) >>/data/rows && chown 70:71 /data/rows"
        self.execute(program, name, f"[ ! -d /data ] || {{ {row}; }}")
        view = self.execute(program, name, VIEW)
        assert view and all(view.values()), f"{name} has no task in {program}"
        return view

    def plan(self, name: str, options: str) -> dict:
        groups = json.loads(self.manager.check(f"{IMPORT} --format json {options}"))["Groups"]
        [group] = [group for group in groups if name in group["Services"]]
        return group

    def check_moves(self, name: str, options: str = "") -> None:
        """Moves the service's group to Shoal and back. With `userns-remap`, data must block it."""
        plan = self.plan(name, options)
        if self.remaps_users and plan["Volumes"]:
            self.check_is_blocked(name, "uses userns-remap")
            return
        assert plan["State"] == "ready", plan

        moves = [("apply", "docker", "shoal"), ("back", "shoal", "docker")]
        for action, source, target in moves if self.moves_back else moves[:1]:
            before = {it: self.write_and_view(source, it) for it in plan["Services"]}
            self.manager.check(f"{IMPORT} --{action} {name} {options}")
            after = {it: self.execute(target, it, VIEW) for it in plan["Services"]}
            assert after == before, f"--{action} turned {before} into {after}"
            self.check_has_stopped(source, plan)

    def check_has_stopped(self, program: str, plan: dict) -> None:
        def has_stopped() -> bool:
            return not any(self.containers(program, name) for name in plan["Services"])

        # Only a service without data may run in both clusters for a moment.
        seconds = 0 if plan["Volumes"] else 30
        wait_until(f"{plan['Name']} has stopped in {program}", has_stopped, timeout_s=seconds)

    def check_is_blocked(self, name: str, reason: str) -> None:
        plan = self.plan(name, "")
        assert plan["State"] == "blocked" and reason in "\n".join(plan["Blockers"]), plan
        self.check_is_refused(name, reason)

    def check_is_refused(self, name: str, reason: str) -> None:
        def state() -> object:
            specs = "docker service inspect -f '{{json .Spec}} {{json .PreviousSpec}}'"
            return self.containers("docker", name), self.manager.check(f"{specs} {name}")

        view = self.write_and_view("docker", name)
        before = state()
        status, lines = self.manager.run(f"{IMPORT} --apply {name} --wait-timeout 20s")
        assert status != 0 and reason in "\n".join(lines), lines
        assert state() == before, f"{name} was changed or restarted in Swarm: {lines}"
        assert self.execute("docker", name, VIEW) == view
        for kind in ["service", "config"]:
            assert not self.manager.check(f"shoal {kind} ls -q"), f"a {kind} is left in Shoal"

    def remove_services(self) -> None:
        self.manager.check("docker service ls -q | xargs -r docker service rm")
