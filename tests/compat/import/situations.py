"""The situations that `current` imports: situations.py SETUP [SITUATION...], inside a lab."""

import sys
import time

from harness.wait import wait_until
from registries import LOGIN, PRIVATE, PUBLIC
from rule import Clusters


def an_image_with_a_tag_and_a_digest(clusters: Clusters) -> None:
    clusters.create("pinned", clusters.data_mount("pinned"))
    clusters.registries.push("pinned", "second")
    assert not clusters.plan("pinned", "")["Notes"], "the image should be pulled"
    clusters.check_moves("pinned")


def an_image_that_only_docker_has_under_its_tag(clusters: Clusters) -> None:
    image = clusters.push("tagged")
    clusters.host.check(f"docker pull {image} && docker tag {image} localhost:1/tagged:1")
    clusters.create("tagged", clusters.data_mount("tagged"), "localhost:1/tagged:1")
    clusters.check_moves("tagged")


def an_image_that_is_named_by_its_id(clusters: Clusters) -> None:
    image = clusters.push("unnamed")
    clusters.host.check(f"docker pull {image}")
    image_id = clusters.host.check(f"docker image inspect -f '{{{{.Id}}}}' {image}")
    clusters.create("unnamed", clusters.data_mount("unnamed"), image_id)
    clusters.check_moves("unnamed")


def an_image_that_its_registry_has_deleted(clusters: Clusters) -> None:
    clusters.create("deleted", clusters.data_mount("deleted"))
    clusters.registries.delete("deleted")
    clusters.check_moves("deleted")


def a_private_image(clusters: Clusters) -> None:
    image = clusters.push("private").replace(PUBLIC, PRIVATE)
    clusters.manager.check(f"docker {LOGIN}")
    clusters.create("private", f"--with-registry-auth {clusters.data_mount('private')}", image)
    clusters.manager.check(f"docker logout {PRIVATE}")
    clusters.check_is_blocked("private", "--with-registry-auth")

    clusters.manager.check(f"shoal {LOGIN}")
    clusters.check_moves("private", "--with-registry-auth")
    clusters.manager.check(f"shoal logout {PRIVATE}")


def another_groups_registry_is_not_asked(clusters: Clusters) -> None:
    clusters.create("mine")
    clusters.create("other")
    before = clusters.registries.requests("other")
    clusters.manager.check("shoal swarm import --force --apply mine")
    assert clusters.registries.requests("other") == before
    clusters.manager.check("shoal swarm import --force --back mine")


def a_secret(clusters: Clusters) -> None:
    clusters.manager.check("echo opensesame | docker secret create key -")
    clusters.create("locked", "--secret key")
    assert "opensesame" in clusters.write_and_view("docker", "locked")[clusters.node]
    clusters.check_moves("locked")


def a_directory_that_a_bind_volume_shares(clusters: Clusters) -> None:
    clusters.create("uploads", "--mount source=uploads,target=/data")
    clusters.execute("docker", "uploads", "mkdir /data/public")
    directory = clusters.host.check("docker volume inspect -f '{{.Mountpoint}}' uploads")
    bind = f"-o type=none -o o=bind -o device={directory}/public"
    clusters.host.check(f"docker volume create {bind} public")
    clusters.create("gallery", "--mount source=public,target=/data")

    for name in ["uploads", "gallery"]:
        clusters.check_is_blocked(name, "gallery mounts the directory of volume uploads")


def a_bind_volume_outside_docker(clusters: Clusters) -> None:
    clusters.host.check("mkdir -m 777 /srv/files")
    clusters.host.check("docker volume create -o type=none -o o=bind -o device=/srv/files files")
    clusters.create("files", "--mount source=files,target=/data")
    clusters.check_moves("files")


def a_paused_update(clusters: Clusters) -> None:
    shell = clusters.manager
    clusters.create("paused", f"--update-order start-first {clusters.data_mount('paused')}")
    state = "docker service inspect -f '{{.UpdateStatus.State}}' paused"
    shell.check("docker service update -d --no-resolve-image --entrypoint /missing paused")
    wait_until("the update pauses", lambda: shell.run(state)[1] == ["paused"])
    clusters.check_is_blocked("paused", "docker service rollback paused")

    shell.check("docker service rollback -d paused")
    wait_until("it is rolled back", lambda: shell.run(state)[1] == ["rollback_completed"])
    clusters.check_moves("paused")


