//! Checks that only an order stops a container, when a node or the managers have lost its record.

use std::fs;
use std::path::{Path, PathBuf};

use integration::steps::cli::run;
use integration::{Host, IMAGE, LONG, Lab, SHORT, containers, eventually, joined};

/// Creates a service on h2 whose process takes a second to handle SIGTERM. Returns the file in
/// which it notes that it has started, and that it has stopped in order.
fn create_noting(lab: &Lab, name: &str, options: &str) -> PathBuf {
    let notes = lab.folder().join(name);
    fs::create_dir(&notes).unwrap();
    let options = format!(
        "service create -q --update-monitor 1ms --name {name} {options} \
         --constraint node.hostname==h2 \
         --entrypoint /bin/busybox --mount type=bind,src=/bin/busybox,dst=/bin/busybox,ro \
         --mount type=bind,src={},dst=/notes {IMAGE} sh -c",
        notes.display()
    );
    let script = "trap '/bin/busybox sleep 1; echo stopped >>/notes/log; exit' TERM; \
                  echo started >>/notes/log; while :; do /bin/busybox sleep 0.1; done";
    let words = Vec::from_iter(options.split_whitespace().chain([script]));
    lab.host(1).shoal(&words).unwrap().ok().unwrap();

    let log = notes.join("log");
    wait_for_notes(&log, "started\n");
    log
}

fn wait_for_notes(log: &Path, expected: &str) {
    eventually("the notes", SHORT, || {
        let notes = fs::read_to_string(log)?;
        anyhow::ensure!(notes == expected, "{}: {notes}", log.display());
        Ok(true)
    })
    .unwrap();
}

fn stop_and_lose_tasks(host: &Host) {
    host.stop().unwrap();
    fs::write(host.data_dir().join("swarm/tasks.db"), [0xa5; 9_000]).unwrap();
}

