//! Tests images with variants for several platforms, and the outputs and caches of their builds.

use std::path::PathBuf;

use integration::steps::cli::workstation;
use integration::{Host, Lab, Registry, SHORT, eventually};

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

    host.run("create --name user --platform linux/arm64 app /arch").unwrap();
    host.run("image prune -af").unwrap();
    assert!(
        host.attempt("rmi app").unwrap().failure().unwrap().contains("container user is using")
    );
    host.run("rm user").unwrap();
    let before = host.run("images -aq").unwrap().replace(&host.run("images -q app").unwrap(), "");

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

    host.run(&format!("save --platform linux/arm64 -o {} {remote}", archive.display())).unwrap();
    host.run(&format!("rmi {remote}")).unwrap();
    host.run(&format!("load -i {}", archive.display())).unwrap();
    assert_eq!(architectures(host, &remote), "arm64\narm64\n");

    host.run(&format!("rmi {remote}")).unwrap();
    host.run(&format!("pull {remote}")).unwrap();
    let pushed = host.attempt(&format!("push {remote}")).unwrap();
    let said = pushed.out + &pushed.err;
    assert!(said.contains("only 1 of this image's 2 platforms"), "{said}");
}

#[test]
fn an_id_means_the_latest_build_if_only_a_foreign_variant_has_changed() {
    let lab = workstation();
    let host = lab.host(1);
    let dir = context(host);
    let dockerfile = "FROM scratch\nARG TARGETARCH\nCOPY busybox /\nCOPY $TARGETARCH /arch\n\
                      ENTRYPOINT [\"/busybox\", \"cat\"]";
    std::fs::write(dir.join("Dockerfile"), dockerfile).unwrap();
    std::fs::write(dir.join("amd64"), "same ").unwrap();
    let build = |content: &str, options: &str| {
        std::fs::write(dir.join("arm64"), content).unwrap();
        host.run(&format!("build -q {BOTH} {options}{}", dir.display())).unwrap()
    };
    let id = build("old", "-t app:1 ");
    assert_eq!(build("new", ""), id);
    host.run(&format!("tag {} app:2", id.trim())).unwrap();
    assert_eq!(architectures(host, "app:1"), "same old");
    assert_eq!(architectures(host, "app:2"), "same new");
}

#[test]
fn a_cache_may_have_more_layers_than_an_image() {
    let lab = workstation();
    let host = lab.host(1);
    let dir = context(host);
    let stage = |name: &str| {
        let steps: String = (0..64).map(|n| format!("COPY Dockerfile /{name}{n}\n")).collect();
        format!("FROM scratch AS {name}\n{steps}")
    };
    let dockerfile = format!("{}{}COPY --from=a /a0 /", stage("a"), stage("b"));
    std::fs::write(dir.join("Dockerfile"), dockerfile).unwrap();
    let cache = host.folder().join("cache");
    let build = |option: String| host.run(&format!("build -q {option} {}", dir.display())).unwrap();
    let id = build(format!("--cache-to type=local,mode=max,dest={}", cache.display()));
    host.run(&format!("rmi {}", id.trim())).unwrap();
    host.run("builder prune -af").unwrap();
    assert_eq!(build(format!("--cache-from type=local,src={}", cache.display())), id);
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
    eventually("both variants on the replica", SHORT, || {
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

    manager.run("run --rm app /arch").unwrap();
    manager.run("tag app app:2").unwrap();
    assert_eq!(
        manager.run("run --rm --pull never --platform linux/386 app:2 /arch").unwrap(),
        "386\n"
    );
}

#[test]
fn a_builder_of_another_architecture_builds_its_variant() {
    let lab = Lab::new(2).unwrap();
    let [manager, builder] = lab.hosts() else { unreachable!() };
    builder.set_wrapper_command(&["setarch", "i686"]);
    manager.start().unwrap();
    builder.start().unwrap();
    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    builder.join(manager, "worker").unwrap();
    manager.run(&format!("node update --label-add shoal.builder=true {}", builder.name())).unwrap();
    let dir = context(manager);
    let dockerfile = std::fs::read_to_string(dir.join("Dockerfile")).unwrap();
    std::fs::write(dir.join("Dockerfile"), dockerfile.replace("TARGETARCH", "BUILDARCH")).unwrap();
    manager
        .run(&format!("build --platform linux/386,linux/amd64 -t app {}", dir.display()))
        .unwrap();
    for architecture in ["386", "amd64"] {
        let built_on = manager.run(&format!("run --rm --platform linux/{architecture} app /arch"));
        assert_eq!(built_on.unwrap().trim(), architecture);
    }
}

#[test]
fn a_worker_that_is_no_replica_prunes_a_multi_platform_image() {
    let lab = integration::joined(1, 2).unwrap();
    let [manager, workers @ ..] = lab.hosts() else { unreachable!() };
    manager.run(&format!("build {BOTH} -t app {}", context(manager).display())).unwrap();
    for worker in workers {
        eventually("the name on a worker", SHORT, || {
            Ok(worker.run("run --rm --pull never app /arch").is_ok())
        })
        .unwrap();
    }
    eventually("one worker to prune its copy", SHORT, || {
        let mut copies = 0;
        for worker in workers {
            worker.run("image prune -af").unwrap();
            copies += worker.run("images -q app")?.lines().count();
        }
        Ok(copies == 1)
    })
    .unwrap();
}
