"""Scenarios in which a user changes something during an import. Each has its own small stack."""

import json
import re
from pathlib import Path

from harness.wait import wait_until
from hosts import IMAGE, Hosts

IMPORT = "shoal swarm import --force"
CLIENTS = ["shoal", "docker -H unix:///run/shoal/shoal.sock"]
IDLE = "exec busybox sleep 1d"


class Stack:
    """A stack on Swarm with one service, which has a replica and a volume on each host."""

    def __init__(self, hosts: Hosts, name: str, suffix: str = "", **settings: object) -> None:
        self.shell = hosts.manager
        self.name = name
        self.service = f"{name}_app"
        self.deploy = f"stack deploy --resolve-image never -c /mnt/witness/{name}.yml {name}"

        app = {
            "image": f"{IMAGE}:latest",
            "command": ["sh", "-c", IDLE],
            "stop_grace_period": "1s",
            "volumes": ["data:/data"],
            "deploy": {"replicas": 2, "endpoint_mode": "dnsrr"},
            **settings,
        }
        volumes = {"data": {"name": name + suffix}}
        content = {"version": "3.8", "services": {"app": app}, "volumes": volumes}
        (hosts.witness / f"{name}.yml").write_text(json.dumps(content))

        self.shell.check(f"docker {self.deploy}")
        self.wait_until_running()

    def wait_until_running(self) -> None:
        tasks = f"docker service ps --format '{{{{.CurrentState}}}}' {self.service}"
        wait_until(f"{self.name} runs", lambda: self.shell.check(tasks).count("Running") == 2)

    def move(self, action: str, options: str = "") -> None:
        self.shell.check(f"{IMPORT} --{action} {self.name} {options}")

    def fails(self, command: str, reason: str) -> None:
        status, lines = self.shell.run(command)
        assert status != 0 and reason in "\n".join(lines), lines

    def places(self, program: str) -> str:
        options = "--filter desired-state=running --format '{{.Name}} {{.Node}}'"
        return self.shell.check(f"{program} service ps {options} {self.service} | sort")

    def spec(self) -> str:
        return self.shell.check(f"shoal service inspect -f '{{{{json .Spec}}}}' {self.service}")


def a_deploy_keeps_replicas_with_their_data(hosts: Hosts) -> None:
    stack = Stack(hosts, "slots", "{{.Task.Slot}}")
    places = stack.places("docker")
    for action in ["apply", "finish"]:
        stack.move(action)
        for client in CLIENTS:
            stack.shell.check(f"{client} {stack.deploy}")
            assert "shoal.follow-volume" in stack.spec()
            assert ("pinned-by-import" in stack.spec()) == (action == "apply")

    stack.shell.check("shoal service update --force --update-parallelism 0 slots_app")
    assert stack.places("shoal") == places
    stack.shell.check("shoal stack rm slots")


def an_unsafe_move_back_is_refused(hosts: Hosts) -> None:
    stack = Stack(hosts, "pair", volumes=["data:/data", "/scratch"])
    shell, back = stack.shell, f"{IMPORT} --back pair --drop-anonymous-volumes"
    places = stack.places("docker")
    stack.fails(f"{IMPORT} --apply pair", "anonymous volume")
    stack.move("apply", "--drop-anonymous-volumes")
    assert stack.places("shoal") == places

    shell.check("docker node update --availability pause node2")
    stack.fails(back, "node2 accepts no tasks in Swarm")
    shell.check("docker node update --availability active node2")

    shell.check(f"shoal service create -d --name extra --replicas 0 --network pair_default {IMAGE}")
    stack.fails(back, "extra shares network pair_default")
    shell.check("shoal service rm extra")

    wait_until("Docker's volume is unused", lambda: shell.run("docker volume rm pair")[0] == 0)
    stack.fails(back, "docker volume create pair")
    shell.check("docker volume create pair")

    stack.fails(f"{IMPORT} --back pair", "anonymous volume")
    stack.move("back", "--drop-anonymous-volumes")
    assert stack.places("docker") == places
    shell.check("docker service rm pair_app")


def nothing_starts_during_a_slow_stop(hosts: Hosts) -> None:
    stack = Stack(hosts, "slow", stop_grace_period="20s")
    log = hosts.witness / "slow.log"
    log.write_text("")
    stack.shell.check(f"{IMPORT} --apply slow --wait-timeout 10s >{log} 2>&1 &")
    wait_until("the services are stopping", lambda: "Stopping" in log.read_text(), poll_s=0.05)

    for client in CLIENTS:
        stack.fails(f"{client} {stack.deploy}", "is being moved")
    stack.fails("shoal service start slow_app", "is being moved")
    stack.fails("shoal service rollback -d --to 1 slow_app", "is being moved")

    stack.shell.check("wait $!")
    stack.move("finish")
    stack.fails("shoal service rollback -d slow_app", "has not changed since its import")
    stack.shell.check("shoal stack rm slow")


