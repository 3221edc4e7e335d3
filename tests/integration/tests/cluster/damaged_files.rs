//! Damage to a node's own files neither keeps it out of the cluster nor costs the Raft log.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use integration::steps::cli::run;
use integration::{Host, LONG, Lab, SHORT, containers, eventually, load_image, running};

/// Lists a node's files, including one that it only has if it uses DNS names.
fn files_below(host: &Host, swarm: &Path) -> Vec<PathBuf> {
    let listed = host.inside("find", &[swarm.to_str().unwrap(), "-type", "f"]).unwrap();
    let mut files = Vec::from_iter(listed.lines().unwrap().into_iter().map(PathBuf::from));
    files.push(swarm.join("names.json"));
    assert!(files.len() >= 6, "{files:?}");
    files
}

fn kept_percents() -> &'static [usize] {
    if testkit::is_long_run() { &[50, 0] } else { &[50] }
}

fn truncate(file: &Path, kept_percent: usize) {
    let whole = fs::read(file).unwrap_or_default();
    fs::write(file, &whole[..whole.len() * kept_percent / 100]).unwrap();
}

#[test]
fn damaged_databases_are_set_aside_and_a_log_needs_force() {
    let lab = running(1, 0, "web", 1).unwrap();
    let host = lab.host(1);
    let data = host.data_dir();
    let before = containers(host).unwrap();
    let restart_with_damaged = |names: &[&str]| {
        host.stop().unwrap();
        names.iter().for_each(|name| fs::write(data.join(name), [0xa5; 9_000]).unwrap());
        host.start().unwrap();
        let is_aside = |name: &&str| data.join(format!("{name}.damaged")).exists();
        eventually("the files to be set aside", LONG, || Ok(names.iter().all(is_aside))).unwrap();
    };
    restart_with_damaged(&["images.redb", "networks.db"]);
    assert_eq!(containers(host).unwrap(), before);
    assert!(fs::read_dir(data.join("layers")).unwrap().count() > 1, "its layers are gone");
    load_image(&lab).unwrap();

    let instance = fs::read(data.join("instance")).unwrap();
    fs::write(data.join("instance"), "").unwrap();
    restart_with_damaged(&["swarm/tasks.db"]);
    assert_eq!(fs::read(data.join("instance")).unwrap(), instance);
    eventually("the task", LONG, || {
        Ok(host.running_tasks("web")?.len() == 1 && containers(host)? == before)
    })
    .unwrap();

    host.stop().unwrap();
    let key = data.join("swarm/certificates/data.key");
    fs::rename(&key, host.folder().join("key")).unwrap();
    host.start().unwrap();
    eventually("the start to fail", LONG, || Ok(host.run("info")?.contains("data.key is missing")))
        .unwrap();
    assert!(!key.exists(), "a new key would hide what is wrong");
    fs::rename(host.folder().join("key"), &key).unwrap();

    host.stop().unwrap();
    let settings = data.join("swarm/node.json");
    fs::write(&settings, "{}").unwrap();
    host.start().unwrap();
    let rejected = |words: &[&str]| host.shoal(words).unwrap().failure().unwrap();
    let refusal = rejected(&["node", "ls"]);
    assert!(refusal.contains("node.json is damaged") && refusal.contains("empty that file"));
    assert!(rejected(&["swarm", "leave"]).contains("--force"));

    host.stop().unwrap();
    fs::remove_file(&settings).unwrap();
    host.start().unwrap();
    run(host, &format!("swarm init --advertise-addr {}", host.address()));
    let mut entries = fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().path());
    let old = entries.find(|path| path.to_string_lossy().contains("swarm.orphaned-")).unwrap();
    assert!(fs::read_dir(old.join("raft")).unwrap().count() > 0);
    assert!(containers(host).unwrap().is_empty(), "the former cluster's task is still there");
}

#[test]
fn the_log_and_its_key_are_enough_to_start_a_manager() {
    let lab = running(1, 1, "web", 2).unwrap();
    let host = lab.host(1);
    let dir = host.data_dir().join("swarm");
    let nodes = || host.run("node ls --format {{.ID}}:{{.Status}}");
    let before = nodes().unwrap();
    let restart_after = |damage: &dyn Fn()| {
        host.stop().unwrap();
        damage();
        host.start().unwrap();
    };
    let wait_for_cluster = |what: &str| {
        let label = || host.run(&format!("node update --label-add after={what} h2"));
        eventually(what, LONG, || Ok(label().is_ok() && nodes()? == before)).unwrap();
    };

    let mut files = files_below(host, &dir);
    files.retain(|file| !file.starts_with(dir.join("raft")) && !file.ends_with("data.key"));
    for file in &files {
        let name = file.file_name().unwrap().to_str().unwrap();
        for percent in kept_percents() {
            restart_after(&|| truncate(file, *percent));
            wait_for_cluster(name);
        }
        if testkit::is_long_run() && name != "node.json" {
            restart_after(&|| drop(fs::remove_file(file)));
            wait_for_cluster(name);
        }
    }
    restart_after(&|| {
        fs::write(dir.join("node.json"), [0; 200]).unwrap();
        fs::remove_file(dir.join("certificates/node.key")).unwrap();
    });
    wait_for_cluster("node.json");

    restart_after(&|| fs::remove_file(dir.join("node.json")).unwrap());
    let refusal = host.attempt("status").unwrap().failure().unwrap();
    assert!(refusal.contains("`shoal swarm init --force-new-cluster`"), "{refusal}");
    host.run("swarm init --force-new-cluster").unwrap();
    wait_for_cluster("force");
    host.run("service scale web=4").unwrap();
}

