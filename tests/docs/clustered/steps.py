"""Takes one database through an update and a node failure, while every node writes to it."""

import shlex
import sys
from collections import Counter
from pathlib import Path

import database_image
from databases import DATABASES, Database, Etcd
from harness import lab
from harness.cluster import Cluster
from harness.wait import wait_until

WRITES_PER_STEP = 20
# All hosts share /mnt, so the list of acknowledged writes outlives the node that fails.
WRITER = """
while sleep 0.2; do
    key=key-$(cat /proc/sys/kernel/random/uuid)
    {write} && echo $key >>/mnt/acknowledged
done
"""


def deploy(cluster: Cluster, database: Database, name: str) -> None:
    database_image.push(database.image, database.programs)
    shell = cluster.shell
    stack = Path(__file__).with_name(f"{name}.yml").read_text()
    (shell.home / "srv/stack.yml").write_text(stack)
    shell.check(f"export ETCD_IMAGE={Etcd.image}")
    shell.check(f"shoal stack deploy --detach=false -c stack.yml {name}")

    script = shlex.quote(WRITER.format(write=database.write))
    shell.check("touch /mnt/acknowledged")
    shell.check(
        f"shoal service create --name writer --mode global --init --network {name}_default "
        f"--mount type=bind,src=/mnt,dst=/mnt {database.image} sh -c {script}"
    )


def verify(cluster: Cluster, database: Database, slots: list[int], step: str) -> None:
    """Checks that the database accepts writes, and that every member serves all earlier ones."""

    def acknowledged() -> set[str]:
        return set((cluster.machines.shared / "acknowledged").read_text().split())

    wanted = len(acknowledged()) + WRITES_PER_STEP
    wait_until(f"new writes after {step}", lambda: len(acknowledged()) >= wanted)
    wait_until(f"healthy members after {step}", lambda: database.is_healthy(slots))

    keys = acknowledged()
    for slot in slots:
        lost = keys - database.values(slot)
        assert not lost, f"after {step}, member {slot} lacks {len(lost)} of {len(keys)} writes"
    print(f"{cluster.service}: all {len(keys)} acknowledged writes are there after {step}")


def exercise(cluster: Cluster, database: Database) -> None:
    nodes = cluster.tasks("Node")
    slots = list(nodes)
    database.form(nodes)
    verify(cluster, database, slots, "the deploy")

    old_tasks = set(cluster.tasks("ID").values())
    cluster.shell.check(f"shoal service update --env-add VERSION=2 {cluster.service}")
    assert old_tasks.isdisjoint(cluster.tasks("ID").values()), "the update skipped a member"
    assert cluster.tasks("Node") == nodes, "the update moved a member away from its volume"
    verify(cluster, database, slots, "a rolling update")

    # The failure must force an election, but Redis can't hold one without two of its primaries.
    leaders = Counter(nodes[slot] for slot in slots if database.is_leader(slot))
    node = min(leaders, key=leaders.get)
    survivors = [slot for slot in slots if nodes[slot] != node]
    cluster.fail(node)
    state = "shoal node inspect -f '{{.Status.State}}' " + node
    wait_until(f"{node} to be down", lambda: cluster.shell.run(state)[1] == ["down"])
    wait_until("a failover", lambda: sum(map(database.is_leader, survivors)) == leaders.total())
    verify(cluster, database, survivors, f"the loss of {node}")

    cluster.recover()
    verify(cluster, database, slots, f"the return of {node}")
    assert cluster.tasks("Node") == nodes, "a member didn't return to its volume"


def main(name: str) -> None:
    machines = lab.Machines()
    cluster = Cluster(machines, name)
    database = DATABASES[name](cluster)
    try:
        machines.start("cluster")
        deploy(cluster, database, name)
        exercise(cluster, database)
    except (AssertionError, TimeoutError):
        for command in ("ps", "logs --tail 10"):
            print(*cluster.shell.run(f"shoal service {command} {cluster.service}")[1], sep="\n")
        raise


if __name__ == "__main__":
    main(*sys.argv[1:])