def a_late_crash_is_undone(hosts: Hosts) -> None:
    script = f"busybox grep -q shoal/volumes /proc/self/mountinfo || {IDLE}; busybox sleep 4; false"
    stack = Stack(hosts, "crash", command=["sh", "-c", script])
    stack.fails(f"{IMPORT} --apply crash --wait-timeout 10s", "crash is running in Swarm")
    stack.shell.check("docker service rm crash_app")


def a_removed_service_keeps_its_name_and_data(hosts: Hosts) -> None:
    stack = Stack(hosts, "gone")
    shell = stack.shell
    stack.move("apply")
    shell.check("touch /var/lib/shoal/volumes/gone/_data/new && shoal service rm gone_app")
    wait_until("it is removed", lambda: not shell.check("shoal ps -aq --filter name=gone_app"))

    shell.check("shoal volume prune -af")
    stack.fails(f"shoal {stack.deploy}", "unfinished import")
    stack.move("back")
    shell.check("test -e /var/lib/docker/volumes/gone/_data/new && docker service rm gone_app")


def a_replaced_volume_stops_the_import(hosts: Hosts) -> None:
    stack = Stack(hosts, "lost", stop_grace_period="5s")
    log = hosts.witness / "lost.log"
    log.write_text("")
    stack.shell.check(f"{IMPORT} --apply lost >{log} 2>&1 &")
    wait_until("the services are stopping", lambda: "Stopping" in log.read_text(), poll_s=0.05)
    stack.shell.check("kill -KILL $!")

    replace_and_accept_directory(stack, "docker", "apply")
    replace_and_accept_directory(stack, "shoal", "back")
    stack.move("apply")
    replace_and_accept_directory(stack, "shoal", "finish")
    stack.shell.check("shoal stack rm lost")


def replace_and_accept_directory(stack: Stack, program: str, action: str) -> None:
    directory = f"/var/lib/{program}/volumes/lost/_data"
    stack.shell.check(f"mv {directory} {directory}.{action} && mkdir {directory}")
    stack.fails(f"{IMPORT} --{action} lost", "volume lost")
    stack.shell.check(f"touch {directory}/created-without-the-disk")
    stack.fails(f"{IMPORT} --{action} lost", "volume lost")

    stack.shell.check(f"rm -r {directory} && cp -a {directory}.{action} {directory}")
    _, lines = stack.shell.run(f"{IMPORT} --{action} lost")
    approval = re.search("`(touch .*?)`", "\n".join(lines))
    assert approval, lines
    stack.shell.check(approval[1])
    stack.move(action)


def only_a_plan_that_can_work_is_ready(hosts: Hosts) -> None:
    stack = Stack(hosts, "site")
    shell, apply = stack.shell, f"{IMPORT} --apply site"
    directory = "/var/lib/docker/volumes/site/_data"
    shell.check(f"truncate -s 500G {directory}/sparse && ln -s {directory} /tmp/link")

    bind = "-o type=none -o o=bind -o device=/tmp/link"
    shell.check(f"docker volume create {bind} public")
    shell.check(f"docker run -d --name reader -v public:/www {IMAGE} sh -c '{IDLE}'")
    stack.fails(apply, "container reader on node1 also uses volume site")
    shell.check("docker rm -f reader")

    update = "docker service update -d --no-resolve-image --update-order start-first"
    state = "docker service inspect -f '{{.UpdateStatus.State}}' site_app"
    shell.check(f"{update} --entrypoint /missing site_app")
    wait_until("the update pauses", lambda: shell.run(state)[1] == ["paused"])
    stack.fails(apply, "docker service rollback site_app")
    shell.check("docker service rollback -d site_app")
    wait_until("it is rolled back", lambda: shell.run(state)[1] == ["rollback_completed"])

    stack.move("apply")
    shell.check("docker service update -d --no-resolve-image --env-add REPAIRED=1 site_app")
    stack.move("back")
    assert "REPAIRED=1" in shell.check("docker service inspect -f '{{json .Spec}}' site_app")
    shell.check("docker service rm site_app")


