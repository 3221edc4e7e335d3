"""How to set up, write to and read from each database. Every key is stored as its own value."""

from functools import partial

from harness.cluster import Cluster
from harness.wait import wait_until


class Etcd:
    image = "etcd:3"
    programs = ["etcd", "etcdctl"]
    write = "etcdctl --endpoints etcd-$((RANDOM % 3 + 1)):2379 --command-timeout 2s put $key $key"

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def command(self, slot: int, arguments: str) -> tuple[int, list[str]]:
        return self.cluster.client(f"etcdctl --endpoints etcd-{slot}:2379 {arguments}")

    def form(self, nodes: dict[int, str]) -> None:
        wait_until("etcd to elect a leader", lambda: self.is_healthy(list(nodes)))

    def is_healthy(self, slots: list[int]) -> bool:
        return all(self.command(slot, "endpoint health")[0] == 0 for slot in slots)

    def is_leader(self, slot: int) -> bool:
        return self.command(slot, "endpoint status")[1][-1].split(", ")[4] == "true"

    def values(self, slot: int) -> set[str]:
        return set(self.command(slot, "get --prefix key- --print-value-only")[1])


class Redis:
    image = "redis:7"
    programs = ["redis-server", "redis-cli"]
    # Redis replicates asynchronously, so a write only counts once the replica has confirmed it.
    write = (
        r"printf 'SET %s %s\nWAIT 1 200\n' $key $key"
        " | timeout 2 redis-cli -c -h redis-$((RANDOM % 6 + 1)) | xargs | grep 'OK 1$'"
    )

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def command(self, slot: int, arguments: str) -> list[str]:
        return self.cluster.client(f"redis-cli -h redis-{slot} {arguments}")[1]

    def administer(self, arguments: str) -> None:
        status, lines = self.cluster.client(f"redis-cli --cluster {arguments} --cluster-yes")
        assert status == 0, "\n".join(lines)

    def form(self, nodes: dict[int, str]) -> None:
        """Puts one primary on each node, and its replica on the next node."""
        slots = sorted(nodes, key=nodes.get)
        primaries = slots[::2]
        replicas = [slots[3], slots[5], slots[1]]
        wait_until("Redis", lambda: all(self.command(it, "ping") == ["PONG"] for it in slots))

        self.administer("create " + " ".join(f"redis-{slot}:6379" for slot in primaries))
        for primary, replica in zip(primaries, replicas, strict=True):
            role = f"--cluster-slave --cluster-master-id {self.command(primary, 'cluster myid')[0]}"
            self.administer(f"add-node redis-{replica}:6379 redis-{primary}:6379 {role}")
            wait_until(f"replica {replica}", partial(self.is_healthy, [replica]))

    def is_healthy(self, slots: list[int]) -> bool:
        return all(
            "cluster_state:ok" in self.command(slot, "cluster info")
            and {"master", "connected"}.intersection(self.command(slot, "role"))
            for slot in slots
        )

    def is_leader(self, slot: int) -> bool:
        return "master" in self.command(slot, "role")

    def values(self, slot: int) -> set[str]:
        script = f"sed 's/^/GET /' /mnt/acknowledged | redis-cli -c -h redis-{slot}"
        return set(self.cluster.client(script)[1])


Database = Etcd | Redis
DATABASES = {"etcd": Etcd, "redis": Redis}
