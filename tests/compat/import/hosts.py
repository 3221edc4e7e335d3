"""Hosts that are in both a Swarm and a Shoal cluster, with the shop deployed on the Swarm."""

import json
from pathlib import Path

from harness.lab import NODES, Machines
from harness.paths import ROOT

SHOP = Path(__file__).resolve().parent / "shop"
IMAGE = "localhost:1/shop"
PASSWORD = "pa$word-of-the-shop"


class Hosts:
    def __init__(self, machines: Machines, count: int) -> None:
        names = list(NODES)[:count]
        machines.add_hosts(count)
        self.machines = machines
        self.manager = machines.shell(names[0])
        self.database_node = names[-1]
        self.database_host = machines.shell(names[-1])
        self.witness = machines.shared / "witness"

    def start_clusters(self) -> None:
        self.machines.start_swarm()
        shells = list(self.machines.shells.values())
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
        return sum(len(shell.check(command).split()) for shell in self.machines.shells.values())