def restart_in_swarm_at(stack: Stack, step: str) -> None:
    """Kills an import as soon as it prints `step`, and ends the outage with a deploy on Swarm."""
    command = f"sh -c 'echo $$ >/tmp/import.pid; exec {IMPORT} --apply {stack.name}'"
    stack.shell.run(f"{command} | {{ grep -q '^{step}'; kill -KILL $(cat /tmp/import.pid); }}")
    stack.shell.check(f"docker {stack.deploy}")
    stack.wait_until_running()
    stack.shell.check(f"touch /var/lib/docker/volumes/{stack.name}/_data/later")


def a_restart_in_swarm_keeps_its_writes(hosts: Hosts) -> None:
    for action, program in [("apply", "shoal"), ("back", "docker")]:
        stack = Stack(hosts, f"again{action}")
        restart_in_swarm_at(stack, "Starting the services")
        assert not stack.shell.check(f"shoal service ps -q {stack.service}"), "killed too late"

        stack.move(action)
        stack.shell.check(f"test -e /var/lib/{program}/volumes/{stack.name}/_data/later")
        if action == "apply":
            stack.move("back")
        stack.shell.check(f"docker service rm {stack.service}")


def data_that_has_diverged_needs_a_choice(hosts: Hosts) -> None:
    stack = Stack(hosts, "both")
    restart_in_swarm_at(stack, "Waiting until")
    for action in ["apply", "back"]:
        stack.fails(f"{IMPORT} --{action} both", "has been started in both clusters")

    park = "--constraint-add node.id==moved-to-shoal"
    stack.shell.check(f"docker service update -d --no-resolve-image {park} both_app")
    for action in ["apply", "finish"]:
        stack.move(action)
    stack.shell.check("shoal stack rm both")


def import_completed_service(hosts: Hosts, name: str) -> Path:
    """Returns the file to which each run adds a line."""
    shell = hosts.manager
    runs = hosts.witness / f"{name}-runs"
    runs.write_text("")
    options = "--restart-condition none --mount type=bind,source=/mnt/witness,target=/witness"
    create = f"docker service create -d --no-resolve-image --name {name} {options} {IMAGE}"
    shell.check(f"{create} sh -c 'echo ran >>/witness/{runs.name}'")
    wait_until("it completes", lambda: "Complete" in shell.check(f"docker service ps {name}"))

    shell.check(f"{IMPORT} --apply {name} && {IMPORT} --finish {name}")
    assert runs.read_text() == "ran\n"
    return runs


def a_completed_service_can_be_triggered_again(hosts: Hosts) -> None:
    update = f"{CLIENTS[1]} service update -d --no-resolve-image"
    triggers = [f"{update} --force --replicas 1 NAME", f"{update} --force NAME"]
    triggers += [f"{client} service scale -d NAME=1" for client in CLIENTS]
    for number, trigger in enumerate(triggers):
        name = f"nightly{number}"
        runs = import_completed_service(hosts, name)
        hosts.manager.check(trigger.replace("NAME", name))
        wait_until(f"`{trigger}` runs it", lambda runs=runs: runs.read_text() == "ran\nran\n")
        hosts.manager.check(f"shoal service rm {name}")


def a_completed_service_does_not_run_unless_asked(hosts: Hosts) -> None:
    shell = hosts.manager
    runs = import_completed_service(hosts, "once")
    update = f"{CLIENTS[1]} service update -d --no-resolve-image"
    inspect = "shoal service inspect -f '{{json .Spec}}' once"
    for command in [update, "shoal service update -d", "shoal service stop -d"]:
        shell.check(f"{command} once")
        assert '"shoal.stopped":"true"' in shell.check(inspect), command
    shell.check(f"{update} --force --replicas 0 once")
    assert json.loads(shell.check(inspect))["Mode"] == {"Replicated": {"Replicas": 0}}

    shell.check(f"{update} --force --replicas 1 once")
    wait_until("it completes", lambda: "Complete" in shell.check("shoal service ps once"))
    assert runs.read_text() == "ran\nran\n"
    shell.check("shoal service rm once")


GUARDS = [
    only_a_plan_that_can_work_is_ready,
    a_completed_service_can_be_triggered_again,
    a_completed_service_does_not_run_unless_asked,
    a_deploy_keeps_replicas_with_their_data,
    an_unsafe_move_back_is_refused,
    nothing_starts_during_a_slow_stop,
    a_late_crash_is_undone,
    a_restart_in_swarm_keeps_its_writes,
    data_that_has_diverged_needs_a_choice,
    a_removed_service_keeps_its_name_and_data,
    a_replaced_volume_stops_the_import,
]