def services_that_no_node_of_shoal_can_run(clusters: Clusters) -> None:
    manager = clusters.manager
    manager.check(f"docker node update --label-add disk=ssd {clusters.node}")
    clusters.create("placed", "--constraint node.labels.disk==ssd")
    plan = clusters.plan("placed", "")
    assert plan["State"] == "ready", f"the import copies the label: {plan}"

    manager.check(f"shoal node update --label-add disk=hdd {clusters.node}")
    clusters.check_is_blocked("placed", "scheduling constraints not satisfied")
    manager.check(f"shoal node update --label-rm disk {clusters.node}")

    manager.check(f"shoal node update --availability pause {clusters.node}")
    clusters.check_is_blocked("placed", "no suitable node")
    manager.check(f"shoal node update --availability active {clusters.node}")
    manager.check(f"docker node update --label-rm disk {clusters.node}")

    port = "--publish mode=host,published=8099,target=80"
    clusters.create("listener", port)
    other = "shoal service create -d --no-resolve-image --replicas 0 --name other"
    manager.check(f"{other} --publish 8099:80 {clusters.push('other')}")
    plan = clusters.plan("listener", "")
    assert plan["State"] == "blocked" and "8099" in "\n".join(plan["Blockers"]), plan
    manager.check("shoal service rm other")


def volume_options_that_docker_ignores(clusters: Clusters) -> None:
    clusters.host.check("docker volume create edited")
    options = "volume-opt=type=tmpfs,volume-opt=device=tmpfs"
    clusters.create("edited", f"--mount source=edited,target=/data,{options}")
    clusters.check_is_blocked("edited", "can't be mounted with the service's driver options")


def a_sparse_file_above_the_size_limit(clusters: Clusters) -> None:
    clusters.create("sparse", "--mount source=sparse,target=/data")
    clusters.execute("docker", "sparse", "truncate -s 2048G /data/disk && echo end >>/data/disk")
    clusters.check_moves("sparse")
    assert clusters.execute("docker", "sparse", "tail -c 4 /data/disk") == {clusters.node: "end"}


def a_path_above_the_length_limit(clusters: Clusters) -> None:
    clusters.create("deep", "--mount source=deep,target=/data")
    clusters.execute("docker", "deep", "mkdir -p /data/cache" + f"/{'x' * 200}" * 19)
    clusters.check_is_blocked("deep", 'more than 3800 bytes, starting with "cache/x')


def a_global_service_with_a_volume_on_each_node(clusters: Clusters) -> None:
    create = "docker service create -d --no-resolve-image --name agent --mode global"
    clusters.manager.check(f"{create} --mount source=agent,target=/data {clusters.push('agent')}")
    clusters.wait_until_running("agent", 2)
    clusters.check_moves("agent")


def two_services_with_different_volumes_of_one_name(clusters: Clusters) -> None:
    for name, node in [("left", "node1"), ("right", "node2")]:
        clusters.create(name, "--mount source=same,target=/data", node=node)
    assert clusters.plan("left", "")["Services"] == ["left", "right"]
    clusters.check_moves("left")


def an_outdated_volume_of_the_same_name_on_another_node(clusters: Clusters) -> None:
    clusters.create("roamer", "--mount source=roamer,target=/data", node="node1")
    clusters.write_and_view("docker", "roamer")
    update = "docker service update --quiet --no-resolve-image --update-monitor 1s"
    place = "--constraint-rm node.hostname==node1 --constraint-add node.hostname==node2"
    clusters.manager.check(f"{update} {place} roamer")
    clusters.manager.check(f"{update} --constraint-rm node.hostname==node2 roamer")
    assert [node for node, _ in clusters.containers("docker", "roamer")] == ["node2"]
    clusters.check_moves("roamer")


SITUATIONS = [
    an_image_with_a_tag_and_a_digest,
    an_image_that_only_docker_has_under_its_tag,
    an_image_that_is_named_by_its_id,
    an_image_that_its_registry_has_deleted,
    a_private_image,
    another_groups_registry_is_not_asked,
    a_secret,
    a_directory_that_a_bind_volume_shares,
    a_bind_volume_outside_docker,
    a_paused_update,
    services_that_no_node_of_shoal_can_run,
    volume_options_that_docker_ignores,
    a_sparse_file_above_the_size_limit,
    a_path_above_the_length_limit,
    a_global_service_with_a_volume_on_each_node,
    two_services_with_different_volumes_of_one_name,
    an_outdated_volume_of_the_same_name_on_another_node,
]


def main() -> None:
    setup, *names = sys.argv[1:]
    by_name = {situation.__name__: situation for situation in SITUATIONS}
    clusters = Clusters(setup, is_long=bool(names))
    for name in names or [an_image_that_its_registry_has_deleted.__name__]:
        began = time.monotonic()
        by_name[name](clusters)
        clusters.remove_services()
        print(f"ok {setup} {name} ({time.monotonic() - began:.0f} s)")


if __name__ == "__main__":
    main()
