//! Starts a manager and a worker on the data directories that a release has left behind in a power
//! cut. The manager's log has entries after its last snapshot, including any that was rejected.
//!
//! `recorded_formats` describes how to record a sample. The recording only uses commands that the
//! first release had.

use std::path::Path;

use integration::{Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, booted, containers, eventually};
use types::limits::{FORMAT_LEVEL, OLDEST_PEER_LEVEL};

use crate::recorded_formats::{sample, tar};

/// Writes an image that has nothing but links into the host's `/usr`, and a program that waits.
const IMAGE_SCRIPT: &str = r#"mkdir $0 && cd $0 && ln -s usr/bin usr/lib usr/lib64 . &&
    echo 'void _start() { for (;;) asm volatile("syscall" :: "a"(34)); }' |
        cc -static -nostdlib -s -x c -o pause - &&
    tar -cf layer.tar bin lib lib64 pause && digest=$(sha256sum <layer.tar | cut -c 1-64) &&
    printf '{"architecture": "amd64", "os": "linux", "config": {},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' $digest >config.json &&
    printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' $1 \
        >manifest.json && tar -cf $0.tar layer.tar config.json manifest.json"#;

fn record(archive: &Path) {
    let lab = booted(2).unwrap();
    let manager = lab.host(1);
    manager
        .run(&format!("swarm init --cert-expiry 87600h --advertise-addr {}", manager.address()))
        .unwrap();
    lab.host(2).join(manager, "worker").unwrap();
    let image = lab.folder().join("image").display().to_string();
    manager.inside("sh", &["-c", IMAGE_SCRIPT, &image, MACHINE_IMAGE]).unwrap().ok().unwrap();
    for host in lab.hosts() {
        host.run(&format!("image load -i {image}.tar")).unwrap();
    }

    // The first release has no such option, and so its sample has only a log.
    let snapshot_after = |entries: u32| {
        manager.attempt(&format!("swarm update --snapshot-interval {entries}")).unwrap()
    };
    snapshot_after(5);
    manager.run("network create -d overlay --subnet 10.67.0.0/24 wide").unwrap();
    create_writer(manager, "gone", "manager").ok().unwrap();
    create_writer(manager, "db", "worker").ok().unwrap();
    snapshot_after(10_000);

    manager.run("service update --env-add VERSION=2 db").unwrap();
    manager.run("service rm gone").unwrap();
    manager.run("node update --label-add rack=7 h2").unwrap();
    create_writer(manager, "db", "manager").failure().unwrap();

    lab.hosts().iter().for_each(|host| host.power_off().unwrap());
    tar(lab.host(2), "--create", &manager.data_dir().join(WORKER_ARCHIVE));
    tar(manager, "--create", archive);
}

/// The manager's sample contains the worker's under this name.
const WORKER_ARCHIVE: &str = "worker.tar.gz";

/// Each task of the service appends its version to a file in its volume. The first release has no
/// mounts, so there the tasks only wait.
fn create_writer(manager: &Host, name: &str, role: &str) -> integration::CommandOutput {
    let create = format!(
        "service create --name {name} --constraint node.role=={role} --network wide -e VERSION=1 \
         --stop-signal KILL"
    );
    if !manager.run("service create --help").unwrap().contains("--mount") {
        return manager.attempt(&format!("{create} {MACHINE_IMAGE} /pause")).unwrap();
    }

    let words = format!("{create} --mount src={name},dst=/db {MACHINE_MOUNT} {MACHINE_IMAGE}");
    let command = ["/bin/sh", "-c", "echo $VERSION >>/db/rows; exec /bin/sleep 1d"];
    manager.shoal(&Vec::from_iter(words.split_whitespace().chain(command))).unwrap()
}

fn rows(worker: &Host) -> String {
    std::fs::read_to_string(worker.data_dir().join("volumes/db/_data/rows")).unwrap_or_default()
}

fn level(manager: &Host) -> anyhow::Result<u32> {
    Ok(manager.run("info --format {{.Swarm.Cluster.FormatLevel}}")?.trim().parse()?)
}

fn unpack(format: u32) -> Lab {
    let archive = sample(&format!("format-{format}-cluster.tar.gz"), record);
    let lab = Lab::new(2).unwrap();
    tar(lab.host(1), "--extract", &archive);
    tar(lab.host(2), "--extract", &lab.host(1).data_dir().join(WORKER_ARCHIVE));
    lab
}

fn assert_opens_whole(format: u32) {
    let lab = unpack(format);
    let manager = lab.host(1);
    lab.hosts().iter().for_each(|host| host.start().unwrap());

    // This must not need a second try, although the format level hasn't risen yet.
    manager.run("node update --label-add row=1 h2").unwrap();
    eventually("a new task", LONG, || Ok(containers(lab.host(2))?.len() == 1)).unwrap();
    if format > 1 {
        eventually("its row", LONG, || Ok(rows(lab.host(2)) == "1\n2\n2\n")).unwrap();
    }
    eventually("the newest level", LONG, || Ok(level(manager)? == FORMAT_LEVEL)).unwrap();
    for (command, expected) in [
        ("service ls --format {{.Name}}", "db"),
        (
            "service inspect -f {{.Spec.TaskTemplate.Placement.Constraints}} db",
            "[node.role==worker]",
        ),
        ("service inspect -f {{.PreviousSpec.TaskTemplate.ContainerSpec.Env}} db", "[VERSION=1]"),
        ("node inspect -f {{.Spec.Labels.rack}} h2", "7"),
        ("network inspect -f {{range.IPAM.Config}}{{.Subnet}}{{end}} wide", "10.67.0.0/24"),
    ] {
        assert_eq!(manager.run(command).unwrap().trim(), expected, "{command}");
    }
}

#[test]
fn a_cluster_of_format_1_opens_whole() {
    assert_opens_whole(1);
}

#[test]
fn a_cluster_of_format_2_opens_whole() {
    assert_opens_whole(2);
}

#[test]
fn a_cluster_of_format_3_opens_whole() {
    assert_opens_whole(3);
}

#[test]
fn a_cluster_of_format_7_opens_whole() {
    assert_opens_whole(7);
}

#[test]
fn an_old_state_waits_for_a_lost_node_until_the_user_gives_up_on_it() {
    let lab = unpack(3);
    let manager = lab.host(1);
    manager.start().unwrap();

    let refusal = manager.attempt("service rm db").unwrap().failure().unwrap();
    assert!(refusal.contains("changes nothing until all nodes have been upgraded"), "{refusal}");
    let status = manager.attempt("status").unwrap().out;
    assert!(status.contains("node h2 has not connected") && !status.contains("h1"), "{status}");
    assert!(status.contains("shoal swarm replace-tasks"), "{status}");
    assert!(level(manager).unwrap() < OLDEST_PEER_LEVEL);
    manager.run("volume ls --cluster").unwrap();

    assert!(manager.run("swarm replace-tasks").unwrap().contains("h2"));
    let status = manager.attempt("status").unwrap().out;
    assert!(status.contains("node h2"), "{status}");
    manager.run("service rm db").unwrap();
    eventually("the newest level", LONG, || Ok(level(manager)? == FORMAT_LEVEL)).unwrap();
}
