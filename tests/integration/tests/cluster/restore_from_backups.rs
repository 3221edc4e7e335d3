//! Rebuilds a cluster from nothing but its backups, for real and as a rehearsal.

use std::fs;
use std::path::PathBuf;

use integration::steps::advice::follow_advice;
use integration::steps::backups::{backup, cluster};
use integration::steps::cli::{CREATE, run};
use integration::steps::images::{create_image, has, wait_for_copies};
use integration::{CommandOutput, Host, IMAGE, LONG, Lab, booted, eventually};

fn shoal(host: &Host, line: &str) -> CommandOutput {
    host.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

fn wait_for_output(host: &Host, line: &str, words: &str) {
    eventually(words, LONG, || {
        let output = shoal(host, line);
        anyhow::ensure!(output.out.contains(words), "{}{}", output.out, output.err);
        Ok(true)
    })
    .unwrap();
}

fn orders(host: &Host) -> PathBuf {
    host.data_dir().join("volumes/data/_data/orders")
}

fn back_up_orders(host: &Host, manager: &Host, text: &str) {
    fs::write(orders(host), text).unwrap();
    wait_for_output(manager, "volume backup data", " is in ");
}

/// Runs `db` on host 2, from an image of several parts that was built there. Returns its ID.
fn deploy(lab: &Lab) -> String {
    run(lab.host(1), "swarm update --worker-images on");
    let image = create_image(lab.host(2), IMAGE, "my/db", 9 << 20);
    let label = format!("volume-label=shoal.backup={}/volumes", lab.folder().display());
    run(lab.host(1), &format!("{CREATE} --name db --mount source=data,target=/data,{label} my/db"));
    back_up_orders(lab.host(2), lab.host(1), "real");
    image
}

fn schedule(lab: &Lab) -> CommandOutput {
    let dir = lab.folder().display();
    shoal(lab.host(1), &format!("swarm backup --schedule @yearly --key-file {dir}/key {dir}/share"))
}

/// `source` is a name in the lab's directory, followed by any options.
fn restore(lab: &Lab, host: &Host, source: &str) -> CommandOutput {
    let dir = lab.folder().display();
    let address = host.address();
    shoal(
        host,
        &format!("swarm restore --advertise-addr {address} --key-file {dir}/key {dir}/{source}"),
    )
}

#[test]
fn a_cluster_that_has_lost_every_host_comes_back_with_its_images_and_newest_data() {
    let lab = cluster(3);
    let [manager, worker, new] = [1, 2, 3].map(|number| lab.host(number));
    let image = deploy(&lab);
    schedule(&lab).ok().unwrap();
    back_up_orders(worker, manager, "newest");
    manager.kill().unwrap();
    worker.kill().unwrap();

    let output = restore(&lab, new, "share").ok().unwrap();
    assert!(has(new, &image) && has(new, IMAGE));
    assert!(output.contains("`shoal node rm h1 h2`"), "{output}");
    assert!(shoal(new, "status").out.contains("h2 has not reconnected"));
    assert_eq!(run(new, "service ls --format {{.Replicas}}"), "0/1");
    assert!(shoal(new, "volume restore data").failure().unwrap().contains("node rm --force h2"));

    run(new, "node rm h1 h2");
    assert!(shoal(new, "status").out.contains("`shoal volume restore data`"));
    follow_advice(&lab, new, "volume-unavailable");
    assert_eq!(fs::read_to_string(orders(new)).unwrap(), "newest");
    assert!(shoal(new, "status").out.contains("was restored from a backup, and lost"));
    run(new, "volume dismiss-loss data");
    // All hosts of a lab have the same disk.
    eventually("no other problem", LONG, || {
        let status = new.attempt("status")?.out;
        Ok(status.starts_with("1 problem:") && status.contains("are on the same disk"))
    })
    .unwrap();

    // If the first cluster is alive after all, neither restores the other's data.
    manager.start().unwrap();
    worker.start().unwrap();
    back_up_orders(new, new, "copy");
    wait_for_output(manager, "volume restore data", "a copy of this one");
    assert_eq!(fs::read_to_string(orders(worker)).unwrap(), "newest");
}

#[test]
fn a_rehearsal_runs_the_services_and_leaves_the_real_cluster_alone() {
    let lab = cluster(3);
    let [manager, worker, test] = [1, 2, 3].map(|number| lab.host(number));
    deploy(&lab);
    run(manager, &format!("service create -d --name job --mode global-job {IMAGE}"));
    schedule(&lab).ok().unwrap();
    backup(&lab, manager);
    let files = || {
        ["share", "volumes/snapshots"]
            .map(|dir| fs::read_dir(lab.folder().join(dir)).unwrap().count())
    };
    let before = files();

    let whole = fs::read(lab.folder().join("file")).unwrap();
    fs::write(lab.folder().join("half"), &whole[..whole.len() / 2]).unwrap();
    assert!(restore(&lab, test, "half --rehearsal").failure().unwrap().contains("--no-images"));
    restore(&lab, test, "file --rehearsal").ok().unwrap();

    // By now, every schedule is due.
    test.kill().unwrap();
    test.set_clock_offset("+2d");
    test.start().unwrap();
    wait_for_output(test, "status", "this cluster is a rehearsal");
    wait_for_output(test, "volume restore data", "now has the data");
    assert_eq!(fs::read_to_string(orders(test)).unwrap(), "real");
    assert!(shoal(test, "volume backup data").failure().unwrap().contains("rehearsal"));
    assert!(!run(test, "service ps job --format {{.Node}}").contains("h3"));
    run(test, "service run -d job");
    wait_for_output(test, "service ps job --format {{.Node}}", "h3");

    manager.kill().unwrap();
    let rejected = shoal(worker, &format!("swarm rejoin {}", test.address())).failure().unwrap();
    assert!(rejected.contains("no manager of this swarm"), "{rejected}");
    assert_eq!(files(), before);

    // A real recovery on the same host must not start on the test data.
    fs::write(orders(test), "test").unwrap();
    follow_advice(&lab, test, "rehearsal");
    restore(&lab, test, "file").ok().unwrap();
    run(test, "node rm h1 h2");
    wait_for_output(test, "volume ls --cluster --format {{.Node}}", "h3");
    wait_for_output(test, "service ps --no-trunc db", "which was removed");
    assert!(shoal(test, "status").out.contains("`shoal volume restore data`"));
    run(test, "volume restore data");
    assert_eq!(fs::read_to_string(orders(test)).unwrap(), "real");
}

#[test]
fn workers_accept_the_scheduled_backup_right_after_a_ca_rotation() {
    let lab = booted(3).unwrap();
    let [manager, worker, new] = [1, 2, 3].map(|number| lab.host(number));
    run(manager, &format!("swarm init --advertise-addr {}", manager.address()));
    worker.join(manager, "worker").unwrap();
    schedule(&lab).ok().unwrap();
    run(manager, "swarm ca --rotate -q");
    manager.kill().unwrap();

    restore(&lab, new, "share").ok().unwrap();
    follow_advice(&lab, new, "node-down");
}

#[test]
fn a_backup_fetches_images_from_workers_and_names_those_that_it_cannot_get() {
    let lab = cluster(4);
    let [manager, first, second, new] = [1, 2, 3, 4].map(|number| lab.host(number));
    second.join(manager, "worker").unwrap();
    run(manager, "swarm update --worker-images on");
    let image = create_image(first, IMAGE, "my/app", 10);
    wait_for_copies(&lab, &image, 2);
    assert!(!has(manager, &image));
    assert_eq!(schedule(&lab).err, "");
    assert!(!has(manager, &image), "the leader only borrows it");

    first.kill().unwrap();
    second.kill().unwrap();
    let dir = lab.folder().display();
    let output = shoal(manager, &format!("swarm backup --key-file {dir}/key {dir}/file"));
    assert!(
        output.code == 0 && output.err.contains("lacks image docker.io/my/app"),
        "{}",
        output.err
    );
    assert_eq!(schedule(&lab).err, "", "the target has it already");

    let status = run(manager, "swarm backup --status");
    let file = status.split_whitespace().find(|word| word.ends_with(".shoal")).unwrap();
    restore(&lab, new, &format!("share/{file} --rehearsal")).ok().unwrap();
    assert!(has(new, &image));
}
