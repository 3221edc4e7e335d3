"""Observes what a task sees: its process, files and interfaces, DNS, and traffic."""

import subprocess
from collections import defaultdict

import hosts
from facts import Pairs
from harness.engine import Json
from names import container_of
from stack import Stack, Subjects, Unsettled, View

# Even if tasks are chosen at random, this many requests reach both of them.
REQUESTS = 24


def run_script(stack: Stack, task: str, file: str, *arguments: str) -> Pairs:
    script = (hosts.HERE / file).read_text()
    for line in stack.engine.execute(container_of(stack.tasks[task]), script, *arguments):
        name, _, value = line.partition("=")
        yield name, value


def inside(stack: Stack) -> Subjects:
    for name in stack.in_state("running"):
        yield "inside", name, run_script(stack, name, "probe.sh")


def known_names(stack: Stack) -> set[str]:
    """Returns the names and addresses that might lead to the stack's services and tasks."""
    names = set()
    for short, service in stack.services.items():
        full = service["Spec"]["Name"]
        names |= {short, full, f"tasks.{short}", f"tasks.{full}", f"{short}.{stack.name}_default"}
        names |= {vip.get("Addr", short) for vip in service["Endpoint"].get("VirtualIPs") or []}

    for task in stack.tasks.values():
        service = stack.names.by_id[task["ServiceID"]]
        slot = f"{stack.name}_{service}.{task.get('Slot') or task['NodeID']}"
        names |= {slot, f"{slot}.{task['ID']}", task["ID"][:12], container_of(task)[:12]}
        for attachment in task.get("NetworksAttachments") or []:
            names.update(attachment.get("Addresses") or [])
    return {name.split("/")[0] for name in names if name}


def addresses_by_network(task: Json) -> dict[str, set[str]]:
    return {
        it["Network"]["ID"]: {address.split("/")[0] for address in it.get("Addresses") or []}
        for it in task.get("NetworksAttachments") or []
        if not it["Network"]["Spec"].get("Ingress")
    }


def has_caught_up(stack: Stack, client: str, answers: Pairs) -> bool:
    """Says whether each `tasks.SERVICE` lists just the running tasks that the client can reach.

    A busy node changes its DNS a while after a task is reported as running or ended.
    """
    networks = addresses_by_network(stack.tasks[client]).keys()
    running = stack.in_state("running").values()
    found = defaultdict(set)
    for fact, address in answers:
        found[fact].add(address)

    for service in stack.services.values():
        listed = found[f"resolve tasks.{service['Spec']['Name']}"]
        own = [task for task in running if task["ServiceID"] == service["ID"]]
        reachable = [it for it in map(addresses_by_network, own) if networks & it.keys()]
        if len(listed) != len(reachable):
            return False
        if not all(any(listed & addresses for addresses in it.values()) for it in reachable):
            return False
    return True


def dns(client: str, *more_names: str) -> View:
    def view(stack: Stack) -> Subjects:
        names = known_names(stack).union(more_names)
        answers = list(run_script(stack, client, "lookup.sh", *names))
        if not has_caught_up(stack, client, answers):
            raise Unsettled
        yield "dns", client, answers

    return view


def wait_for_dns(stack: Stack, client: str) -> None:
    names = [f"tasks.{service['Spec']['Name']}" for service in stack.services.values()]
    stack.wait(
        "DNS to list the running tasks",
        lambda: has_caught_up(stack, client, run_script(stack, client, "lookup.sh", *names)),
    )


def replies(lines: list[str]) -> Pairs:
    yield "replies", str(len(lines))
    yield from {("server", line.split()[0]) for line in lines}
    yield from {("source", line.split()[1]) for line in lines}


def traffic(stack: Stack) -> Subjects:
    script = f"for _ in $(seq {REQUESTS}); do busybox wget -qO- http://$1/cgi-bin/reply; done"
    client = container_of(stack.tasks["client.1#1"])
    yield "traffic", "vip", replies(stack.engine.execute(client, script, "web"))

    command = ["sh", "-c", script, "sh", f"{hosts.ADDRESS}:8080"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=stack.engine.timeout_s)
    yield "traffic", "mesh", replies(done.stdout.splitlines())
