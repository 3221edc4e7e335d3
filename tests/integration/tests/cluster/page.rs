//! Tests the dashboard in Chromium, and the resource usage that it shows. The browser's steps are
//! in `tests/dashboard`.

use std::borrow::Borrow;
use std::path::Path;
use std::process::Command;

use integration::steps::login::{PASSWORD, PASSWORD_HASH, USER};
use integration::steps::web::{curl, lab_with_client, wait_for_status};
use integration::{IMAGE, LONG, Lab, Registry, eventually, joined, program};
use serde_json::Value as Json;

use crate::acme::{NINETY_DAYS, Pebble};

/// `SHOAL_PAGE` names another of the scripts that `tests/dashboard/run` lists.
#[test]
fn chromium_drives_the_dashboard() {
    run_script(&std::env::var("SHOAL_PAGE").unwrap_or_else(|_| "short".to_owned()), 2);
}

#[test]
fn people_sign_in_through_a_real_provider() {
    run_script("sign-in", 0);
}

#[test]
fn jobs_exchange_their_id_tokens() {
    run_script("pipelines", 0);
}

#[test]
fn each_role_works_through_the_shared_dashboard() {
    if !testkit::is_long_run() {
        return testkit::skip("it deploys many times in a browser: set SHOAL_LONG_TESTS=1");
    }

    run_script("team", 2);
}

#[test]
fn a_private_registry_s3_and_acme_work_through_the_dashboard() {
    if !testkit::is_long_run() {
        return testkit::skip("it needs three servers and a browser: set SHOAL_LONG_TESTS=1");
    }

    let lab = lab_with_client(1, 1);
    let _pebble = Pebble::serve(&lab, lab.host(1), NINETY_DAYS);
    let _registry = Registry::serve(&lab, Some(&format!("{USER}:{PASSWORD_HASH}"))).unwrap();
    let Some(credentials) = integration::serve_s3(&lab, lab.host(2)).unwrap() else {
        return testkit::skip("SeaweedFS is not installed");
    };
    std::fs::write(lab.folder().join("s3-key"), credentials).unwrap();
    std::fs::write(lab.folder().join("login"), format!("-u {USER} -p {PASSWORD}")).unwrap();
    run_script_in(|| &lab, "outside");
}

fn run_script(script: &str, workers: usize) {
    run_script_in(|| joined(1, workers).unwrap(), script);
}

/// Only calls `start_lab` if the browser's tools are there.
fn run_script_in<L: Borrow<Lab>>(start_lab: impl FnOnce() -> L, script: &str) {
    if Command::new("chromium").arg("--version").output().is_err() {
        return testkit::skip("chromium is not installed");
    }

    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dashboard");
    match Command::new(dir.join("tools")).status().unwrap().code() {
        Some(77) => return testkit::skip("Node.js 26 is not installed"),
        code => assert_eq!(code, Some(0)),
    }
    let lab = start_lab();
    let lab = lab.borrow();
    let sockets: Json =
        lab.hosts().iter().map(|host| host.socket().display().to_string()).collect();
    // In the host's namespace the browser reaches nothing but this cluster.
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", lab.host(1).netns().display()));
    command.args(["timeout", "20m", "node"]).arg(dir.join(format!("{script}.mjs")));
    command.env("SHOAL_BIN", program("shoal", "SHOAL_BIN", false).unwrap());
    command.env("SOCKETS", sockets.to_string()).env("ADDRESS", lab.host(1).address());
    command.env("DOCKER_CONFIG", lab.folder().join("docker"));
    let output = command.current_dir(lab.folder()).output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn sign_ins_are_logged_and_the_clusters_own_ca_causes_no_hsts() {
    let lab = lab_with_client(1, 0);
    let manager = lab.host(1);
    manager.run("swarm update --api-name api.test --dashboard on").unwrap();
    let token = manager.run("token create ann --role view").unwrap();
    wait_for_status(&lab, manager, "https://api.test/ui/", "200");

    for (key, status) in [("not-a-token", " 401"), (token.trim(), " 200")] {
        let request = format!("-i -XPOST -Hsec-fetch-site:same-origin -Hshoal-key:{key}");
        let response = curl(&lab, manager, &format!("{request} https://api.test/ui/session"));
        let response = response.unwrap().to_lowercase();
        assert!(response.lines().next().unwrap().contains(status), "{response}");
        assert!(!response.contains("strict-transport-security"), "{response}");
    }

    eventually("the sign-in's log line", LONG, || Ok(manager.log().contains("signed in"))).unwrap();
    let log = manager.log();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("signed in")).collect();
    let fields = format!("caller=\"token:ann\" client=\"{}\"", lab.client().address());
    assert!(matches!(lines[..], [line] if line.contains(&fields)), "{log}");
    assert!(!log.contains(token.trim()) && !log.contains("not-a-token"));
}

#[test]
fn usage_is_added_up_over_nodes_and_outlives_their_daemons() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let shoal = |line: &str| manager.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap();
    for options in ["web -p 8080:80 --constraint node.role==worker", "idle --mode global"] {
        shoal(&format!("service create -d --name {options} {IMAGE}")).ok().unwrap();
    }
    manager.wait_for_running("web", 1, LONG).unwrap();
    let peak = |service: &str, figure: usize| {
        let report = shoal(&format!("service stats --format json {service}")).json().unwrap();
        let points = report["Usage"]["Points"].as_array().unwrap();
        assert_eq!((points.len(), report["Usage"]["StepMs"].as_u64()), (288, Some(300_000)));
        points.iter().filter_map(|point| point[figure].as_f64()).fold(0., f64::max)
    };
    eventually("all four figures", LONG, || {
        manager.whoami(manager.port_v4(8080))?;
        Ok((0..4).all(|figure| peak("web", figure) > 0.) && peak("idle", 1) > 0.)
    })
    .unwrap();
    assert_eq!(peak("idle", 2), 0., "nobody has connected to it");
    let table = shoal("service stats").ok().unwrap();
    assert!(
        table.contains('█') && table.contains("\nidle ") && table.contains("\nweb "),
        "{table}"
    );
    assert!(shoal("service stats nosuch").failure().unwrap().contains("nosuch"));
    let rejection = worker.shoal(&["ui", "--no-browser"]).unwrap().failure().unwrap();
    assert!(rejection.contains("manager"), "{rejection}");

    worker.stop().unwrap();
    let without = shoal("service stats web");
    assert!(without.code == 0 && without.err.contains("no data from node h2"), "{without:?}");
    worker.start().unwrap();
    eventually("the connections from before the restart", LONG, || Ok(peak("web", 2) > 0.))
        .unwrap();
}
