//! Injects panics and hangs into real daemons, netd and webd.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::net::UnixDatagram;

use anyhow::ensure;
use integration::steps::web::{status, wait_for_status};
use integration::{Host, IMAGE, LONG, Lab, SHORT, containers, eventually, load_image};
use testkit::is_long_run;

const NETD_FAULTS: &str = "netd.faults";
const WEBD_FAULTS: &str = "webd/run/webd.faults";

/// A cluster of managers that accept faults. Returns `None` for a build without injection.
fn cluster(managers: usize) -> Option<Lab> {
    let lab = Lab::new(managers).unwrap();
    for host in lab.hosts() {
        fs::create_dir_all(host.run_dir().join("webd/run")).unwrap();
        for file in [NETD_FAULTS, WEBD_FAULTS] {
            fs::write(host.run_dir().join(file), "").unwrap();
        }
        if !host.start_with_faults().unwrap() {
            testkit::skip("only debug builds have fault injection");
            return None;
        }
    }

    let first = lab.host(1);
    first.run(&format!("swarm init --advertise-addr {}", first.address())).unwrap();
    lab.hosts()[1..].iter().for_each(|host| host.join(first, "manager").unwrap());
    load_image(&lab).unwrap();
    Some(lab)
}

fn wait_for_log(host: &Host, text: &str) {
    eventually(text, SHORT, || Ok(host.log().contains(text))).unwrap();
}

/// Waits until `status` lists exactly these objects as set aside.
fn wait_for_set_aside(host: &Host, expected: &[&str]) {
    eventually(&format!("{expected:?} to be set aside"), LONG, || {
        let status = host.attempt("status --format {{.Kind}}:{{.Object}}")?;
        let found: Vec<_> =
            status.out.lines().filter_map(|it| it.strip_prefix("set-aside:")).collect();
        ensure!(found == expected && (status.code == 0 || !status.out.is_empty()), "{status:?}");
        Ok(true)
    })
    .unwrap();
}

fn assert_fails_in_step(host: &Host, command: &str, step: &str) {
    let error = host.attempt(command).unwrap().failure().unwrap();
    assert!(error.contains(&format!("set aside because its {step} step")), "{command}: {error}");
}

fn assert_no_loop_failed(lab: &Lab) {
    for host in lab.hosts() {
        assert!(!host.log().contains("exiting because"), "{}", host.log_tail(20));
    }
}

/// Covers a few loops, or every one that a manager runs if `SHOAL_LONG_TESTS` is set.
#[test]
fn the_daemon_exits_when_an_essential_loop_fails_and_containers_survive() {
    let Some(lab) = cluster(1) else { return };
    let host = lab.host(1);
    host.run(&format!("service create --name web {IMAGE}")).unwrap();
    let before = containers(host).unwrap();

    let log = host.log();
    let mut names = BTreeSet::from(["deciders", "raft-core", "raft-log"]);
    if is_long_run() {
        let started = log.lines().filter_map(|line| line.split_once("starting essential loop "));
        let finite = ["resume", "raft-catch-up", "connection-scans", "connection-resets"];
        names.extend(started.map(|(_, name)| name).filter(|name| !finite.contains(name)));
        names.insert("raft-state");
        assert!(names.len() > 40, "{names:?}");
    }

    let panics = names.into_iter().map(|name| ("panic", name, "panicked at"));
    for (action, name, reason) in panics.chain([("return", "network-repair", "it returned")]) {
        host.inject(&format!("{action} {name}")).unwrap();
        let status = eventually(&format!("an exit after {action} {name}"), SHORT, || {
            // Raft's threads only run when there is something to write.
            if ["raft-log", "raft-state"].contains(&name) && host.exit_status()?.is_none() {
                host.attempt(&format!("node update --label-add loop={name} {}", host.name()))?;
            }
            host.exit_status()
        });
        assert_eq!(status.unwrap(), "exit status: 70");
        wait_for_log(host, &format!("exiting because loop {name} failed: {reason}"));

        host.start().unwrap();
        host.wait_for_running("web", 1, LONG).unwrap();
    }

    host.run("service scale web=2").unwrap();
    assert!(before.len() == 1 && containers(host).unwrap().is_superset(&before));
}

