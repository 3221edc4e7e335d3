//! Assignments, images, volumes, build contexts and backups.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use integration::steps::sites::is_long_run;
use integration::steps::{busybox, images};
use integration::{IMAGE, LONG, booted, eventually, joined, program};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{FAST, SLOW, assert_never_lost, assert_same, create_configs, hang_midway, noise};

#[test]
fn large_assignments_reach_a_node_that_stays_ready() {
    if !is_long_run() {
        return;
    }
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    create_configs(&lab, 6);
    worker.limit_link(FAST, SLOW).unwrap();
    let _busy = manager.fill_queue_to(worker).unwrap();

    // The task only starts once its node has the network's map.
    manager.run("network create -d overlay net").unwrap();
    let configs: String = (0..6).map(|number| format!("--config c{number} ")).collect();
    let options = format!("--name app --network net --constraint node.hostname==h2 {configs}");
    manager.run(&format!("service create {options} {IMAGE}")).unwrap();
    assert_eq!(manager.tasks("app").unwrap().len(), 1);
    assert_never_lost(manager, worker);
}

#[test]
fn assignments_are_sent_again_after_their_node_has_hung() {
    if !is_long_run() {
        return;
    }
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    create_configs(&lab, 6);
    worker.limit_link(FAST, SLOW).unwrap();
    let configs: String = (0..6).map(|number| format!("--config c{number} ")).collect();
    let options = format!("--name app --constraint node.hostname==h2 {configs}");
    manager.run(&format!("service create -d {options} {IMAGE}")).unwrap();

    hang_midway(worker);
    assert!(manager.running_tasks("app").unwrap().is_empty());
    manager.wait_for_running("app", 1, LONG).unwrap();
}

#[test]
fn a_volume_is_copied_although_its_standby_hangs_for_a_while() {
    if !is_long_run() {
        return;
    }
    let lab = joined(1, 2).unwrap();
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    let file = |host: &integration::Host| host.data_dir().join("volumes/data/_data/file");
    manager.run("node update --availability drain h1").unwrap();
    manager.run("node update --availability pause h3").unwrap();
    let mount = "--mount source=data,target=/data,volume-label=shoal.copies=1";
    let options = format!("--name app --stop-signal KILL {mount}");
    busybox::create(manager, &options, "exec /bin/busybox sleep 999");
    manager.wait_for_running("app", 1, LONG).unwrap();

    let original = noise(&lab.folder().join("file"), 3_000_000);
    standby.limit_link(FAST, SLOW).unwrap();
    fs::copy(&original, file(primary)).unwrap();
    manager.run("node update --availability active h3").unwrap();
    hang_midway(standby);

    eventually("the move", LONG, || manager.run("volume move data h3").map(|_| true)).unwrap();
    assert_same(&original, &file(standby));
}

#[test]
fn an_image_arrives_although_its_sender_hangs_for_a_while() {
    if !is_long_run() {
        return;
    }
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    worker.limit_link(FAST, SLOW).unwrap();
    images::create_image(manager, IMAGE, "large", 4_000_000);
    manager.run("service create -d --name app --constraint node.hostname==h2 large").unwrap();

    sleep(Duration::from_secs(10));
    assert!(!images::has(worker, "large"));
    manager.freeze().unwrap();
    sleep(Duration::from_secs(40));
    manager.thaw().unwrap();
    manager.wait_for_running("app", 1, LONG).unwrap();
}

#[test]
fn a_volume_is_copied_and_moved_without_losing_its_lease() {
    if !is_long_run() {
        return;
    }
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let file = |host: &integration::Host| host.data_dir().join("volumes/data/_data/file");
    manager.run("node update --availability pause h1").unwrap();
    let mount = "--mount source=data,target=/data,volume-label=shoal.copies=1";
    let options = format!("--name app --stop-signal KILL {mount}");
    busybox::create(manager, &options, "exec /bin/busybox sleep 999");
    manager.wait_for_running("app", 1, LONG).unwrap();
    manager.run("node update --availability active h1").unwrap();

    worker.limit_link(SLOW, FAST).unwrap();
    let _busy = worker.fill_queue_to(manager).unwrap();
    let original = noise(&lab.folder().join("file"), 3_000_000);
    fs::copy(&original, file(worker)).unwrap();
    eventually("the move", LONG, || manager.run("volume move data h1").map(|_| true)).unwrap();

    assert_same(&original, &file(manager));
    assert_eq!(manager.tasks("app").unwrap().len(), 2, "only the move has replaced the task");
    assert_never_lost(manager, worker);
}

