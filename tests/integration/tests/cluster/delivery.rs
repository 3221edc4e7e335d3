//! Tests pre-deploy commands, canaries, blue-green updates and sleep. A service's version is the
//! variable `SHOAL_TASK_NAME`, which `whoami` includes in its responses.

mod bad_versions;
mod goals;
mod real_programs;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use integration::steps::delivery::{Website, is_asleep, service_field};
use integration::steps::web::{lab_with_client, wait_for_status};
use integration::{CommandOutput, Host, IMAGE, LONG, Lab, eventually, joined, program};

const CREATE: &str =
    "service create -q --update-monitor 500ms --rollback-monitor 500ms -e SHOAL_TASK_NAME=1";
const ROUTE: &str = "--label shoal.http=shop.test --label shoal.http-cert=none";
const SHELL: &str = "--mount type=bind,source=/bin/busybox,target=/bin/sh,readonly";
const PHASE: &str = "/Delivery/Hold/Phase";
const PAUSE: Duration = Duration::from_millis(50);

/// Splits a command line at spaces, except between single quotes.
fn words(line: &str) -> Vec<&str> {
    let parts = line.split('\'').enumerate();
    parts
        .flat_map(|(index, part)| match index % 2 {
            0 => part.split_whitespace().collect::<Vec<_>>(),
            _ => vec![part],
        })
        .collect()
}

fn create(host: &Host, name: &str, options: &str) {
    let line = format!("{CREATE} --name {name} {options} {IMAGE}");
    host.shoal(&words(&line)).unwrap().ok().unwrap();
}

fn update(host: &Host, name: &str, version: u32, options: &str) -> CommandOutput {
    let line = format!("service update -q --env-add SHOAL_TASK_NAME={version} {options} {name}");
    host.shoal(&words(&line)).unwrap()
}

/// Creates a service behind `shop.test`, and waits until it responds through the last host.
fn serve(lab: &Lab, name: &str, options: &str) -> Website {
    create(lab.host(1), name, &format!("{ROUTE} {options}"));
    let site = Website::new(lab, lab.hosts().last().unwrap().address(), "shop.test");
    site.wait_for_version("1");
    site
}

fn task_ids(host: &Host, service: &str, count: usize) -> BTreeSet<String> {
    host.wait_for_running(service, count, LONG).unwrap().into_iter().map(|task| task.id).collect()
}

fn wait_for_field(host: &Host, service: &str, pointer: &str, expected: &str) {
    eventually(&format!("{pointer} to be {expected}"), LONG, || {
        let found = service_field(host, service, pointer)?;
        ensure!(found == expected, "it is {found}");
        Ok(true)
    })
    .unwrap();
}

fn wait_for_sleep(host: &Host, service: &str) {
    eventually(&format!("{service} to sleep"), LONG, || is_asleep(host, service)).unwrap();
}

#[track_caller]
fn assert_fails(output: CommandOutput, reasons: &[&str]) {
    let error = output.failure().unwrap();
    assert!(reasons.iter().all(|reason| error.contains(reason)), "{error}");
}

fn promote_with_token(lab: &Lab, token_options: &str) -> CommandOutput {
    let host = lab.host(1);
    let token = host.run(&format!("token create {token_options}")).unwrap();
    let line = format!(
        "'DOCKER_CERT_PATH={}' SHOAL_TOKEN={} DOCKER_TLS_VERIFY=1 NO_PROXY=* '{}' \
         --host=tcp://{}:443 service promote -q shop_web",
        lab.folder().display(),
        token.trim(),
        program("shoal", "SHOAL_BIN", false).unwrap().display(),
        host.address()
    );
    lab.client().inside("env", &words(&line)).unwrap()
}

#[test]
fn a_failed_migration_or_job_leaves_the_stable_tasks_alone() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("runs");
    std::fs::write(&file, "").unwrap();
    let runs = || std::fs::read_to_string(&file).unwrap();

    let job = format!(
        "service create -d --name seed --mode replicated-job --restart-condition none \
         -e CODE=0 {SHELL} --entrypoint /bin/sh {IMAGE} -c 'exit $CODE'"
    );
    host.shoal(&words(&job)).unwrap().ok().unwrap();
    let options = format!(
        "--replicas 2 --depends-on seed:completed {SHELL} --mount type=bind,source={},target=/runs \
         --pre-deploy 'v=$SHOAL_TASK_NAME; echo $v >>/runs; echo migrating to $v; test $v != 2'",
        file.display()
    );
    create(host, "web", &options);
    let first = task_ids(host, "web", 2);
    assert_eq!(runs(), "1\n");

    let cause = "the pre-deploy command of service web exited with code 1: migrating to 2";
    assert_fails(update(host, "web", 2, ""), &[cause]);
    assert_eq!(task_ids(host, "web", 2), first);

    update(host, "web", 3, "").ok().unwrap();
    let third = task_ids(host, "web", 2);
    assert!(third.is_disjoint(&first));

    host.run("service update -d --env-add CODE=1 seed").unwrap();
    assert_fails(update(host, "web", 4, ""), &["job seed did not complete"]);
    assert_eq!(task_ids(host, "web", 2), third);
    assert_eq!(runs(), "1\n2\n3\n");
}

