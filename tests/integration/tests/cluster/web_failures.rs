//! Tests that `shoal status` reports services whose HTTP requests fail.

use anyhow::ensure;
use integration::steps::busybox::SERVICE_BUSYBOX;
use integration::steps::web::{lab_with_client, status, wait_for_status};
use integration::{Host, IMAGE, LONG, eventually};

/// Repeats `act` until the output of `shoal status` has all of these texts.
fn wait_for_report(host: &Host, texts: &[&str], act: impl Fn()) {
    eventually(&format!("a status with {texts:?}"), LONG, || {
        act();
        let output = host.attempt("status")?.out;
        ensure!(texts.iter().all(|text| output.contains(text)), "{output}");
        Ok(true)
    })
    .unwrap();
}

fn wait_for_recovery(host: &Host, act: impl Fn()) {
    eventually("no service has a problem", LONG, || {
        act();
        let output = host.attempt("status")?.out;
        ensure!(output.contains("problem") && !output.contains("- service"), "{output}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn a_route_to_a_port_without_a_reachable_listener_is_reported() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    let server = format!("{SERVICE_BUSYBOX} {IMAGE} httpd -f -p 127.0.0.1:82");
    host.run(&format!("service create -d --name local --http local.test:82 {server}")).unwrap();
    host.run(&format!("service create -d --name shop --http shop.test:80 {IMAGE}")).unwrap();
    let before = host.wait_for_running("shop", 1, LONG).unwrap();

    host.run("service update -d --label-add shoal.http=shop.test:81 shop").unwrap();
    wait_for_report(host, &["ports (81)", "ports (82)"], || {});
    assert!(host.run("explain shop").unwrap().contains("ports (81)"));

    host.run("service rm local").unwrap();
    host.run("service update -d --label-add shoal.http=shop.test:80 shop").unwrap();
    wait_for_recovery(host, || {});
    assert_eq!(host.running_tasks("shop").unwrap()[0].id, before[0].id);
}

#[test]
fn requests_that_keep_failing_or_hanging_are_reported_until_they_succeed() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    let server = format!("{SERVICE_BUSYBOX} {IMAGE} nc -ll -p 80 -e /busybox sleep 60");
    manager.run(&format!("service create -d --name stuck --http stuck.test:80 {server}")).unwrap();
    manager.run(&format!("service create -d --name shop --http shop.test {IMAGE}")).unwrap();
    wait_for_status(&lab, worker, "https://shop.test/unhealthy", "200");
    let request = |args: &str| drop(status(&lab, worker, args));

    let texts = [
        "shop: HTTP requests through h2 keep failing with status 503",
        "stuck: HTTP requests through h2 get no response",
    ];
    wait_for_report(manager, &texts, || {
        request("https://shop.test/health");
        request("-m 1.5 --http1.1 https://stuck.test/");
    });

    manager.run("service rm stuck").unwrap();
    wait_for_recovery(manager, || request("https://shop.test/"));
}
