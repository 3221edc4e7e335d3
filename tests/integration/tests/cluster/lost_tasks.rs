//! Checks that when a node loses its task database, its tasks fail with the reason and are
//! replaced.

use integration::{IMAGE, LONG, eventually, joined, running};

#[test]
fn tasks_that_a_node_no_longer_knows_fail_and_are_replaced() {
    let lab = running(1, 1, "web", 2).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let before = manager.running_tasks("web").unwrap();
    let lost = before.iter().find(|task| task.node == "h2").unwrap();
    let kept = before.iter().find(|task| task.node == "h1").unwrap();
    worker.stop().unwrap();
    std::fs::remove_file(worker.data_dir().join("swarm/tasks.db")).unwrap();
    worker.start().unwrap();

    let error = eventually("the lost task to fail", LONG, || {
        let tasks = manager.tasks("web")?;
        let task = tasks.into_iter().find(|task| task.id == lost.id);
        Ok(task.filter(|task| task.state == "Failed").map(|task| task.error))
    })
    .unwrap();
    assert!(error.contains("no longer has this task"), "{error}");
    let after = manager.wait_for_running("web", 2, LONG).unwrap();
    assert!(after.iter().any(|task| task.id == kept.id), "the other one went on");
    assert!(after.iter().all(|task| task.id != lost.id));
    eventually("one container on each node", LONG, || {
        let count = |host: &integration::Host| -> anyhow::Result<u64> {
            let args = ["info", "--format", "{{.ContainersRunning}}"];
            Ok(host.shoal(&args)?.ok()?.trim().parse()?)
        };
        Ok(count(manager)? + count(worker)? == 2)
    })
    .unwrap();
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
    await_state("lost", "Failed");
    job("later", once, 1);
    await_state("later", "Complete");
    for (name, state) in [
        ("ended", "Complete"),
        ("global", "Complete"),
        ("lost", "Failed"),
        ("unreported", "Failed"),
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
    let lab = running(1, 1, "web", 2).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let containers = || worker.shoal(&["ps", "--all", "--quiet"])?.ok();
    assert_eq!(containers().unwrap().lines().count(), 1);

    worker.stop().unwrap();
    std::fs::remove_file(worker.data_dir().join("swarm/tasks.db")).unwrap();
    manager.shoal(&["service", "rm", "web"]).unwrap().ok().unwrap();
    worker.start().unwrap();

    eventually("the container to be removed", LONG, || Ok(containers()?.is_empty())).unwrap();
}
