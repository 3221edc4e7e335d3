//! Causes problems, and runs the commands that `status` prints. Tests of other features do that for
//! the problems that take longer to cause.

use std::fs;
use std::path::Path;

use integration::steps::advice::follow_advice;
use integration::steps::cli::run;
use integration::{IMAGE, LONG, eventually, joined, load_image};

#[test]
fn the_commands_of_status_clear_their_problems() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    run(manager, &format!("service create --name web --update-monitor 1s {IMAGE}"));
    manager.attempt("service update --args no-such-mode web").unwrap().failure().unwrap();
    follow_advice(&lab, manager, "update-paused");

    run(manager, "node update --availability drain h1");
    follow_advice(&lab, manager, "drain-blocked");

    let backup = format!("swarm backup --key-file {0}/key {0}/file", lab.folder().display());
    run(manager, &backup);
    run(manager, "swarm ca --rotate -q");
    assert!(manager.attempt("status").unwrap().out.contains("`shoal swarm backup FILE`"));
    run(manager, &backup);
    assert!(!manager.attempt("status").unwrap().out.contains("swarm backup"));
}

#[test]
fn the_commands_of_status_clear_what_has_expired() {
    let lab = joined(1, 0).unwrap();
    load_image(&lab).unwrap();
    let manager = lab.host(1);
    run(manager, "token create --role view --expires 48h ci");
    // A job that is running keeps its stack from expiring.
    let file = lab.folder().join("stack.yml");
    let job = format!("services: {{job: {{image: {IMAGE}, deploy: {{mode: replicated-job}}}}}}");
    fs::write(&file, job).unwrap();
    run(manager, &format!("stack deploy -d --expires 24h -c {} preview", file.display()));
    let is_running = || Ok(manager.tasks("preview_job")?.iter().any(|it| it.state == "Running"));
    eventually("the job", LONG, is_running).unwrap();

    manager.kill().unwrap();
    manager.set_clock_offset("+2d");
    manager.start().unwrap();
    follow_advice(&lab, manager, "token-expiring");
    follow_advice(&lab, manager, "expiry-overdue");
}

#[test]
fn each_kind_of_problem_with_a_command_has_a_test_that_runs_it() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = fs::read_dir(root.join("tests/cluster")).unwrap();
    let sources = files.filter_map(|entry| fs::read_to_string(entry.unwrap().path()).ok());
    let sources = String::from_iter(sources);
    let calls = Vec::from_iter(sources.lines().filter(|line| line.contains("follow_advice(")));

    let manual = fs::read_to_string(root.join("../../docs/reference/alerts.md")).unwrap();
    let row = manual.lines().find(|line| line.starts_with("| Run the command")).unwrap();
    for kind in row.split('`').skip(1).step_by(2) {
        let argument = format!("\"{kind}\")");
        assert!(calls.iter().any(|call| call.contains(&argument)), "no test clears {kind}");
    }
}

#[test]
fn a_worker_that_was_off_learns_the_managers_from_a_former_one_or_says_what_it_has_tried() {
    let lab = joined(1, 2).unwrap();
    let [former, manager, worker] = [1, 2, 3].map(|number| lab.host(number));
    worker.stop().unwrap();
    run(former, "node promote h2");
    run(manager, "node demote h1");
    assert_eq!(run(manager, "node ls --filter role=manager --format {{.Hostname}}"), "h2");
    eventually("the manager to stop", LONG, || Ok(!former.data_dir().join("swarm/raft").exists()))
        .unwrap();
    assert_eq!(fs::read_dir(former.data_dir().join("snapshots")).map_or(0, Iterator::count), 0);

    former.stop().unwrap();
    worker.start().unwrap();
    eventually("the diagnosis", LONG, || {
        let error = worker.attempt("status")?.err;
        anyhow::ensure!(error.contains(&format!("it has tried {}", former.address())), "{error}");
        Ok(error.contains("`shoal swarm rejoin ADDRESS`"))
    })
    .unwrap();

    former.start().unwrap();
    let state = "info --format {{.Swarm.LocalNodeState}}";
    eventually("the worker's return", LONG, || Ok(worker.run(state)?.trim() == "active")).unwrap();

    run(manager, "swarm init --force-new-cluster");

    // The port has to be free again for the manager, and `leave` must not overtake a demotion.
    eventually("the promotion", LONG, || manager.run("node promote h1").map(|_| true)).unwrap();
    run(manager, "node demote h1");
    run(former, "swarm leave");
}