#[test]
fn a_backup_reaches_s3_and_is_restored() {
    if !is_long_run() {
        return;
    }
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let Some(credentials) = integration::serve_s3(&lab, host).unwrap() else {
        return testkit::skip("`./test packages` installs SeaweedFS");
    };
    let secret = lab.folder().join("credentials");
    fs::write(&secret, credentials).unwrap();
    host.run(&format!("secret create key {}", secret.display())).unwrap();
    let labels = "volume-label=shoal.backup=s3://vault/app,volume-label=shoal.backup-secret=key";
    let options = format!("--name app --mount source=data,target=/data,{labels}");
    busybox::create(host, &options, "exec /bin/busybox sleep 999");
    host.wait_for_running("app", 1, LONG).unwrap();

    // The server is on the loopback device, where only its own port is slowed down.
    let script = "ip link set lo mtu 1500
        tc qdisc add dev lo root handle 1: htb
        tc class add dev lo parent 1: classid 1:1 htb rate 1mbit
        tc qdisc add dev lo parent 1:1 bfifo limit 125000
        tc filter add dev lo parent 1: u32 match ip dport 8333 0xffff flowid 1:1
        tc filter add dev lo parent 1: u32 match ip sport 8333 0xffff flowid 1:1";
    host.inside("sh", &["-ec", script]).unwrap().ok().unwrap();

    let file = |volume: &str| host.data_dir().join("volumes").join(volume).join("_data/file");
    noise(&file("data"), 3_000_000);
    host.run("volume backup data").unwrap();
    host.run("volume restore data --as again").unwrap();
    assert_same(&file("data"), &file("again"));
}

#[test]
fn a_remote_client_sends_a_build_context_and_fetches_a_backup() {
    if !is_long_run() {
        return;
    }
    let lab = booted(2).unwrap();
    let [host, client] = [1, 2].map(|number| lab.host(number));
    let dir = lab.folder().join("client");
    crate::tls::create_certificates(&dir, host.address());
    let config = lab.folder().join("shoal.toml");
    let text = format!(
        "api_addr = '{}:2376'\ntlscacert = '{1}/ca.pem'\ntlscert = '{1}/cert.pem'\n\
         tlskey = '{1}/key.pem'\n",
        host.address(),
        dir.display()
    );
    fs::write(&config, text).unwrap();
    host.stop().unwrap();
    host.set_daemon_options(&["--config", config.to_str().unwrap()]);
    host.start().unwrap();
    host.run(&format!("swarm init --advertise-addr {}", host.address())).unwrap();
    host.run("volume backups --key").unwrap();
    create_configs(&lab, 6);

    client.limit_link(SLOW, SLOW).unwrap();
    let run = |command: &str| {
        let shoal = program("shoal", "SHOAL_BIN", false).unwrap();
        let line = format!(
            "--chdir {} DOCKER_CERT_PATH=. {} -H tcp://{}:2376 {command}",
            dir.display(),
            shoal.display(),
            host.address()
        );
        let mut child = client.command().arg("env").args(line.split(' ')).spawn().unwrap();

        // The client pauses in the middle of its transfer.
        let pid = Pid::from_raw(child.id().try_into().unwrap());
        for (after, signal) in [(5, Signal::SIGSTOP), (35, Signal::SIGCONT)] {
            sleep(Duration::from_secs(after));
            assert_eq!(child.try_wait().unwrap(), None, "{command}");
            kill(pid, signal).unwrap();
        }
        assert!(eventually(command, LONG, || Ok(child.try_wait()?)).unwrap().success());
    };
    run("swarm backup --key-file key backup");
    assert!(fs::metadata(dir.join("backup")).unwrap().len() > 3_000_000);

    fs::write(dir.join("Dockerfile"), "FROM scratch\nCOPY backup /\n").unwrap();
    run("build -q -t large .");
    assert!(images::has(host, "large"));
}