#[test]
fn a_panic_in_a_request_a_task_or_an_entry_leaves_the_daemon_running() {
    let Some(lab) = cluster(1) else { return };
    let host = lab.host(1);
    host.run(&format!("service create --name web {IMAGE}")).unwrap();
    host.run(&format!("run -d --name alone {IMAGE}")).unwrap();
    let before = containers(host).unwrap();

    host.inject("panic /volumes\npanic dry-run").unwrap();
    for command in ["volume ls", "service rm web"] {
        let error = host.attempt(command).unwrap().failure().unwrap();
        assert!(error.contains("internal error at"), "{error}");
    }

    let loops = ["task", "container", "shim-connection"];
    host.inject(&loops.map(|name| format!("panic {name}")).join("\n")).unwrap();
    loops.iter().for_each(|name| wait_for_log(host, &format!("restarting loop {name} of")));

    host.inject("").unwrap();
    assert_eq!(containers(host).unwrap(), before);
    host.run("rm -f alone").unwrap();
    host.run("service scale web=0").unwrap();
    eventually("the task to stop", LONG, || Ok(containers(host)?.is_empty())).unwrap();

    // The entry is in the log, so the next daemon applies it.
    host.inject("panic apply").unwrap();
    host.attempt("service scale -d web=1").unwrap().failure().unwrap();
    wait_for_log(host, "cannot be applied: internal error");
    host.run("ps").unwrap();
    host.stop().unwrap();
    host.start().unwrap();
    eventually("a write", LONG, || host.run("service scale web=2").map(|_| true)).unwrap();
    assert_no_loop_failed(&lab);
}

#[test]
fn status_shows_a_failing_loop_of_a_node_until_its_object_is_removed() {
    let Some(lab) = cluster(1) else { return };
    let host = lab.host(1);
    host.run(&format!("run -d --name alone {IMAGE}")).unwrap();

    host.inject("panic container").unwrap();
    wait_for_log(host, "restarting loop container of");
    host.inject("").unwrap();
    wait_for_set_aside(host, &["h1"]);
    let shown = host.attempt("status").unwrap().out;
    assert!(shown.contains("alone was restarted: internal error"), "{shown}");

    host.run("rm -f alone").unwrap();
    wait_for_set_aside(host, &[]);
}

/// Covers a few steps, or all that concern a new service if `SHOAL_LONG_TESTS` is set.
#[test]
fn a_service_that_causes_a_panic_is_set_aside_until_it_is_updated_or_removed() {
    let Some(lab) = cluster(1) else { return };
    let host = lab.host(1);
    let mut steps = vec!["orchestrator", "scheduler", "assignment"];
    if is_long_run() {
        steps.extend([
            "allocator",
            "network-map",
            "routes",
            "dispatch",
            "problems",
            "reachability",
        ]);
    }

    for step in steps {
        let options =
            if is_long_run() { format!("--http {step}.test {IMAGE}") } else { IMAGE.into() };
        host.inject(&format!("panic {step} {step}")).unwrap();
        host.run(&format!("service create -d --name {step} {options}")).unwrap();
        wait_for_set_aside(host, &[step]);
        host.run(&format!("service create -d --name beside-{step} {IMAGE}")).unwrap();
        host.wait_for_running(&format!("beside-{step}"), 1, LONG).unwrap();

        host.inject("").unwrap();
        host.run(&format!("service update -d --label-add fixed=1 {step}")).unwrap();
        host.wait_for_running(step, 1, LONG).unwrap();
        wait_for_set_aside(host, &[]);
    }

    let running = containers(host).unwrap().len();
    host.inject("panic orchestrator scheduler\npanic alert-delivery").unwrap();
    host.run("service scale -d scheduler=2").unwrap();
    host.run("alert add ops --url http://127.0.0.1:9/").unwrap();
    wait_for_set_aside(host, &["ops", "scheduler"]);
    assert!(host.attempt("status").unwrap().out.contains("update or remove the service"));

    host.run("service rm scheduler").unwrap();
    host.run("alert rm ops").unwrap();
    wait_for_set_aside(host, &[]);
    eventually("its task to stop", LONG, || Ok(containers(host)?.len() == running - 1)).unwrap();
    assert_no_loop_failed(&lab);
}

