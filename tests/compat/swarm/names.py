"""Replaces IDs, addresses and times with names that are the same in every run.

`web.2#3` is the third task in slot 2 of the service `web`, and `<web.2#3@NETWORK>` is its address.
"""

import re
from collections import Counter
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from harness.engine import Json

# The addresses that the lab and the stack files choose.
FIXED = ("0.0.0.0", "127.", "10.0.0.", "192.0.2.", "10.30.0.0")
VARYING = {
    r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)": "<time>",
    r"\b([0-9a-f]{2}:){5}[0-9a-f]{2}\b": "<mac>",
    r"\bfd[0-9a-f]{2}:[0-9a-f:]+": "<ipv6>",
    r"\b[0-9a-f]{64}\b": "<hex>",
    r"\b[0-9a-z]{25}\b": "<id>",
}


class Names:
    def __init__(self, stack: str) -> None:
        self.prefix = f"{stack}_"
        self.by_id: dict[str, str] = {}
        self.tokens: dict[str, str] = {}
        self.addresses: dict[str, str] = {}
        self.subnets: dict[IPv4Network | IPv6Network, str] = {}
        self.tasks_per_slot: Counter[str] = Counter()

    def add(self, kind: str, identifier: str, name: str) -> None:
        name = self.by_id[identifier] = name.removeprefix(self.prefix)
        self.tokens[identifier] = f"<{kind}:{name}>"
        self.tokens[identifier[:12]] = f"<short-{kind}:{name}>"

    def add_address(self, address: str, owner: str, network: str) -> None:
        self.addresses[address.split("/")[0]] = f"<{owner}@{self.by_id.get(network)}>"

    def add_network(self, network: Json) -> None:
        self.add("network", network["Id"], network["Name"])
        if network["Scope"] == "swarm":
            for config in network["IPAM"]["Config"] or []:
                self.subnets[ip_network(config["Subnet"])] = self.by_id[network["Id"]]

    def add_service(self, service: Json) -> None:
        self.add("service", service["ID"], service["Spec"]["Name"])
        for vip in service.get("Endpoint", {}).get("VirtualIPs") or []:
            owner = f"vip:{self.by_id[service['ID']]}"
            self.add_address(vip.get("Addr", ""), owner, vip["NetworkID"])

    def add_task(self, task: Json) -> None:
        """Tasks must be added from oldest to newest."""
        if task["ID"] not in self.by_id:
            slot = f"{self.by_id[task['ServiceID']]}.{task.get('Slot') or 1}"
            self.tasks_per_slot[slot] += 1
            self.add("task", task["ID"], f"{slot}#{self.tasks_per_slot[slot]}")

        name = self.by_id[task["ID"]]
        if container := container_of(task):
            self.add("container", container, name)
        for attachment in task.get("NetworksAttachments") or []:
            for address in attachment.get("Addresses") or []:
                self.add_address(address, name, attachment["Network"]["ID"])

    def address(self, text: str) -> str:
        if text.startswith(FIXED):
            return text
        networks = (name for subnet, name in self.subnets.items() if ip_address(text) in subnet)
        return self.addresses.get(text) or f"<other@{next(networks, 'node')}>"

    def normalize(self, text: str, own: str) -> str:
        """The subject's own name becomes `self`, so that subjects have more facts in common."""
        text = re.sub(r"[0-9a-z]{12,}", lambda it: self.tokens.get(it[0], it[0]), text)
        text = re.sub(r"\b\d+\.\d+\.\d+\.\d+\b", lambda it: self.address(it[0]), text)
        for pattern, name in VARYING.items():
            text = re.sub(pattern, name, text)
        return text.replace(f":{own}>", ":self>").replace(f"<{own}@", "<self@")


def container_of(task: Json) -> str:
    return (task["Status"].get("ContainerStatus") or {}).get("ContainerID", "")
