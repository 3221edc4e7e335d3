"""The steps that each stack goes through. A scenario has the name of its file in stacks/."""

import hosts
from harness.engine import Refused
from names import container_of
from stack import Stack
from task_views import dns, inside, traffic, wait_for_dns
from tool_views import containers, events, logs, progress, resources, specs


def fields(stack: Stack) -> None:
    stack.deploy()
    stack.wait_for_tasks(running=7)
    names = ["alias", "member-1", "MEMBER-2", "member-1.fields_default", "fixed-name"]
    lookups = [dns(client, *names) for client in ("plain.1#1", "internal.1#1")]
    stack.observe("deploy", specs, containers, resources, logs, inside, *lookups)

    stack.remove()
    stack.observe("remove", resources, events)


def ignored(stack: Stack) -> None:
    stack.deploy()
    stack.wait_for_tasks(running=1)
    stack.observe("deploy", specs, containers, inside, dns("app.1#1", "alias", "named"))
    stack.remove()


def updates(stack: Stack) -> None:
    lookups = dns("client.1#1", "web-1", "web-2", "web-3")
    stack.deploy()
    stack.wait_for_tasks(running=3)
    stack.deploy()
    stack.observe("redeploy", progress, lookups)

    stack.deploy(VERSION="2")
    stack.wait_for_tasks(running=3, ended=2)
    stack.wait_for_update("web", "completed")
    stack.observe("update", progress, lookups)

    stack.engine.docker("kill", container_of(stack.tasks["web.1#2"]))
    stack.wait_for_tasks(running=3, ended=3)
    stack.observe("kill", progress, lookups)

    stack.engine.docker("service", "rollback", "--detach", "updates_web")
    stack.wait_for_tasks(running=3, ended=5)
    stack.wait_for_update("web", "rollback_completed")
    stack.observe("rollback", progress, lookups, logs)

    stack.engine.docker("service", "scale", "--detach", "updates_web=3")
    stack.wait_for_tasks(running=4, ended=5)
    stack.observe("scale-up", progress, lookups)

    # With any other count, Swarm's choice of the replicas to remove would vary.
    stack.engine.docker("service", "scale", "--detach", "updates_web=0")
    removed = {"web.1#4", "web.2#3", "web.3#1"}
    stack.wait("the replicas to be removed", lambda: removed.isdisjoint(stack.tasks))
    stack.wait("their containers to be removed", stack.containers_match_tasks)
    stack.observe("scale-down", progress, lookups)

    stack.remove()
    stack.observe("remove", events)


def failures(stack: Stack) -> None:
    stack.deploy()
    stack.wait_for_tasks(running=2)

    stack.deploy(VERSION="bad")
    stack.wait_for_update("reverts", "rollback_completed")
    rolls_back_all = stack.engine.deploys_with_shoal
    stack.wait_for_update("pauses", "rollback_completed" if rolls_back_all else "paused")
    stack.wait_for_tasks(running=2 if rolls_back_all else 1, ended=4)
    stack.observe("break", progress)

    # Shoal's CLI refuses a deploy that lacks a variable of the one before it.
    stack.deploy(VERSION="")
    stack.wait_for_tasks(running=2, ended=4)
    stack.wait_for_update("pauses", None if rolls_back_all else "completed")
    stack.observe("repair", progress)

    stack.remove()
    stack.observe("remove", events)


def endings(stack: Stack) -> None:
    stack.deploy()
    stack.wait_for_tasks(running=0, ended=9, pending=2)
    stack.observe("deploy", progress)
    # Docker 20 never removes the tasks of a finished job, so this can't wait for them.
    stack.engine.docker("stack", "rm", stack.name)


def unusual(stack: Stack) -> None:
    """Deploys the files that an engine may reject. None of them starts a task."""
    for file in sorted(hosts.HERE.glob("stacks/unusual/*.yml")):
        try:
            stack.engine.deploy(file.stem, file, {})
            outcome = "accepted"
        except Refused:
            outcome = "rejected"
        stack.facts[f"unusual deploy file {file.stem}", "outcome"] = outcome


def balancing(stack: Stack) -> None:
    stack.deploy()
    stack.wait_for_tasks(running=3)
    wait_for_dns(stack, "client.1#1")
    stack.observe("deploy", traffic)

    stack.deploy(VERSION="2")
    stack.wait_for_tasks(running=3, ended=2)
    wait_for_dns(stack, "client.1#1")
    stack.observe("update", traffic)
    stack.remove()


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (updates, failures, fields, ignored, endings, unusual, balancing)
}
NEED_IPVS = {"balancing"}