fn wait_for_unknown(manager: &Host, expected: &[&str]) {
    eventually("the unknown tasks", SHORT, || {
        let listed = run(manager, "swarm unknown");
        let mut names =
            Vec::from_iter(listed.lines().skip(1).filter_map(|it| it.split(' ').next()));
        names.sort_unstable();
        anyhow::ensure!(names == expected, "{listed}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn a_node_that_has_lost_its_records_claims_its_containers_and_obeys_missed_orders() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    run(
        manager,
        &format!(
            "service create -q --update-monitor 1ms --name web -p 8080:80 --mode global {IMAGE}"
        ),
    );
    let kept = create_noting(&lab, "kept", "--restart-condition none --isolation-stop 15s");
    let before = containers(worker).unwrap();
    let removed = create_noting(&lab, "removed", "");

    stop_and_lose_tasks(worker);
    run(manager, "service rm removed");
    worker.start().unwrap();

    wait_for_notes(&removed, "started\nstopped\n");
    eventually("the other containers", SHORT, || Ok(containers(worker)? == before)).unwrap();
    assert_eq!(manager.tasks("web").unwrap().len(), 2);
    assert!(manager.tasks("kept").unwrap().iter().all(integration::Task::is_running));
    eventually("the port", SHORT, || manager.whoami(worker.port_v4(8080)).map(|_| true)).unwrap();

    // The removal of the node is an order too, although it can't be sent as an assignment.
    stop_and_lose_tasks(worker);
    run(manager, "node rm --force h2");
    worker.start().unwrap();
    wait_for_notes(&kept, "started\nstopped\n");
    eventually("no process", SHORT, || Ok(containers(worker)?.is_empty())).unwrap();
}

#[test]
fn a_forced_cluster_keeps_the_tasks_that_it_does_not_know() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let on_worker = format!("--constraint node.role==worker {IMAGE}");
    run(manager, &format!("service create -q --update-monitor 1ms --name web {on_worker}"));
    let changed = create_noting(&lab, "changed", "");
    manager.stop().unwrap();
    manager.save_raft_files().unwrap();
    manager.start().unwrap();

    run(manager, "service scale web=2");
    run(manager, "service update -q --env-add AFTER=image changed");
    let adopted = create_noting(&lab, "adopted", "");
    let unwanted = create_noting(&lab, "unwanted", "--mount type=volume,dst=/anonymous");
    let before = containers(worker).unwrap();
    let volumes = run(worker, "volume ls -q");
    manager.stop().unwrap();
    manager.revert_raft_files().unwrap();
    manager.start().unwrap();
    run(manager, "swarm init --force-new-cluster");

    wait_for_unknown(manager, &["adopted", "changed", "unwanted"]);
    manager.wait_for_running("web", 2, SHORT).unwrap();
    assert!(containers(worker).unwrap().is_superset(&before));
    assert_eq!(run(worker, "volume ls -q"), volumes);
    run(manager, "service adopt adopted");
    run(manager, "service rm changed");
    wait_for_unknown(manager, &["unwanted"]);
    let notes = fs::read_to_string(changed).unwrap();
    assert!(notes.matches("stopped").count() >= 2, "{notes}");

    // Now neither side has a record of it.
    stop_and_lose_tasks(worker);
    worker.start().unwrap();
    manager.kill().unwrap();
    manager.start().unwrap();
    eventually("a leader", SHORT, || manager.run("swarm unknown").map(|_| true)).unwrap();
    wait_for_unknown(manager, &["unwanted"]);
    wait_for_notes(&unwanted, "started\n");
    assert!(manager.attempt("service adopt unwanted").unwrap().failure().is_ok());
    run(manager, "swarm unknown --remove unwanted");
    wait_for_notes(&unwanted, "started\nstopped\n");
    wait_for_notes(&adopted, "started\n");
}

#[test]
fn a_job_that_a_node_no_longer_knows_does_not_run_again() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let runs = lab.folder().join("runs");
    std::fs::create_dir(&runs).unwrap();
    let job = |name: &str, kind: &str, pause: u32| {
        let options = format!(
            "service create -d --name {name} {kind} \
             --constraint node.hostname==h2 --entrypoint /bin/busybox --stop-grace-period 1ms \
             --mount type=bind,src=/bin/busybox,dst=/bin/busybox \
             --mount type=bind,src={},dst=/runs {IMAGE} sh -c",
            runs.display()
        );
        let script = format!("echo output; echo run >>/runs/{name}; /bin/busybox sleep {pause}");
        let words = Vec::from_iter(options.split_whitespace().chain([script.as_str()]));
        manager.shoal(&words).unwrap().ok().unwrap();
    };
    let await_state = |name: &str, state: &str| {
        let has_it = || Ok(manager.tasks(name)?.iter().any(|task| task.state == state));
        eventually(state, LONG, has_it).unwrap();
    };
    let await_run = |name: &str| {
        let has_run = || Ok(std::fs::metadata(runs.join(name)).is_ok_and(|file| file.len() > 0));
        eventually("the first run", LONG, has_run).unwrap();
    };
    let route_to_manager = |verb: &str| {
        let args = ["route", verb, "blackhole", manager.address()];
        worker.inside("ip", &args).unwrap().ok().unwrap();
    };

    let once = "--mode replicated-job --restart-condition none";
    job("ended", once, 0);
    job("global", "--mode global-job --restart-condition on-failure --restart-delay 1ms", 0);
    job("lost", once, 1_000);
    await_state("ended", "Complete");
    await_state("global", "Complete");
    await_state("lost", "Running");
    await_run("lost");

    // The worker still receives this job, but the manager never learns that it has started.
    route_to_manager("add");
    job("unreported", once, 1_000);
    await_run("unreported");
    worker.kill().unwrap();
    std::fs::remove_file(worker.data_dir().join("swarm/tasks.db")).unwrap();
    // On the old connection, the kernel would still deliver the killed daemon's reports.
    manager.kill().unwrap();
    manager.start().unwrap();
    route_to_manager("del");
    worker.start().unwrap();

    // The node gets this job after the others, which would have started by the time it ends.
    await_state("unreported", "Running");
    job("later", once, 1);
    await_state("later", "Complete");
    for (name, state) in [
        ("ended", "Complete"),
        ("global", "Complete"),
        ("lost", "Running"),
        ("unreported", "Running"),
    ] {
        assert_eq!(std::fs::read_to_string(runs.join(name)).unwrap(), "run\n", "{name}");
        let states = Vec::from_iter(manager.tasks(name).unwrap().into_iter().map(|it| it.state));
        assert_eq!(states, [state], "{name}");
        let logs = manager.shoal(&["service", "logs", "--raw", name]).unwrap().ok().unwrap();
        assert_eq!(logs.trim(), "output", "{name}");
    }
}

#[test]
fn a_container_whose_task_is_gone_everywhere_is_removed() {
    let lab = integration::running(1, 1, "web", 2).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let containers = || worker.shoal(&["ps", "--all", "--quiet"])?.ok();
    assert_eq!(containers().unwrap().lines().count(), 1);

    worker.stop().unwrap();
    std::fs::remove_file(worker.data_dir().join("swarm/tasks.db")).unwrap();
    manager.shoal(&["service", "rm", "web"]).unwrap().ok().unwrap();
    worker.start().unwrap();

    eventually("the container to be removed", LONG, || Ok(containers()?.is_empty())).unwrap();
}
