//! A sample of bad versions and rejected deploys, with real daemons. The simulation in
//! The checker's scenes in `test/sim` cover their combinations.

use integration::steps::delivery::service_field;
use integration::steps::web::lab_with_client;
use integration::{IMAGE, LONG, eventually, joined};

use super::{PAUSE, ROUTE, SHELL, assert_fails, create, serve, task_ids, update};

#[test]
fn a_version_that_never_listens_replaces_nothing() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    let options = "--update-order start-first --update-failure-action rollback";
    // No version listens on the published port.
    let site = serve(&lab, "web", &format!("{options} --update-deadline 8s -p 8089:9000"));
    let stable = task_ids(host, "web", 1);

    let visitors = site.visit(1, "/", PAUSE);
    assert_fails(update(host, "web", 2, "--env-add PORT=3000"), &["rolled back", "listen"]);
    assert!(visitors.finish().iter().all(Result::is_ok));
    assert_eq!(task_ids(host, "web", 1), stable);

    let moved = host.attempt("service update --label-add shoal.http=shop.test:81 web").unwrap();
    assert!((moved.out + &moved.err).contains("(81, 9000)"));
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

#[test]
fn a_failed_update_names_its_real_cause() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let rollback = "--update-order start-first --update-failure-action rollback";
    create(host, "web", &format!("{rollback} {SHELL} --pre-deploy true"));

    assert_fails(update(host, "web", 2, "--env-add PORT=none"), &["rolled back"]);
    let history = host.run("service history web").unwrap();
    assert!(history.contains("SHOAL_TASK_NAME) (failed)"), "{history}");

    host.run("service create -d --name lost 127.0.0.1:1/lost:1").unwrap();
    let explained = || host.attempt("explain lost").map(|output| output.out);
    eventually("the reason", LONG, || Ok(explained()?.contains("cannot start"))).unwrap();
    assert!(!explained().unwrap().contains("service logs"));
}

#[test]
fn a_rollback_warns_if_it_opens_a_route_or_its_name_is_taken() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    create(host, "web", ROUTE);
    let moved = "--label-add shoal.http=new.test --label-add shoal.http-allow=10.0.0.0/8";
    update(host, "web", 2, moved).ok().unwrap();
    create(host, "other", ROUTE);

    let warnings = host.attempt("service rollback -d --to 1 web").unwrap().err;
    for expected in ["undoes shoal.http-allow", "already used by service other"] {
        assert!(warnings.contains(expected), "{warnings}");
    }
}

#[test]
fn a_stack_rollback_also_undoes_what_a_failed_deploy_has_changed() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("shop.yaml");
    let deploy = |port: &str| {
        let rest = format!("image: {IMAGE}, deploy: {{update_config: {{monitor: 500ms}}}}");
        let version = u8::from(port != "80");
        let text = format!(
            "services:\n  a: {{{rest}, environment: [V={version}]}}\n  \
             b: {{{rest}, environment: [PORT={port}]}}"
        );
        std::fs::write(&file, text).unwrap();
        host.attempt(&format!("stack deploy -c {} shop", file.display())).unwrap()
    };
    deploy("80").ok().unwrap();
    let changes = ["updated service shop_a", "shop_b (failed)", "shoal stack rollback shop"];
    assert_fails(deploy("none"), &changes);
    deploy("81").ok().unwrap();

    host.run("stack rollback -d shop").unwrap();
    assert!(host.run("service inspect -f {{.Spec}} shop_a").unwrap().contains("V=0"));
    assert!(host.run("service inspect -f {{.Spec}} shop_b").unwrap().contains("PORT=80"));
    let history = host.run("service history --format {{.Failed}} shop_b").unwrap();
    assert_eq!(history, "false\nfalse\ntrue\nfalse\n");
}

#[test]
fn a_deploy_keeps_the_autoscaled_count_and_a_running_job() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("shop.yaml");
    let deploy = |options: &str, text: String| {
        std::fs::write(&file, text).unwrap();
        host.attempt(&format!("stack deploy -d {options} -c {} shop", file.display())).unwrap()
    };
    let web = |labels: &str| {
        format!("services:\n  web: {{image: {IMAGE}, deploy: {{labels: {{{labels}}}}}}}\n")
    };
    let job = format!("  job: {{image: {IMAGE}, deploy: {{mode: replicated-job}}}}");
    deploy("", web("shoal.http: shop.test, shoal.scale: 2-3 requests=5") + &job).ok().unwrap();
    let is_running = || Ok(host.tasks("shop_job")?.iter().any(|task| task.state == "Running"));
    eventually("the job", LONG, is_running).unwrap();

    assert_fails(deploy("--prune", web("")), &["shop_job", "the job is running"]);
    deploy("", web("")).ok().unwrap();
    assert_eq!(service_field(host, "shop_web", "/Spec/Mode/Replicated/Replicas").unwrap(), 2);
}
