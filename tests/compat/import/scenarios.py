"""The moves that the test makes: scenarios.py [SCENARIO...]. `run` starts it inside a lab."""

import json
import os
import re
import shutil
import sys
from datetime import datetime

from guards import GUARDS
from harness.lab import Machines
from harness.wait import wait_until
from hosts import IMAGE, PASSWORD, SHOP, Hosts
from load import Load

IMPORT = "shoal swarm import --force"
EXTRA_DOWNTIME_SECONDS_MAX = 3
# The times match the database's log, and show which step causes the downtime.
ADD_TIMES = 'while read -r line; do echo "$(date -u +%T.%3N) $line"; done'
# The start of the line that a command prints before each of its steps.
HANDOVER = ["Copying the volumes", "Stopping", "Copying the last", "Starting", "Waiting"]
STEPS = {
    "apply": ["Copying node labels", "Fetching", "Creating", *HANDOVER],
    "back": [*HANDOVER, "Removing"],
}
OPPOSITE = {"apply": "back", "back": "apply"}


class Shop:
    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.shell = hosts.manager
        self.load = Load()
        self.load.check()
        self.specs = hosts.swarm_specs()
        self.tasks = len(hosts.machines.shells) + 1

    def move(self, action: str, options: str = "") -> str:
        output = self.shell.check(f"{IMPORT} --{action} shop {options}")
        assert PASSWORD not in output
        self.check_is_in("docker" if action == "back" else "shoal")
        if action == "back":
            assert self.hosts.swarm_specs() == self.specs, "Swarm's specs have changed"
            for kind in ["service", "config", "secret"]:
                assert not self.shell.check(f"shoal {kind} ls -q"), f"a {kind} is left in Shoal"

        status = "\n".join(self.shell.run("shoal status")[1])
        assert ("import of shop" in status) == (action == "apply"), status
        return output

    def check_is_in(self, program: str) -> None:
        self.load.check()
        counts = {name: self.hosts.containers(name) for name in ["docker", "shoal"]}
        assert counts == {"docker": 0, "shoal": 0, program: self.tasks}, counts

        witness = self.hosts.witness
        assert not (witness / "two-writers").exists(), "two databases ran at the same time"
        assert (witness / "databases").read_text() == "created\n", "a database started empty"

    def refuses(self, arguments: str, reason: str) -> None:
        status, lines = self.shell.run(f"{IMPORT} {arguments}")
        assert status != 0 and reason in "\n".join(lines), lines

    def interrupt(self, action: str, step: str, signal: str) -> None:
        """Starts a command in the background, and sends it the signal once it is at this step."""
        log = self.hosts.witness / "command.log"
        log.write_text("")
        self.shell.check(f"{IMPORT} --{action} shop >{log} 2>&1 &")
        what = f"--{action} prints `{step}`"
        wait_until(what, lambda: f"\n{step}" in f"\n{log.read_text()}", poll_s=0.05)
        # The last step may be over already.
        self.shell.run(f"kill -{signal} $!")

    def report_downtime(self, title: str) -> float:
        """Returns the length of the database's last stop, according to its own log."""
        log = (self.hosts.witness / "postgres.log").read_text()
        stopping, stopped, starting, ready = (
            datetime.fromisoformat(re.findall(rf"(?m)^(\S+ \S+) .*{event}", log)[-1])
            for event in ["fast shutdown", "is shut down", "starting Postgre", "ready to accept"]
        )
        seconds = (ready - stopping).total_seconds()
        gap = self.load.longest_gap
        print(f"{title}: the database was down for {seconds:.1f} s, the shop for {gap:.1f} s")
        print(f"  it stopped from {stopping.time()} to {stopped.time()}")
        print(f"  it started from {starting.time()} to {ready.time()}")
        self.load.longest_gap = 0
        return seconds


def moves_there_and_back(shop: Shop) -> None:
    [group] = json.loads(shop.shell.check(f"{IMPORT} --format json"))["Groups"]
    assert (group["State"], group["Services"]) == ("ready", ["shop_db", "shop_web"]), group
    assert not shop.shell.check("shoal config ls -q"), "the plan has changed something"

    shop.move("apply")
    assert '"shoal.stack-rules": "swarm"' in shop.shell.check("shoal service inspect shop_db")
    container = "$(shoal ps -q --filter name=shop_web)"
    secret = f"shoal exec {container} busybox cat /run/secrets/password"
    shop.shell.check(f"{secret} | cmp - <(echo '{PASSWORD}')")
    shop.move("back")

    for shell in shop.hosts.machines.shells.values():
        assert PASSWORD not in (shell.home / "log").read_text()