#[test]
fn a_failing_canary_is_rolled_back_and_a_deploy_token_promotes_a_good_one() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    host.run(&format!("swarm update --api-name {}", host.address())).unwrap();
    let options = "--canary '1 for 1h' --label com.docker.stack.namespace=shop";
    let site = serve(&lab, "shop_web", options);
    let stable = task_ids(host, "shop_web", 1);

    let visitors = site.visit(1, "/", PAUSE);
    let broken = update(host, "shop_web", 2, "--env-add WHOAMI_FAIL=1");
    assert_fails(broken, &["rolled back", "failed more requests"]);
    visitors.finish();
    assert_eq!(task_ids(host, "shop_web", 1), stable);
    site.wait_for_version("1");

    let held = update(host, "shop_web", 3, "--canary '1 manual'");
    assert!(held.code == 0 && held.err.contains("service promote shop_web"), "{held:?}");
    eventually("the canary to respond", LONG, || Ok(site.get("/")? == "3")).unwrap();

    wait_for_status(&lab, host, &format!("https://{}/services", host.address()), "401");
    assert_fails(promote_with_token(&lab, "viewer --role view"), &["Permission denied"]);
    assert!(task_ids(host, "shop_web", 2).is_superset(&stable));

    promote_with_token(&lab, "ci --role deploy --stack shop").ok().unwrap();
    site.wait_for_version("3");
    assert!(task_ids(host, "shop_web", 1).is_disjoint(&stable));
}

#[test]
fn blue_green_previews_switches_and_returns_to_the_same_tasks() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    let options = "--replicas 2 --blue-green 'manual keep 1h' --http-preview next.test";
    let site = serve(&lab, "web", options);
    let stable = task_ids(host, "web", 2);

    update(host, "web", 2, "").ok().unwrap();
    wait_for_field(host, "web", PHASE, "preview");
    Website::new(&lab, host.address(), "next.test").wait_for_version("2");
    site.check_version("1").unwrap();

    host.run("service promote -q web").unwrap();
    site.wait_for_version("2");
    assert!(task_ids(host, "web", 4).is_superset(&stable));

    host.run("service rollback -q web").unwrap();
    site.wait_for_version("1");
    assert_eq!(task_ids(host, "web", 2), stable);
    assert_fails(host.attempt("service promote web").unwrap(), &["no update to promote"]);
}

#[test]
fn an_idle_service_sleeps_until_a_request_reaches_any_node() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    serve(&lab, "web", "-d --sleep-after 1s --constraint node.role==manager");

    for host in lab.hosts() {
        wait_for_sleep(manager, "web");
        let replicas = manager.run("service ls --format {{.Replicas}}").unwrap();
        assert_eq!(replicas.trim(), "0/0 (asleep)");

        assert_eq!(Website::new(&lab, host.address(), "shop.test").get("/").unwrap(), "1");
    }
}

#[test]
fn a_stack_waits_for_jobs_named_by_label_and_keeps_its_switched_tasks() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits for a slow migration: set SHOAL_LONG_TESTS=1");
    }

    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let deploy = |job: &str, script: &str| {
        let file = lab.folder().join("stack.yml");
        let text = format!(
            "services:
  app:
    image: {IMAGE}
    environment: [JOB={job}]
    deploy: {{labels: {{shoal.depends-on: '{job}:completed'}}}}
  {job}:
    image: {IMAGE}
    entrypoint: [/bin/busybox, {script}]
    volumes: ['/bin/busybox:/bin/busybox:ro']
    deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}"
        );
        std::fs::write(&file, text).unwrap();
        let line = format!("stack deploy --resolve-image never -c {} shop", file.display());
        host.attempt(&line).unwrap()
    };

    deploy("slow", "sleep, '25'").ok().unwrap();
    let first = task_ids(host, "shop_app", 1);
    assert_fails(deploy("broken", "'false'"), &["shop_broken"]);
    wait_for_field(host, "shop_app", "/UpdateStatus/State", "rollback_completed");
    assert_eq!(task_ids(host, "shop_app", 1), first);

    update(host, "shop_app", 2, "--blue-green 'keep 1h'").ok().unwrap();
    wait_for_field(host, "shop_app", PHASE, "switched");
    let both = task_ids(host, "shop_app", 2);
    host.run("service update -q --label-rm shoal.blue-green shop_app").unwrap();
    assert_eq!(task_ids(host, "shop_app", 1), &both - &first);
}
