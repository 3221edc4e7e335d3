//! Measures how fast updates, waking and autoscaling are, and whether they lose requests.

use std::thread::{scope, sleep};
use std::time::Instant;

use anyhow::Result;
use integration::steps::metrics::{PORT, Scrape};

use super::*;

const SKIPPED: &str = "set SHOAL_LONG_TESTS=1 to measure updates and scaling";

fn assert_no_loss(what: &str, results: &[Result<String>]) {
    let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    println!("{what}: {} of {} requests failed", errors.len(), results.len());
    assert!(!results.is_empty() && errors.is_empty(), "{:?}", errors.first());
}

fn timed<T>(work: impl FnOnce() -> T) -> Duration {
    let started = Instant::now();
    work();
    started.elapsed()
}

/// Prints the median and the maximum, and returns both.
fn summarize(what: &str, mut times: Vec<Duration>) -> (Duration, Duration) {
    times.sort();
    let median = times[times.len() / 2];
    let longest = times[times.len() - 1];
    println!("{what}: median {median:.0?}, longest {longest:.0?}, of {}", times.len());
    (median, longest)
}

#[test]
fn an_update_without_a_health_check_loses_no_requests() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }

    let lab = lab_with_client(1, 1);
    let options = format!(
        "--replicas 2 {SHELL} --mount type=bind,source=/bin/busybox,target=/bin/sleep,readonly \
         --entrypoint '/bin/sh -c \"/bin/sleep 2; exec /whoami\"'"
    );
    let site = serve(&lab, "web", &options);

    let visitors = site.visit(4, "/", PAUSE);
    for (version, order) in [(2, "stop-first"), (3, "start-first")] {
        update(lab.host(1), "web", version, &format!("--update-order {order}")).ok().unwrap();
        site.wait_for_version(&version.to_string());
    }
    assert_no_loss("two updates of a server that takes 2 s to listen", &visitors.finish());
}

#[test]
fn a_version_that_returns_500_is_gone_in_30_seconds() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }

    let lab = lab_with_client(1, 1);
    let host = lab.host(1);
    let site = serve(&lab, "web", "--replicas 4 --canary '1 for 5m'");
    let stable = task_ids(host, "web", 4);
    let _visitors = site.visit(1, "/", Duration::from_millis(200));

    let time = timed(|| {
        assert_fails(update(host, "web", 2, "--env-add WHOAMI_FAIL=1"), &["failed more requests"]);
        site.wait_for_version("1");
    });
    println!("at 5 requests a second, the broken canary was gone {time:.1?} after the deploy");
    assert!(time < Duration::from_secs(30));
    assert_eq!(task_ids(host, "web", 4), stable);

    update(host, "web", 3, "--canary '1 for 15s'").ok().unwrap();
    site.wait_for_version("3");
}

/// Wakes a service with ten clients, which send ten requests each. Returns the time until the
/// first response, and every result.
fn wake(site: &Website) -> (Duration, Vec<Result<String>>) {
    let started = Instant::now();
    let send = || (0..10).map(|_| (site.get("/"), started.elapsed())).collect::<Vec<_>>();
    let (results, times): (Vec<_>, Vec<_>) = scope(|scope| {
        let clients = [(); 10].map(|()| scope.spawn(send));
        clients.into_iter().flat_map(|client| client.join().unwrap()).unzip()
    });
    (times.into_iter().min().unwrap(), results)
}

#[test]
fn waking_adds_under_500_ms_and_loses_no_requests() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }

    // The services take turns, so that the test doesn't wait for each of them to fall asleep.
    let lab = lab_with_client(1, 1);
    let host = lab.host(1);
    let names = ["a", "b", "c", "d", "e"];
    for name in names {
        let route = format!("--http {name}.test --label shoal.http-cert=none");
        create(host, name, &format!("-d --sleep-after 1s {route}"));
    }

    let mut times = Vec::new();
    let mut results = Vec::new();
    for name in names.repeat(20) {
        wait_for_sleep(host, name);
        let site = Website::new(&lab, lab.host(2).address(), &format!("{name}.test"));
        let (time, responses) = wake(&site);
        times.push(time);
        results.extend(responses);
    }

    // `whoami` listens at once, so all of this time counts as overhead.
    let (median, _) = summarize("first response, including the container's start", times);
    assert_no_loss("100 cycles of sleep", &results);
    assert!(median < Duration::from_millis(500));
}

/// Four clients must cause two thirds of the target, so that sixteen need three tasks.
fn check_fourfold_load(options: &str, path: &'static str, pause: Duration) {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    host.stop().unwrap();
    host.set_daemon_options(&["--metrics-addr", &format!("{}:{PORT}", host.address())]);
    host.start().unwrap();
    host.wait_for_nodes(1, LONG).unwrap();
    let site = serve(&lab, "web", options);
    let replicas = || host.running_tasks("web").unwrap().len();

    let regulars = site.visit(4, path, pause);
    sleep(Duration::from_secs(70));
    assert_eq!(replicas(), 1);

    let crowd = site.visit(12, path, pause);
    let goal = Duration::from_secs(180);
    let time = timed(|| eventually("three replicas", goal, || Ok(replicas() >= 3)).unwrap());
    println!("{options}: fourfold load was met in {time:.0?}");

    let writes = || {
        let scrape = Scrape::of(host, host).unwrap();
        scrape.value("swarm_raft_transaction_latency_seconds_count", &[]).unwrap() as u64
    };
    sleep(Duration::from_secs(40));
    let before = writes();
    sleep(Duration::from_secs(60));
    let count = writes() - before;
    println!("{options}: {count} Raft writes in a steady minute, with {} replicas", replicas());
    assert_eq!(count, 0);

    let results: Vec<_> = regulars.finish().into_iter().chain(crowd.finish()).collect();
    assert_no_loss(options, &results);
}

#[test]
fn fourfold_requests_are_met_in_three_minutes() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }
    check_fourfold_load("--scale '1-8 requests=6'", "/wait?ms=1000", Duration::ZERO);
}

#[test]
fn fourfold_cpu_load_is_met_in_three_minutes() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }
    let options = "--scale '1-8 cpu=60%' --reserve-cpu 0.1";
    check_fourfold_load(options, "/spin?ms=10", Duration::from_secs(1));
}

#[test]
fn a_switch_takes_under_two_seconds_and_loses_no_requests() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }

    let lab = lab_with_client(1, 1);
    let host = lab.host(1);
    let site = serve(&lab, "web", "--replicas 2 --blue-green 'manual keep 1h'");
    let visitors = site.visit(4, "/", PAUSE);

    let mut times = Vec::new();
    for version in 2..7 {
        update(host, "web", version, "").ok().unwrap();
        wait_for_field(host, "web", PHASE, "preview");
        for (command, expected) in [("promote", version), ("rollback", 1)] {
            times.push(timed(|| {
                host.run(&format!("service {command} -d web")).unwrap();
                site.wait_for_version(&expected.to_string());
            }));
            sleep(Duration::from_secs(1));
        }
    }

    let (_, longest) = summarize("switch, from the start of the command", times);
    assert_no_loss("ten switches", &visitors.finish());
    assert!(longest < Duration::from_secs(2));
}