def downtime_is_one_restart(shop: Shop) -> None:
    shop.load.longest_gap = 0
    shop.shell.check("docker service update --quiet --force shop_db")
    state = "docker service inspect -f '{{.UpdateStatus.State}}' shop_db"
    wait_until("the update has ended", lambda: shop.shell.check(state) == "completed")
    shop.load.check()
    shop.specs = shop.hosts.swarm_specs()
    limit = shop.report_downtime("restart in Swarm") + EXTRA_DOWNTIME_SECONDS_MAX

    downtimes = []
    for action in ["apply", "back"]:
        print(shop.move(action, f"| {ADD_TIMES}"))
        downtimes.append(shop.report_downtime(f"--{action}"))
    assert max(downtimes) <= limit, f"the database was down for more than {limit:.1f} s"


def a_killed_command_can_be_repeated_or_reversed(shop: Shop) -> None:
    for action, steps in STEPS.items():
        shop.move(OPPOSITE[action])
        for step in steps:
            print(f"killing --{action} at `{step}`")
            shop.interrupt(action, step, "KILL")
            shop.move(OPPOSITE[action])

            shop.interrupt(action, step, "KILL")
            shop.move(action)
            shop.move(OPPOSITE[action])
    shop.move("back")


def a_newer_command_takes_over(shop: Shop) -> None:
    for step in ["Stopping", "Copying the last", "Starting"]:
        shop.interrupt("apply", step, "STOP")
        shop.move("back")
        assert shop.shell.run("kill -CONT $!; wait $!")[0] != 0
        shop.check_is_in("docker")


def conflicts_leave_the_shop_in_swarm(shop: Shop) -> None:
    host = shop.hosts.database_host
    host.check(f"docker run -d --name reader -v shop_data:/data {IMAGE} busybox sleep 1d")
    shop.refuses("--apply shop", "also uses volume shop_data")
    host.check("docker rm -f reader; shoal volume create shop_data")
    shop.refuses("--apply shop", "already has a volume named shop_data")
    host.check("shoal volume rm shop_data")

    shop.shell.check("echo other | shoal secret create password -")
    shop.refuses("--apply shop", "different secret named password")
    shop.shell.check("shoal secret rm password")
    shop.check_is_in("docker")


def a_container_that_outlives_its_task_stops_the_move(shop: Shop) -> None:
    host = shop.hosts.database_host
    label = "com.docker.swarm.service.name=shop_db"
    host.check(f"docker run -d --name straggler --label {label} {IMAGE} busybox sleep 1d")
    shop.refuses("--apply shop --wait-timeout 20s", "straggler has not stopped")
    host.check("docker rm -f straggler")
    shop.check_is_in("docker")


def a_failed_start_is_undone(shop: Shop) -> None:
    # The web service exits if its password isn't valid UTF-8.
    shop.shell.check(r"printf '\377' >invalid")
    shop.refuses("--apply shop --secret password=invalid --wait-timeout 20s", "Undoing the move")
    shop.check_is_in("docker")
    assert shop.hosts.swarm_specs() == shop.specs


def a_missing_disk_never_replaces_dockers_data(shop: Shop) -> None:
    shop.move("apply")
    host = shop.hosts.database_host
    # The daemon now sees an empty directory, while the database keeps its own mount.
    directory = "/var/lib/shoal/volumes/shop_data/_data"
    host.check(f"mv {directory} /var/lib/disk && mkdir {directory}")
    shop.refuses("--back shop", "volume shop_data in Shoal")
    host.check(f"mv -T /var/lib/disk {directory}")
    host.check("test -s /var/lib/docker/volumes/shop_data/_data/pg/PG_VERSION")

    wait_until("the shop moves back", lambda: shop.shell.run(f"{IMPORT} --back shop")[0] == 0)
    shop.check_is_in("docker")


