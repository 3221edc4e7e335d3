"""Drives one stack on one engine, and collects the facts of each step."""

from collections.abc import Callable, Iterable
from contextlib import suppress

import facts
import hosts
from harness.engine import Engine, Json, Refused
from harness.wait import wait_until
from names import Names, container_of

# The kind and name of a subject, and its facts.
Subjects = Iterable[tuple[str, str, facts.Pairs]]
View = Callable[["Stack"], Subjects]


class Unsettled(Exception):
    """Raised by a view that can tell that the engine hasn't converged yet."""


class Stack:
    def __init__(self, engine: Engine, name: str) -> None:
        self.engine = engine
        self.name = name
        self.names = Names(name)
        self.names.add("node", engine.get("/nodes")[0]["ID"], "node1")
        self.facts: facts.Facts = {}
        self.services: dict[str, Json] = {}
        self.tasks: dict[str, Json] = {}

    def find(self, path: str) -> list[Json]:
        return self.engine.find(path, f"com.docker.stack.namespace={self.name}")

    def deploy(self, **variables: str) -> None:
        self.engine.deploy(self.name, hosts.HERE / f"stacks/{self.name}.yml", variables)

    def remove(self) -> None:
        self.engine.docker("stack", "rm", self.name)
        kinds = ["containers/json", "services", "tasks", "networks", "secrets", "configs"]
        self.wait("its removal", lambda: not any(self.find(kind) for kind in kinds))

    def refresh(self) -> None:
        services = self.find("services")
        tasks = sorted(self.find("tasks"), key=lambda it: it["CreatedAt"].rstrip("Z"))
        for service in services:
            self.names.add_service(service)
        for task in tasks:
            self.names.add_task(task)

        self.services = {self.names.by_id[service["ID"]]: service for service in services}
        self.tasks = {self.names.by_id[task["ID"]]: task for task in tasks}

    def in_state(self, *states: str) -> dict[str, Json]:
        return {name: it for name, it in self.tasks.items() if it["Status"]["State"] in states}

    def wait(self, what: str, holds: Callable[[], object]) -> None:
        def refreshed() -> object:
            self.refresh()
            return holds()

        wait_until(f"{self.name}: {what}", refreshed, self.engine.timeout_s, self.engine.poll_s)

    def wait_for_tasks(self, running: int, ended: int = 0, pending: int = 0) -> None:
        groups = [["running"], ["complete", "shutdown", "failed", "rejected"], ["pending"]]
        self.wait(
            f"{running} running, {ended} ended and {pending} pending tasks",
            lambda: [len(self.in_state(*it)) for it in groups] == [running, ended, pending],
        )
        self.wait("the containers to follow their tasks", self.containers_match_tasks)

    def containers_match_tasks(self) -> bool:
        states = {it["Id"]: it["State"] for it in self.find("containers/json")}
        running = {container for container, state in states.items() if state == "running"}
        known = set(map(container_of, self.tasks.values()))
        wanted = set(map(container_of, self.in_state("running").values()))
        return running == wanted and states.keys() <= known

    def wait_for_update(self, service: str, state: str | None) -> None:
        self.wait(
            f"the update of {service} to be {state}",
            lambda: (self.services[service].get("UpdateStatus") or {}).get("State") == state,
        )

    def look(self, step: str, views: Iterable[View]) -> facts.Facts:
        normalize = self.names.normalize
        found = {}
        for view in views:
            for kind, name, pairs in view(self):
                named = [(normalize(key, name), normalize(value, name)) for key, value in pairs]
                found |= facts.collect(f"{self.name} {step} {kind} {name}", named)
        return found

    def observe(self, step: str, *views: View) -> None:
        """Both engines converge in the background, so this waits until two looks agree."""
        for network in self.engine.get("/networks"):
            self.names.add_network(network)

        looks: list[facts.Facts] = []

        def is_stable() -> bool:
            # A container can disappear between two requests.
            with suppress(Refused, Unsettled):
                looks.append(self.look(step, views))
            return len(looks) > 1 and looks[-1] == looks[-2]

        self.wait(f"stable facts after `{step}`", is_stable)
        self.facts |= looks[-1]