#[test]
fn the_tasks_of_a_removed_service_are_stopped_or_stay_reported() {
    let Some(lab) = cluster(1) else { return };
    let host = lab.host(1);
    for name in ["a", "b"] {
        host.run(&format!("service create -d --name {name} {IMAGE}")).unwrap();
        host.wait_for_running(name, 1, LONG).unwrap();
    }
    let id = host.run("service inspect --format {{.ID}} a").unwrap();
    let id = id.trim();
    host.inject(&format!("panic assignment b\npanic assignment {id}")).unwrap();

    assert_fails_in_step(host, "service scale b=0", "assignment");
    host.run("service rm b").unwrap();
    eventually("its task to stop", LONG, || Ok(containers(host)?.len() == 1)).unwrap();

    // A removed service goes by its ID, so this fault begins with the removal.
    host.run("service rm a").unwrap();
    wait_for_set_aside(host, &[id]);
    assert_eq!(containers(host).unwrap().len(), 1);
}

#[test]
fn commands_name_the_step_that_holds_them_up() {
    let Some(lab) = cluster(2) else { return };
    let host = lab.host(1);
    let [from, to] = [host.name(), lab.host(2).name()];
    let mount = "--mount type=volume,source=data,target=/data";
    host.run(&format!("node update --availability pause {to}")).unwrap();
    host.run(&format!("service create --name db {mount} {IMAGE}")).unwrap();
    host.run(&format!("node update --availability active {to}")).unwrap();

    host.inject("panic scheduler new\npanic orchestrator db\npanic volumes data").unwrap();
    assert_fails_in_step(host, &format!("service create --name new {IMAGE}"), "scheduler");
    assert_fails_in_step(host, "service update --force db", "orchestrator");
    assert_fails_in_step(host, &format!("volume move data {to}"), "volumes");

    host.run(&format!("node update --availability drain {from}")).unwrap();
    for object in ["service db".to_owned(), format!("node {from}")] {
        let text = host.run(&format!("explain {object}")).unwrap();
        assert!(text.contains("service db is set aside"), "{text}");
        assert!(text.contains("volume data is set aside"), "{text}");
    }
}

#[test]
fn the_next_leader_sets_the_same_service_aside_and_keeps_its_tasks() {
    let Some(lab) = cluster(2) else { return };
    let [first, second] = lab.hosts() else { unreachable!() };
    second.run(&format!("service create --name bad --mode global {IMAGE}")).unwrap();
    let before = containers(second).unwrap();
    for host in lab.hosts() {
        host.inject("panic orchestrator bad\npanic assignment bad").unwrap();
    }

    second.run(&format!("node demote {}", first.name())).unwrap();
    wait_for_log(first, "this node is now a worker");
    wait_for_set_aside(second, &["bad"]);
    second.run(&format!("service create --name good --mode global {IMAGE}")).unwrap();
    assert!(before.len() == 1 && containers(second).unwrap().is_superset(&before));

    // Demoting, leaving and stopping all end loops, and none of that is a failure.
    first.run("swarm leave").unwrap();
    second.stop().unwrap();
    first.run("version").unwrap();
    assert_no_loop_failed(&lab);
}

#[test]
fn the_requests_of_a_service_that_is_set_aside_reach_no_other_route() {
    let Some(mut lab) = cluster(1) else { return };
    lab.add_client().unwrap();
    let host = lab.host(1);
    fs::write(lab.folder().join("ca.pem"), host.run("web ca").unwrap()).unwrap();
    host.run(&format!("service create --name shop --http shop.test,blog.test {IMAGE}")).unwrap();
    wait_for_status(&lab, host, "https://shop.test/", "200");

    host.inject("panic routes admin").unwrap();
    host.run(&format!("service create -d --name admin --http shop.test/admin {IMAGE}")).unwrap();
    wait_for_set_aside(host, &["admin"]);
    eventually("the block", SHORT, || Ok(status(&lab, host, "https://shop.test/")? != "200"))
        .unwrap();
    wait_for_status(&lab, host, "https://blog.test/", "200");

    host.run("service rm admin").unwrap();
    wait_for_status(&lab, host, "https://shop.test/", "200");
}

