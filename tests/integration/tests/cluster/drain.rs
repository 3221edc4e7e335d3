//! Checks that `node drain` returns only once the host can be switched off, and that a protected
//! volume keeps a single writer.

use std::fs;

use integration::{
    LONG, MACHINE_IMAGE, MACHINE_MOUNT, containers, eventually, import_machine, joined,
};

/// Appends the task's host name to the volume, and keeps doing so for a second after SIGTERM.
const WRITER: &str = "trap 'left=5' TERM; left=-1; \
    while ((left--)); do echo $HOSTNAME >>/data/writers; sleep 0.2; done";

#[test]
fn a_drained_host_can_be_switched_off_and_its_volume_never_has_two_writers() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    import_machine(&lab).unwrap();
    let target = lab.folder().join("backups");
    worker.run(&format!("volume create --label shoal.backup={} data", target.display())).unwrap();
    eventually("the volume", LONG, || Ok(manager.volume_column("data", "Node")? == ["h2"]))
        .unwrap();
    let create = || {
        let words = "service create -d --name db --no-resolve-image --update-monitor 1ms \
            --mount source=data,target=/data";
        let rest = [MACHINE_MOUNT, MACHINE_IMAGE, "/bin/bash", "-c", WRITER];
        manager.shoal(&words.split(' ').chain(rest).collect::<Vec<_>>()).unwrap().ok().unwrap();
    };
    let wait_for_writers = |host: &integration::Host, count: usize| {
        let mut writers = Vec::new();
        eventually("the next writer, alone", LONG, || {
            let is_alone = containers(host)?.len() == 1;
            let text = fs::read_to_string(host.data_dir().join("volumes/data/_data/writers"))?;
            writers = text.lines().map(str::to_owned).collect();
            writers.dedup();
            Ok(is_alone && writers.len() >= count)
        })
        .unwrap();
        assert_eq!(writers.len(), count, "{writers:?}");
    };
    create();
    wait_for_writers(worker, 1);

    manager.run("service rm db").unwrap();
    create();
    wait_for_writers(worker, 2);

    let update =
        manager.attempt("service update -d --force --update-order start-first db").unwrap();
    wait_for_writers(worker, 3);
    assert!(update.err.contains("only one writer"), "{update:?}");

    manager.run("node update --availability pause h1").unwrap();
    let stuck = manager.attempt("node drain --wait-timeout 1s h2").unwrap();
    assert!(stuck.code == 124 && stuck.err.contains("volume data"), "{stuck:?}");

    manager.run("node update --availability active h1").unwrap();
    assert_eq!(
        manager.run("node drain -q h2").unwrap(),
        "h2 is drained and can be switched off.\n"
    );
    assert!(containers(worker).unwrap().is_empty());
    worker.pull_plug().unwrap();
    wait_for_writers(manager, 4);
}

#[test]
fn drained_nodes_hand_over_their_images_and_the_last_copy_is_a_warning() {
    let lab = integration::booted(3).unwrap();
    let [manager, first, second] = [1, 2, 3].map(|number| lab.host(number));
    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    manager.run("volume backups --key").unwrap();
    let context = lab.folder().join("context");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("Dockerfile"), "FROM scratch\nCOPY Dockerfile /\n").unwrap();
    manager.run("node drain h1").unwrap();
    [first, second].iter().for_each(|host| host.join(manager, "worker").unwrap());
    manager.run("swarm update --worker-images on").unwrap();
    let id = first.run(&format!("build -q -t own/app {}", context.display())).unwrap();

    manager.run("node drain h2").unwrap();
    assert!(second.run("image ls -aq --no-trunc").unwrap().contains(id.trim()));

    [first, second].iter().for_each(|host| host.pull_plug().unwrap());
    assert_eq!(manager.attempt("node rm --force h2").unwrap().err, "");
    let last = manager.attempt("node rm --force h3").unwrap();
    assert!(last.err.contains("only available copy of image docker.io/own/app"), "{last:?}");
}
