//! Checks that commands which wait return at the right moment, and that commands which follow keep
//! following.

use std::time::{Duration, Instant};

use integration::{IMAGE, LONG, joined, wait_until};

#[test]
fn a_wait_returns_when_its_condition_is_met() {
    let lab = joined(1, 1).unwrap();
    let first = lab.host(1);
    let shoal = |args: &[&str]| first.shoal(args).unwrap().ok().unwrap();
    let here = "node.hostname==h2";
    shoal(&["service", "create", "-q", "--name", "web", "--constraint", here, IMAGE]);
    shoal(&["service", "update", "-q", "--replicas", "3", "--constraint-rm", here, "web"]);
    assert_eq!(first.running_tasks("web").unwrap().len(), 3);
    // A service that is never restarted counts as done once its task has exited.
    let once = ["service", "create", "--name", "once", "--restart-condition", "none", IMAGE];
    shoal(&[&once[..], &["image", "/archive"]].concat());
    let fails = ["service", "create", "--name", "fails", "--restart-condition", "none", IMAGE];
    let reported = first.shoal(&[&fails[..], &["--no-such-option"]].concat()).unwrap();
    assert!(reported.failure().unwrap().contains("will not be restarted"));
}

#[test]
fn a_task_gets_traffic_once_it_listens_and_says_when_it_does_not() {
    let lab = joined(1, 0).unwrap();
    let first = lab.host(1);
    let shoal = |args: &[&str]| first.shoal(args).unwrap().ok().unwrap();
    let create = ["service", "create", "-d", "--name"];
    // The image's program listens on port 80.
    shoal(&[&create[..], &["web", "-p", "8080:80", IMAGE]].concat());
    let started = Instant::now();
    shoal(&[&create[..], &["deaf", "-p", "8081:81", IMAGE]].concat());
    first.wait_for_running("web", 1, LONG).unwrap();
    first.wait_for_running("deaf", 1, LONG).unwrap();
    assert!(started.elapsed() >= Duration::from_secs(4), "it was not waited for");
    let reason = |task: &str| shoal(&["explain", "task", task]);
    assert!(reason("deaf.1").contains("did not listen on all of its published ports (81)"));
    assert!(!reason("web.1").contains("listen"), "{}", reason("web.1"));
}

#[test]
fn a_node_leaves_within_the_time_of_its_slowest_task() {
    let lab = joined(1, 1).unwrap();
    let first = lab.host(1);
    let leaving = lab.host(2);
    // The process ignores this signal, so each task uses its whole grace period.
    let args = ["service", "create", "-d", "--name", "slow", "--replicas", "8", "--constraint"];
    let slow = ["node.hostname==h2", "--stop-signal", "CONT", "--stop-grace-period", "3s", IMAGE];
    first.shoal(&[&args[..], &slow[..]].concat()).unwrap().ok().unwrap();
    first.wait_for_running("slow", 8, LONG).unwrap();
    std::thread::scope(|scope| {
        let started = Instant::now();
        let left = scope.spawn(|| leaving.shoal(&["swarm", "leave"]).unwrap().ok().unwrap());
        while !left.is_finished() {
            let requested = Instant::now();
            leaving.shoal(&["info"]).unwrap().ok().unwrap();
            assert!(requested.elapsed() < Duration::from_secs(3), "info waits for the end");
        }
        left.join().unwrap();
        assert!(started.elapsed() < Duration::from_secs(15), "one after the other");
    });
}

#[test]
fn following_logs_shows_tasks_that_start_later() {
    let lab = joined(1, 0).unwrap();
    let first = lab.host(1);
    let shoal = |args: &[&str]| first.shoal(args).unwrap().ok().unwrap();
    let shell = "type=bind,source=/bin/busybox,target=/sh,readonly";
    shoal(&["service", "create", "-d", "--name", "web", "--mount", shell, IMAGE]);
    first.wait_for_running("web", 1, LONG).unwrap();
    let path = lab.folder().join("followed");
    let url = format!("unix://{}", first.socket().display());
    let program = integration::program("shoal", "SHOAL_BIN", false).unwrap();
    let mut follower = std::process::Command::new(program)
        .args(["-H", &url, "service", "logs", "-f", "--tail", "0", "web"])
        .stdout(std::fs::File::create(&path).unwrap())
        .spawn()
        .unwrap();
    // A task that is created before the follower connects doesn't count as a later task.
    wait_until("the follower to listen", LONG, || {
        shoal(&["exec", "web.1", "/sh", "-c", "echo probe >/proc/1/fd/1"]);
        Ok(std::fs::metadata(&path)?.len() > 0)
    })
    .unwrap();
    let shown = |name: &str| {
        wait_until(&format!("a line of {name}"), LONG, || {
            let text = std::fs::read_to_string(&path)?;
            let is_own = |line: &str| line.contains(name) && !line.ends_with("probe");
            anyhow::ensure!(text.lines().any(is_own), "{text}");
            Ok(true)
        })
        .unwrap();
    };
    shoal(&["service", "scale", "-d", "web=2"]);
    shown("web.2.");
    shoal(&["service", "update", "-d", "--env-add", "A=b", "web"]);
    shown("web.1.");
    follower.kill().unwrap();
    follower.wait().unwrap();
}