#[test]
fn the_daemon_replaces_a_netd_or_webd_whose_loop_has_failed() {
    let Some(mut lab) = cluster(1) else { return };
    lab.add_client().unwrap();
    let host = lab.host(1);
    fs::write(lab.folder().join("ca.pem"), host.run("web ca").unwrap()).unwrap();
    host.run("network create -d overlay back").unwrap();
    host.run(&format!("service create --name shop --network back --http shop.test {IMAGE}"))
        .unwrap();
    wait_for_status(&lab, host, "https://shop.test/", "200");

    // A log gets its suffix when the next process starts.
    for (file, name, log, message) in [
        (NETD_FAULTS, "dns", "netd.log", "restarting loop"),
        (NETD_FAULTS, "netd", "netd.log.1", "exiting because loop"),
        (WEBD_FAULTS, "web-listener", "webd/webd.log.1", "exiting because loop"),
    ] {
        fs::write(host.run_dir().join(file), format!("panic {name}")).unwrap();
        let message = format!("{message} {name}");
        eventually(&message, SHORT, || {
            Ok(fs::read_to_string(host.run_dir().join(log))?.contains(&message))
        })
        .unwrap();
    }

    host.run("service scale shop=2").unwrap();
    wait_for_status(&lab, host, "https://shop.test/", "200");
    assert_no_loop_failed(&lab);
}

#[test]
fn the_watchdog_is_fed_without_a_quorum_or_an_unlock_key_but_not_during_a_hang() {
    let Some(lab) = cluster(2) else { return };
    let host = lab.host(1);
    let path = lab.folder().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let take_feeds = || {
        let mut buffer = [0; 64];
        let next = || systemd.recv(&mut buffer).ok().map(|size| &buffer[..size] == b"WATCHDOG=1");
        std::iter::from_fn(next).filter(|is_feed| *is_feed).count()
    };
    // This is more than it takes the daemon to notice a stall.
    let expect_feeds = |when: &str| {
        take_feeds();
        let mut feeds = 0;
        eventually(&format!("feeds {when}"), SHORT, || {
            feeds += take_feeds();
            Ok(feeds >= 5)
        })
        .unwrap();
    };

    host.run("swarm update --autolock=true").unwrap();
    let key = lab.folder().join("key");
    fs::write(&key, host.run("swarm unlock-key -q").unwrap()).unwrap();
    lab.host(2).kill().unwrap();
    host.stop().unwrap();
    eventually("the idle netd to exit", SHORT, || Ok(host.netd().is_err())).unwrap();
    let socket = format!("NOTIFY_SOCKET={}", path.display());
    host.set_wrapper_command(&["env", &socket, "WATCHDOG_USEC=600000"]);
    host.spawn().unwrap();
    // The daemon blocks if nothing reads its messages.
    eventually("the lock", SHORT, || {
        Ok(take_feeds() > 0 && host.log().contains("manager is locked"))
    })
    .unwrap();
    expect_feeds("while locked");

    let inherited = fs::read(format!("/proc/{}/environ", host.netd().unwrap())).unwrap();
    assert!(!String::from_utf8_lossy(&inherited).contains("WATCHDOG_USEC"));

    let shoal = format!("/proc/{}/exe -H unix://{}", host.pid().unwrap(), host.socket().display());
    let unlock = format!("{shoal} swarm unlock < {}", key.display());
    host.inside("sh", &["-c", &unlock]).unwrap().ok().unwrap();
    expect_feeds("without a quorum");

    let feeds_during_refusals = |count: usize| {
        let refusals = || {
            let is_refusal = |it: &&str| it.contains("not feeding") && it.contains("dispatcher");
            host.log().lines().filter(is_refusal).count()
        };
        let wanted = refusals() + count;
        let mut feeds = 0;
        eventually("the hang to be noticed", SHORT, || {
            let is_done = refusals() >= wanted;
            feeds += take_feeds();
            Ok(is_done)
        })
        .unwrap();
        feeds
    };
    host.inject("hang dispatcher").unwrap();
    feeds_during_refusals(1);
    // A slow disk on the test machine may excuse one check.
    eventually("a whole timeout without feeds", SHORT, || Ok(feeds_during_refusals(4) == 0))
        .unwrap();

    host.inject("").unwrap();
    expect_feeds("after the hang");
}
