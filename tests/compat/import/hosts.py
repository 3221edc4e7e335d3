"""Hosts that are in both a Swarm and a Shoal cluster, with the shop deployed on the Swarm."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from sandbox import NODES, ROOT, Sandbox

SHOP = Path(__file__).resolve().parent / "shop"
IMAGE = "localhost:1/shop"
PASSWORD = "pa$word-of-the-shop"
WAIT_SECONDS = 120
T = TypeVar("T")


def wait_until(what: str, condition: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + WAIT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)
    return result


class Hosts:
    def __init__(self, sandbox: Sandbox, count: int) -> None:
        names = list(NODES)[:count]
        sandbox.add_hosts(names)
        self.sandbox = sandbox
        self.manager = sandbox.shell(names[0])
        self.database_node = names[-1]
        self.database_host = sandbox.shell(names[-1])
        self.witness = sandbox.directory / "share/witness"

    def start_clusters(self) -> None:
        self.sandbox.start_swarm()
        shells = list(self.sandbox.shells.values())
        for shell in shells:
            shell.check("systemctl start shoal")

        address = f"{NODES['node1']}:2387"
        listen = "--listen-addr 0.0.0.0:2387"
        ports = f"{listen} --data-path-port 4799"
        self.manager.check(f"shoal swarm init {ports} --advertise-addr {address}")
        token = self.manager.check("shoal swarm join-token -q worker")
        for shell in shells[1:]:
            shell.check(f"shoal swarm join {listen} --token {token} {address}")

    def deploy_shop(self, keeps_templates: bool) -> None:
        self.witness.mkdir()
        self.witness.chmod(0o777)
        self.manager.check(f"sh {SHOP}/image.sh | docker import - {IMAGE}")
        self.manager.check(f"docker save -o /mnt/shop.tar {IMAGE}")
        self.database_host.check("docker load -i /mnt/shop.tar")
        self.manager.check(f"echo '{PASSWORD}' | docker secret create password -")
        self.manager.check(f"docker node update --label-add disk=ssd {self.database_node}")

        self.manager.check(f"export SERVERS={ROOT}/target/tools/servers")
        self.manager.check(f"export KEEP_TEMPLATES={keeps_templates:d}")
        self.manager.check(f"docker stack deploy --resolve-image never -c {SHOP}/stack.yml shop")

    def swarm_specs(self) -> list[object]:
        services = json.loads(self.manager.check("docker service inspect shop_db shop_web"))
        return [service["Spec"] for service in services]

    def containers(self, program: str) -> int:
        """Counts the shop's running containers in `docker` or `shoal`."""
        command = f"{program} ps -q --filter name=shop_"
        return sum(len(shell.check(command).split()) for shell in self.sandbox.shells.values())
