//! Tests images with variants for several platforms, and the outputs and caches of their builds.

use std::path::PathBuf;

use integration::{Host, Registry};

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
