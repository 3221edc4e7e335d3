//! Tests images with variants for several platforms, and the outputs and caches of their builds.

use std::path::PathBuf;

use integration::{Host, Lab, Registry, SHORT, wait_until};

use crate::docker_habits::workstation;

const REPOSITORY: &str = "127.0.0.1:5000/app";
const BOTH: &str = "--platform linux/amd64,linux/arm64";

/// Returns a context whose image holds the name of its architecture, and runs a step in a first
/// stage that gives another result each time.
fn context(host: &Host) -> PathBuf {
    let dir = host.folder().join("context");
    std::fs::create_dir(&dir).unwrap();
    std::fs::copy("/bin/busybox", dir.join("busybox")).unwrap();
    let dockerfile = r#"
FROM --platform=$BUILDPLATFORM scratch AS make
COPY busybox /busybox
RUN ["/busybox", "cp", "/proc/sys/kernel/random/uuid", "/stamp"]
ARG TARGETARCH
ARG NOTE
RUN ["/busybox", "sh", "-c", "echo $TARGETARCH >/arch"]
FROM scratch
COPY --from=make /busybox /arch /stamp /
ENTRYPOINT ["/busybox", "cat"]
"#;
    std::fs::write(dir.join("Dockerfile"), dockerfile).unwrap();
    dir
}

fn architectures(host: &Host, image: &str) -> String {
    let read = |option: &str| host.run(&format!("run --rm --pull never {option}{image} /arch"));
    [read(""), read("--platform linux/arm64 ")].map(Result::unwrap_or_default).concat()
}

#[test]
fn an_index_stays_whole_through_tag_save_load_push_and_pull() {
    let lab = workstation();
    let host = lab.host(1);
    let _registry = Registry::serve(&lab, None).unwrap();
    let remote = format!("{REPOSITORY}:1");
    let before = host.run("images -aq").unwrap();
    host.run(&format!("build {BOTH} -t app {}", context(host).display())).unwrap();
    assert_eq!(architectures(host, "app"), "amd64\narm64\n");
    assert_eq!(host.run("images -aq").unwrap().lines().count(), before.lines().count() + 1);

    let archive = host.folder().join("app.tar");
    host.run(&format!("tag app {remote}")).unwrap();
    host.run(&format!("save -o {} {remote}", archive.display())).unwrap();
    assert_eq!(host.run(&format!("rmi app {remote}")).unwrap().matches("Deleted").count(), 2);
    host.run(&format!("load -i {}", archive.display())).unwrap();
    host.run("image prune -f").unwrap();
    host.stop().unwrap();
    host.start().unwrap();
    host.run(&format!("push {remote}")).unwrap();
    host.run(&format!("rmi {remote}")).unwrap();
    assert_eq!(host.run("images -aq").unwrap(), before);

    host.run(&format!("pull --platform linux/arm64 {remote}")).unwrap();
    assert_eq!(architectures(host, &remote), "arm64\narm64\n");
    host.run(&format!("pull {remote}")).unwrap();
    assert_eq!(architectures(host, &remote), "amd64\narm64\n");
    let missing = host.attempt(&format!("pull --platform linux/s390x {remote}")).unwrap();
    assert!(missing.failure().unwrap().contains("no variant for linux/s390x"));
}

#[test]
fn a_registry_cache_has_every_stage_and_a_push_by_digest_writes_no_tag() {
    let lab = workstation();
    let host = lab.host(1);
    let _registry = Registry::serve(&lab, None).unwrap();
    let remote = REPOSITORY;
    let dir = context(host);
    let stamp = |options: &str| {
        host.run(&format!("build {options} -t app {}", dir.display())).unwrap();
        let stamp = host.run("run --rm app /stamp").unwrap();
        host.run("rmi app").unwrap();
        host.run("builder prune -af").unwrap();
        stamp
    };
    let cache = format!("type=registry,ref={remote}:cache");
    let first = stamp(&format!("--cache-to {cache},mode=max,compression=zstd"));
    assert_eq!(stamp(&format!("--cache-from {cache} --build-arg NOTE=changed")), first);
    assert_ne!(stamp(""), first, "the step runs again without the cache");

    let output = format!("type=image,name={remote},push=true,push-by-digest=true");
    let built = host.attempt(&format!("build --progress plain -o {output} {}", dir.display()));
    let log = built.unwrap().err;
    let digest = log.split_once(&format!("{remote}@")).expect(&log).1;
    host.run(&format!("run --rm {remote}@{digest:.71} /arch")).unwrap();
    assert!(host.attempt(&format!("pull {remote}")).unwrap().failure().is_ok());
}

/// A daemon with the 32-bit personality reports the architecture `i686`.
#[test]
fn each_node_of_a_mixed_cluster_gets_its_variant_also_after_the_builder_has_lost_it() {
    let lab = Lab::new(3).unwrap();
    let [manager, replica, late] = lab.hosts() else { unreachable!() };
    late.set_wrapper_command(&["setarch", "i686"]);
    for host in lab.hosts() {
        host.start().unwrap();
    }
    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    replica.join(manager, "worker").unwrap();
    let dir = context(manager);
    manager
        .run(&format!("build --platform linux/amd64,linux/386 -t app {}", dir.display()))
        .unwrap();
    wait_until("both variants on the replica", SHORT, || {
        Ok(replica.run("images -aq")?.lines().count() == 2)
    })
    .unwrap();
    manager.run("image prune -af").unwrap();
    replica.run("image prune -af").unwrap();
    assert_eq!(manager.run("images -aq").unwrap(), "");

    late.join(manager, "worker").unwrap();
    manager.run("service create --name job --mode global-job app /arch").unwrap();
    let pinned = manager.run("service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} job");
    let pinned = pinned.unwrap();
    assert!(pinned.contains("@sha256:"), "{pinned}");
    for (host, expected) in [(manager, "amd64\n"), (replica, "amd64\n"), (late, "386\n")] {
        let container = host.run("ps -aq").unwrap();
        assert_eq!(host.run(&format!("logs {}", container.trim())).unwrap(), expected);
    }
    assert_eq!(late.run(&format!("run --rm {} /arch", pinned.trim())).unwrap(), "386\n");
}
