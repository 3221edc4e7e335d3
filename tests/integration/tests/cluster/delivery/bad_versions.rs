//! A sample of bad versions and rejected deploys, with real daemons. The simulation in
//! `test/sim/tests/fixpoint/deploys.rs` covers their combinations.

use integration::steps::web::lab_with_client;
use integration::{IMAGE, joined};

use super::{PAUSE, assert_fails, serve, task_ids, update};

#[test]
fn a_version_that_never_listens_replaces_nothing() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    let options = "--update-order start-first --update-failure-action rollback";
    let site = serve(&lab, "web", &format!("{options} --update-deadline 8s"));
    let stable = task_ids(host, "web", 1);

    let visitors = site.visit(1, "/", PAUSE);
    assert_fails(update(host, "web", 2, "--env-add PORT=3000"), &["rolled back", "listen"]);
    assert!(visitors.finish().iter().all(Result::is_ok));
    assert_eq!(task_ids(host, "web", 1), stable);
}

#[test]
fn a_stack_that_the_managers_would_reject_changes_nothing() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("shop.yaml");
    let run = |command: &str, version: u32, settings: &str| {
        let service = format!("image: {IMAGE}, environment: [V={version}]");
        let text = format!("services:\n  a: {{{service}}}\n  b: {{{service}, {settings}}}");
        std::fs::write(&file, text).unwrap();
        host.attempt(&format!("stack {command} -c {} shop", file.display())).unwrap()
    };
    host.run(&format!("service create -d --name other -p 8080:80 {IMAGE}")).unwrap();
    run("deploy -d", 1, "init: false").ok().unwrap();

    let bad_label = "deploy: {labels: {shoal.http: shop.test, shoal.http-rate-limit: plenty}}";
    for (settings, reason) in [(bad_label, "shoal.http-rate-limit"), ("ports: ['8080:80']", "8080")]
    {
        for command in ["check", "diff", "deploy -d"] {
            assert_fails(run(command, 2, settings), &[reason]);
        }
    }
    assert!(host.run("service inspect shop_a").unwrap().contains("V=1"));
}