def a_late_request_of_an_earlier_import_changes_nothing(shop: Shop) -> None:
    shop.move("apply")
    request = json.dumps({"RetireVolume": {"Name": "shop_data", "Import": "earlier", "Run": 9}})
    shop.hosts.database_host.check(
        "curl -fsS -o /dev/null --unix-socket /run/shoal/shoal.sock "
        f"-H 'Content-Type: application/json' -d '{request}' http://localhost/shoal/node/import"
    )
    shop.move("back")


def a_rollback_in_shoal_is_repaired(shop: Shop) -> None:
    shop.move("apply")
    shop.shell.check("shoal service rollback shop_web")
    shop.refuses("--finish shop", "has been rolled back")
    shop.shell.check(f"{IMPORT} --apply shop")
    shop.load.check()
    shop.move("back")


def edited_secrets_and_configs_stay_in_shoal(shop: Shop) -> None:
    shop.move("apply")
    # The web service strips the password, and the database reads it only once.
    shop.shell.check(f"echo '{PASSWORD} ' | shoal secret update password -")
    shop.shell.check(f"(cat {SHOP}/web.py; echo) | shoal config update shop_web.py -")
    assert "Keeping secret password" in shop.shell.check(f"{IMPORT} --back shop")
    shop.check_is_in("docker")
    shop.shell.check("shoal secret rm password && shoal config rm shop_web.py")
    assert not shop.shell.check("shoal config ls -q"), "an unchanged config was kept"

    shop.move("apply")
    shop.shell.check("shoal service rm shop_db shop_web")
    wait_until("the secret is unused", lambda: shop.shell.run("shoal secret rm password")[0] == 0)
    shop.shell.check("echo other | shoal secret create password -")
    shop.shell.check(f"{IMPORT} --back shop && shoal secret rm password")
    shop.check_is_in("docker")


def swarm_stays_stopped_until_the_finish(shop: Shop) -> None:
    shop.refuses("--finish shop", "no import of shop")
    shop.shell.check(f"echo '{PASSWORD}' >password")
    shop.move("apply", "--secret password=password")

    shop.shell.check("docker service rollback -d shop_db && docker service scale -d shop_db=1")
    tasks = "docker service ps shop_db"
    wait_until("Swarm rejects the task", lambda: "no suitable node" in shop.shell.check(tasks))
    shop.check_is_in("shoal")

    running = "shoal stack ps -q --filter desired-state=running shop | sort"
    before = shop.shell.check(running)
    shop.interrupt("finish", "Removing", "KILL")
    shop.move("finish")
    assert shop.shell.check(running) == before, "--finish has restarted tasks"
    assert not shop.shell.check("docker service ls -q")
    assert "shoal.import" not in shop.shell.check("shoal secret inspect password")
    shop.hosts.database_host.check("docker volume inspect shop_data")


SCENARIOS = [
    moves_there_and_back,
    downtime_is_one_restart,
    conflicts_leave_the_shop_in_swarm,
    a_container_that_outlives_its_task_stops_the_move,
    a_failed_start_is_undone,
    a_missing_disk_never_replaces_dockers_data,
    a_rollback_in_shoal_is_repaired,
    edited_secrets_and_configs_stay_in_shoal,
    a_newer_command_takes_over,
    a_late_request_of_an_earlier_import_changes_nothing,
    a_killed_command_can_be_repeated_or_reversed,
    swarm_stays_stopped_until_the_finish,
]


def main() -> None:
    names = sys.argv[1:]
    is_long = bool(names or os.environ.get("SHOAL_LONG_TESTS"))
    by_name = {scenario.__name__: scenario for scenario in SCENARIOS}
    guards = {guard.__name__: guard for guard in GUARDS}
    names = names or ([*by_name, *guards] if is_long else [SCENARIOS[0].__name__])
    selected = [by_name[name] for name in names if name not in guards]

    machines = Machines()
    try:
        hosts = Hosts(machines, 2 if is_long else 1)
        hosts.start_clusters()
        hosts.deploy_shop(keeps_templates=is_long)
        shop = Shop(hosts)
        for scenario in selected:
            scenario(shop)
            print(f"ok {scenario.__name__} ({len(shop.load.confirmed)} orders so far)")

        for name in names:
            if name in guards:
                guards[name](hosts)
                print(f"ok {name}")
    finally:
        for log in machines.shared.glob("witness/*.log"):
            shutil.copy(log, machines.directory / f"witness-{log.name}")


if __name__ == "__main__":
    main()
