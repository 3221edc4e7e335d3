"""Observes what a tool sees through the API: services, tasks, containers, events and logs."""

import re
from collections import defaultdict

from facts import Pairs, flatten
from harness.engine import Json, output_lines
from stack import Stack, Subjects

# These values vary between runs or machines, so only their presence is compared.
OPAQUE = re.compile(
    r"Index$|PID$|\.Pid$|^Created$|^Status$|\w+Path$|Mountpoint$|SandboxKey$|vxlanid_list$"
    r"|^Mounts.*Source$|Architecture$|^Peers\.Name$"
)
# These repeat another object, depend on the machine, or are compared by tests/compat/isolation.
OMITTED = re.compile(
    r"NetworksAttachments\.Network\.(?!ID|Spec\.Name)|State\.Health\.Log|GraphDriver"
    r"|HostConfig\.(MaskedPaths|ReadonlyPaths|CgroupnsMode|ConsoleSize)|ExecIDs|AppArmorProfile"
)
SERVICE_PROGRESS = r"UpdateStatus|JobStatus|(Previous)?Spec\.(Mode|.*\.Env)"
TASK_PROGRESS = r"DesiredState|Slot|Status|NodeID|JobIteration|Spec.*\.Env"
LAST_ACTIONS = {
    "config": "remove",
    "container": "destroy",
    "network": "remove",
    "secret": "remove",
    "service": "remove",
}


def fields(document: Json, only: str = "") -> Pairs:
    for path, value in flatten(document):
        if re.match(only, path) and not OMITTED.match(path):
            yield path, "<set>" if OPAQUE.search(path) else value


def specs(stack: Stack) -> Subjects:
    for name, service in stack.services.items():
        yield "service", name, fields(service)
        # `docker service inspect` asks for the defaults to be filled in.
        filled = stack.engine.get(f"/services/{service['ID']}?insertDefaults=true")
        defaults = r"Spec\..*(UpdateConfig|RollbackConfig|RestartPolicy|StopGracePeriod)"
        yield "defaults", name, fields(filled, defaults)

    for name, task in stack.tasks.items():
        yield "task", name, fields(task)


def containers(stack: Stack) -> Subjects:
    for listed in stack.find("containers/json"):
        name = stack.names.by_id[listed["Id"]]
        yield "ps", name, fields(listed)
        yield "container", name, fields(stack.engine.get(f"/containers/{listed['Id']}/json"))


def resources(stack: Stack) -> Subjects:
    for network in stack.find("networks"):
        yield "network", network["Name"], fields(stack.engine.get(f"/networks/{network['Id']}"))
    for volume in stack.find("volumes"):
        yield "volume", stack.names.normalize(volume["Name"], ""), fields(volume)
    for kind in ("secret", "config"):
        for found in stack.find(f"{kind}s"):
            yield kind, found["Spec"]["Name"], fields(found)


def progress(stack: Stack) -> Subjects:
    for name, service in stack.services.items():
        yield "service", name, fields(service, SERVICE_PROGRESS)
    for service in stack.engine.get("/services?status=true"):
        if name := stack.names.by_id.get(service["ID"]):
            yield "service", name, fields(service, "ServiceStatus")

    for name, task in stack.tasks.items():
        yield "task", name, fields(task, TASK_PROGRESS)
    for listed in stack.find("containers/json"):
        task = listed["Labels"]["com.docker.swarm.task.id"]
        yield "ps", stack.names.by_id.get(task, "unknown"), fields(listed, "State")


def logs(stack: Stack) -> Subjects:
    for name, service in stack.services.items():
        path = f"/services/{service['ID']}/logs?stdout=1&stderr=1&details=1&timestamps=1"
        pairs = []
        for stream, line in output_lines(stack.engine.request(path).read()):
            time, details, text = line.split(" ", 2)
            pairs.append((f"{stream} {text}", " ".join([time, *sorted(details.split(","))])))
        yield "logs", name, pairs


def removals_have_arrived(stack: Stack) -> bool:
    created, removed = set(), set()
    for event in list(stack.engine.events):
        name = (event["Actor"].get("Attributes") or {}).get("name", "")
        if event["Type"] not in LAST_ACTIONS or not name.startswith(stack.names.prefix):
            continue

        if event["Action"] == "create":
            created.add(event["Actor"]["ID"])
        elif event["Action"] == LAST_ACTIONS[event["Type"]]:
            removed.add(event["Actor"]["ID"])
    return created <= removed


def events(stack: Stack) -> Subjects:
    """Reports the actions of a removed stack's objects, and the attributes that came with them."""
    # Events have their own connection, and can arrive after the API shows their effect.
    stack.wait("the removal events", lambda: removals_have_arrived(stack))

    found = defaultdict(set)
    for event in list(stack.engine.events):
        actor = event["Actor"]
        attributes = actor.get("Attributes") or {}
        name = attributes.get("name", actor["ID"])
        if not name.startswith(stack.names.prefix) or event["Action"].startswith("exec_"):
            continue

        pairs = found[event["Type"], stack.names.by_id.get(actor["ID"], name)]
        pairs.add((event["Action"], event["scope"]))
        for key, value in attributes.items():
            if re.match(r"exitCode|signal|updatestate|replicas|type", key):
                pairs.add((f"{event['Action']} {key}", value))
            else:
                pairs.add((f"attribute {key}", "<set>"))

    for (kind, name), pairs in found.items():
        yield f"{kind}-events", name, pairs
