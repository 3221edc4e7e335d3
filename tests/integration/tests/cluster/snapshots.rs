//! A manager's own snapshots bring back a cluster for which nothing was set up.

use std::fs;
use std::path::PathBuf;

use integration::steps::cli::run;
use integration::{Host, IMAGE, LONG, eventually, joined};

fn snapshot(host: &Host, reason: &str) -> PathBuf {
    let mut found = None;
    eventually(reason, LONG, || {
        for cluster in fs::read_dir(host.data_dir().join("snapshots"))? {
            let mut files = fs::read_dir(cluster?.path())?.flatten().map(|it| it.path());
            found = files.find(|it| it.to_string_lossy().ends_with(&format!("{reason}.shoal")));
        }
        Ok(found.is_some())
    })
    .unwrap();
    found.unwrap()
}

#[test]
fn snapshots_precede_risky_steps_and_restore_without_a_key() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    let dir = snapshot(manager, "scheduled").with_file_name("");
    run(manager, "swarm ca --rotate -q");
    snapshot(manager, "before-ca-rotation");

    run(manager, "swarm init --force-new-cluster");
    snapshot(manager, "before-forced-cluster");

    run(manager, &format!("service create -d --name web {IMAGE}"));
    manager.stop().unwrap();
    fs::write(dir.join("release"), "0.5.0").unwrap();
    manager.start().unwrap();
    let file = snapshot(manager, "before-upgrade");

    let left = manager.attempt("swarm leave --force").unwrap();
    assert!(left.code == 0 && left.err.contains("keeps snapshots"), "{left:?}");
    run(
        manager,
        &format!("swarm restore --advertise-addr {} {}", manager.address(), file.display()),
    );
    assert_eq!(run(manager, "service ls --format {{.Name}}"), "web");
}
