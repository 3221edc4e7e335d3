//! Causes problems, and runs the commands that `status` prints. Tests of other features do that for
//! the problems that take longer to cause.

use std::fs;

use integration::steps::advice::follow_advice;
use integration::steps::cli::run;
use integration::{IMAGE, LONG, eventually, joined};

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