#[test]
fn a_worker_that_joins_again_without_its_settings_leaves_no_task_behind() {
    let lab = running(1, 1, "web", 2).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let former = containers(worker).unwrap();
    assert_eq!(former.len(), 1);

    worker.kill().unwrap();
    fs::remove_file(worker.data_dir().join("swarm/node.json")).unwrap();
    worker.start().unwrap();
    assert!(worker.attempt("doctor").unwrap().out.contains("run `shoal swarm join` again"));
    worker.join(manager, "worker").unwrap();
    assert!(containers(worker).unwrap().iter().all(|it| !former.contains(it)));
}

#[test]
fn a_worker_that_joins_again_without_any_of_its_state_stops_the_tasks_that_were_replaced() {
    let lab = running(1, 1, "web", 2).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    manager.run("swarm update --dispatcher-heartbeat 1s").unwrap();
    let former = containers(worker).unwrap();
    assert_eq!(former.len(), 1);

    worker.kill().unwrap();
    fs::rename(worker.data_dir().join("swarm"), worker.folder().join("lost")).unwrap();
    worker.start().unwrap();
    worker.join(manager, "worker").unwrap();
    let is_gone = || Ok(containers(worker)?.iter().all(|it| !former.contains(it)));
    eventually("the former task to stop", LONG, is_gone).unwrap();
}

#[test]
fn the_first_manager_rejoins_without_its_log() {
    let lab = running(3, 0, "web", 3).unwrap();
    let host = lab.host(1);

    host.stop().unwrap();
    fs::rename(host.data_dir().join("swarm/raft"), host.folder().join("damaged")).unwrap();
    host.start().unwrap();

    eventually("a write", LONG, || host.run("service scale -d web=1").map(|_| true)).unwrap();
}

#[test]
fn a_log_that_hangs_and_a_store_that_stops_are_reported() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let path = lab.folder().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    // The daemon blocks if nothing reads its messages.
    std::thread::spawn(move || while systemd.recv(&mut [0; 64]).is_ok() {});
    let socket = format!("NOTIFY_SOCKET={}", path.display());
    host.set_wrapper_command(&["env", &socket, "WATCHDOG_USEC=600000"]);
    if !host.start_with_faults().unwrap() {
        testkit::skip("only debug builds have fault injection");
        return;
    }
    run(host, &format!("swarm init --advertise-addr {}", host.address()));
    let write = |label: &str| format!("node update --label-add {label}=1 {}", host.name());

    host.inject("hang raft-log").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| host.attempt(&write("hang")).unwrap());
        let is_report = |line: &str| line.contains("not feeding") && line.contains("raft-log");
        eventually("the watchdog", SHORT, || Ok(host.log().lines().any(is_report))).unwrap();
        host.inject("").unwrap();
    });

    host.inject("panic apply").unwrap();
    for command in [write("panic").as_str(), "service ls", "status"] {
        eventually(&format!("{command} to give the reason"), SHORT, || {
            let error = host.attempt(command)?.failure()?;
            let parts = ["this manager's store stopped", "cannot be applied", "another manager"];
            anyhow::ensure!(parts.iter().all(|part| error.contains(part)), "{error}");
            Ok(true)
        })
        .unwrap();
    }
}

#[test]
fn a_worker_survives_damage_to_any_of_its_files_or_names_the_repair() {
    let lab = integration::joined(1, 1).unwrap();
    let worker = lab.host(2);
    let swarm = worker.data_dir().join("swarm");
    let files = files_below(worker, &swarm);

    for percent in kept_percents() {
        for path in &files {
            let file = path.to_str().unwrap();
            worker.stop().unwrap();
            truncate(path, *percent);
            worker.start().unwrap();

            let state = || worker.run("info --format {{.Swarm.LocalNodeState}}");
            integration::eventually(file, integration::LONG, || Ok(state()?.trim() != "pending"))
                .unwrap();
            if state().unwrap().trim() == "active" {
                continue;
            }
            for command in ["status", "doctor"] {
                let output = worker.attempt(command).unwrap();
                let text = format!("{}{}", output.out, output.err);
                assert!(text.contains("`shoal swarm leave --force`"), "{file}: {output:?}");
            }
            worker.run("swarm leave --force").unwrap();
            worker.join(lab.host(1), "worker").unwrap();
        }
    }
}
