//! Checks that commands which wait return at the right moment, and that commands which follow keep
//! following.

use std::time::{Duration, Instant};

use integration::steps::busybox;
use integration::{IMAGE, LONG, eventually, joined};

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
    let place = "--constraint node.hostname==h2";
    // The process ignores this signal, so it is killed after its grace period.
    let stop = "--stop-signal CONT --stop-grace-period 1s";
    first.run(&format!("service create -d --name stubborn {place} {stop} {IMAGE}")).unwrap();

    // These tasks note their stop signal, and keep running until the test releases them.
    let out = leaving.folder().join("out");
    std::fs::create_dir_all(&out).unwrap();
    let mount = format!("--user 0 --mount type=bind,source={},target=/out", out.display());
    let options = format!("--name slow --replicas 8 --stop-grace-period 10m {place} {mount}");
    let script = "trap 'echo >>/out/stopping' TERM; echo >>/out/ready; \
                  until [ -e /out/released ]; do /bin/busybox sleep 0.5; done";
    busybox::create(first, &options, script);
    let wait_for_all = |state: &str| {
        let what = format!("all tasks to be {state}");
        eventually(&what, LONG, || Ok(std::fs::metadata(out.join(state))?.len() >= 8)).unwrap();
    };
    first.wait_for_running("stubborn", 1, LONG).unwrap();
    first.wait_for_running("slow", 8, LONG).unwrap();
    wait_for_all("ready");

    std::thread::scope(|scope| {
        let left = scope.spawn(|| leaving.run("swarm leave").unwrap());
        wait_for_all("stopping");
        leaving.run("info").unwrap();
        assert!(!left.is_finished(), "the node should still be waiting for its tasks");

        std::fs::write(out.join("released"), "").unwrap();
        left.join().unwrap();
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
    eventually("the follower to listen", LONG, || {
        shoal(&["exec", "web.1", "/sh", "-c", "echo probe >/proc/1/fd/1"]);
        Ok(std::fs::metadata(&path)?.len() > 0)
    })
    .unwrap();
    let shown = |name: &str| {
        eventually(&format!("a line of {name}"), LONG, || {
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
