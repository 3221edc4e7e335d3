"""Runs built images with absent, empty and `[""]` entrypoints and commands, on Shoal and on Docker.

  commands.py [COUNT [SEED]]

Each of the 256 cases sets both in the image and in the request, and runs as a container and as
a service.
"""

import itertools
import json
import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from common import DOCKER, call, dockerd, must
from harness.engine import Engine, Refused, output_lines
from harness.wait import wait_until

Words = list[str] | None
NOT_RUN = "did not run"


@dataclass(frozen=True)
class Case:
    image_entrypoint: int
    image_command: int
    entrypoint: int
    command: int

    @property
    def image(self) -> str:
        return f"commands:{self.image_entrypoint}{self.image_command}"

    def words(self, name: str) -> Words:
        return [None, [], [""], ["echo", name]][getattr(self, name)]

    def __str__(self) -> str:
        return ", ".join(f"{name} {json.dumps(self.words(name))}" for name in vars(self))


def build(engine: Engine, case: Case) -> None:
    settings = {"ENTRYPOINT": case.words("image_entrypoint"), "CMD": case.words("image_command")}
    lines = [f"{name} {json.dumps(words)}" for name, words in settings.items() if words is not None]
    dockerfile = "\n".join(["FROM scratch", "COPY --from=busybox / /", *lines])
    must([*DOCKER, "-H", engine.host, "build", "-t", case.image, "-"], stdin=dockerfile.encode())


def output_of(engine: Engine, container: str) -> str:
    logs = engine.request(f"/containers/{container}/logs?stdout=1").read()
    return repr([line for _, line in output_lines(logs)])


def as_container(engine: Engine, case: Case) -> str:
    request = {
        "Image": case.image,
        "Entrypoint": case.words("entrypoint"),
        "Cmd": case.words("command"),
    }
    try:
        created = engine.request(
            "/containers/create", {**request, "HostConfig": {"NetworkMode": "none"}}
        )
        container = json.load(created)["Id"]
        engine.request(f"/containers/{container}/start", {}).read()
    except Refused:
        return NOT_RUN

    engine.request(f"/containers/{container}/wait", {}).read()
    return output_of(engine, container)


def as_service(engine: Engine, case: Case) -> str:
    name = "case" + "".join(map(str, vars(case).values()))
    # Given a name, a node would look for the image in a registry.
    image = engine.get(f"/images/{case.image}/json")["Id"]
    container = {"Image": image, "Command": case.words("entrypoint"), "Args": case.words("command")}
    template = {
        "ContainerSpec": container,
        "RestartPolicy": {"Condition": "none"},
        "Networks": [{"Target": "host"}],
    }
    try:
        engine.request("/services/create", {"Name": name, "TaskTemplate": template}).read()
    except Refused:
        return NOT_RUN

    def ended() -> list[dict]:
        tasks = engine.get(f"/tasks?filters=%7B%22service%22:%5B%22{name}%22%5D%7D")
        return [
            it["Status"]
            for it in tasks
            if it["Status"]["State"] in ("complete", "failed", "rejected")
        ]

    wait_until(f"the task of {case}", ended, engine.timeout_s, 0.1)
    [status] = ended()
    has_run = status["State"] == "complete"
    output = output_of(engine, status["ContainerStatus"]["ContainerID"]) if has_run else NOT_RUN
    call([*DOCKER, "-H", engine.host, "service", "rm", name])
    return output


def compare(shoal: Engine, docker: Engine, case: Case) -> list[str]:
    found = []
    for run in (as_container, as_service):
        ours, theirs = run(shoal, case), run(docker, case)
        if ours != theirs:
            found.append(f"{case}, {run.__name__}: Docker {theirs}, Shoal {ours}")
    return found


def main(count: int = 8, seed: int = 1) -> int:
    every = [Case(*choices) for choices in itertools.product(range(4), repeat=4)]
    cases = random.Random(seed).sample(every, min(count, len(every)))
    with dockerd() as address, ThreadPoolExecutor(4) as pool:
        engines = Engine(os.environ["DOCKER_HOST"]), Engine(address)
        for engine in engines:
            must([*DOCKER, "-H", engine.host, "swarm", "init", "--advertise-addr", "127.0.0.1"])
            list(
                pool.map(
                    lambda case, on=engine: build(on, case), {it.image: it for it in cases}.values()
                )
            )
        differences = list(pool.map(lambda case: compare(*engines, case), cases))
        must([*DOCKER, "swarm", "leave", "--force"])

    for line in sorted(itertools.chain(*differences)):
        print(line)
    failed = sum(map(bool, differences))
    print(f"commands: {len(cases) - failed} passed, {failed} failed")
    return int(failed > 0)


sys.exit(main(*map(int, sys.argv[1:])))
