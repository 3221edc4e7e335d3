//! Tests builds across crashes, cache limits and nodes. The tests for a single daemon are in
//! `tests/compat/builds`.

use integration::steps::cli::run;
use integration::{Host, Lab, SHORT, eventually, joined};

/// Builds `my/app` with one more RUN on a busybox, and returns its ID.
fn build(host: &Host, command: &str) -> anyhow::Result<String> {
    let dir = host.folder().join("context");
    std::fs::create_dir_all(&dir)?;
    std::fs::copy("/bin/busybox", dir.join("sh"))?;
    std::fs::write(dir.join("Dockerfile"), format!("FROM scratch\nCOPY sh /bin/\nRUN {command}"))?;
    Ok(host
        .shoal(&["build", "-q", "-t", "my/app", &dir.to_string_lossy()])?
        .ok()?
        .trim()
        .to_owned())
}

const NOISE: &str = "head -c 3000000 /dev/urandom >noise";
const OTHER_NOISE: &str = "head -c 3000 /dev/urandom >noise";

#[test]
fn a_node_takes_the_cache_of_a_manager_until_it_is_pruned() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let of_worker = build(worker, NOISE).unwrap();
    let of_manager = build(manager, NOISE).unwrap();
    assert_ne!(of_manager, of_worker, "a worker's image is no cache for others");
    let first = build(manager, OTHER_NOISE).unwrap();
    eventually("the manager's image on the worker", SHORT, || {
        Ok(worker.shoal(&["image", "inspect", &first])?.code == 0)
    })
    .unwrap();
    assert_eq!(build(worker, OTHER_NOISE).unwrap(), first);
    run(worker, "builder prune -af");
    assert_ne!(build(worker, OTHER_NOISE).unwrap(), first);
}

#[test]
fn a_labelled_node_builds_for_every_manager() {
    let lab = joined(2, 1).unwrap();
    let has_built = |number| run(lab.host(number), "builder du").contains("RUN");
    let wrong = lab.host(1).shoal(&["node", "update", "--label-add", "shoal.builder=yes", "h3"]);
    assert!(wrong.unwrap().failure().unwrap().contains("use true or false"));
    run(lab.host(1), "node update --label-add shoal.builder=true h3");
    for manager in [lab.host(1), lab.host(2)] {
        let id = build(manager, &format!("echo {} >out", manager.name())).unwrap();
        assert_eq!(run(manager, &format!("run --rm {id} sh -c cat<out")), manager.name());
        assert_eq!(run(lab.host(3), "run --rm my/app sh -c cat<out"), manager.name());
    }
    let failure = build(lab.host(2), "exit 3").unwrap_err().to_string();
    assert!(failure.contains(">>> RUN exit 3"), "{failure}");
    assert_eq!([1, 2, 3].map(has_built), [false, false, true]);
    run(lab.host(1), "node update --availability pause h3");
    build(lab.host(1), "true").unwrap();
    assert!(has_built(1));
}

#[test]
fn the_cache_outlives_a_crash_and_keeps_its_limit() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let count = |dir: &str| host.data_dir().join(dir).read_dir().unwrap().count();
    host.start().unwrap();
    let first = build(host, NOISE).unwrap();
    run(host, "image rm my/app");
    // It removes nothing, and returns when the cache is saved.
    run(host, "builder prune -f --filter until=1h");

    let is_running = || Ok(host.inside("busybox", &["ps"])?.ok()?.contains("sleep 876543"));
    std::thread::scope(|scope| {
        scope.spawn(|| build(host, "sleep 876543").unwrap_err());
        eventually("the step", SHORT, is_running).unwrap();
        host.kill().unwrap();
    });
    host.start().unwrap();
    assert!(!is_running().unwrap());
    assert_eq!(count("containers"), 0);
    assert!(!run(host, "network inspect bridge").contains("build-"));
    assert_eq!(build(host, NOISE).unwrap(), first);

    run(host, "image rm my/app");
    host.stop().unwrap();
    let config = host.folder().join("small.toml");
    let layers = count("layers");
    std::fs::write(&config, "build_cache_size = \"4MB\"").unwrap();
    host.set_daemon_options(&["--config", &config.to_string_lossy()]);
    host.start().unwrap();
    eventually("the upper layer to go", SHORT, || Ok(count("layers") == layers - 1)).unwrap();
    assert_ne!(build(host, NOISE).unwrap(), first);
}
