//! Tests the delivery labels with Docker's CLI, and migrations with PostgreSQL.

use integration::{Bank, MACHINE_IMAGE, MACHINE_MOUNT, servers_dir};

use super::*;

#[test]
fn the_docker_cli_uses_each_feature_by_label() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to test delivery with Docker's CLI");
    }

    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    let site = Website::new(&lab, host.address(), "shop.test");
    let docker = |line: &str| host.docker(lab.folder(), &words(line)).unwrap().ok().unwrap();
    let change = |options: &str| docker(&format!("service update -q {options} web"));

    let label = "--label 'shoal.pre-deploy=test $SHOAL_TASK_NAME != 2'";
    docker(&format!("{CREATE} --no-resolve-image --name web {ROUTE} {SHELL} {label} {IMAGE}"));
    site.wait_for_version("1");
    let stable = task_ids(host, "web", 1);
    change("-d --env-add SHOAL_TASK_NAME=2");
    wait_for_field(host, "web", "/UpdateStatus/State", "rollback_completed");
    let message = docker("service inspect -f {{.UpdateStatus.Message}} web");
    assert!(message.contains("the pre-deploy command failed"), "{message}");
    assert_eq!(task_ids(host, "web", 1), stable);

    change("--env-add SHOAL_TASK_NAME=3 --label-add 'shoal.canary=1 for 3s'");
    wait_for_field(host, "web", "/Delivery/LastDecision/Phase", "canary");
    wait_for_field(host, "web", "/UpdateStatus/State", "completed");
    site.wait_for_version("3");

    change("-d --label-rm shoal.canary --label-add 'shoal.blue-green=keep 1h'");
    change("-d --env-add SHOAL_TASK_NAME=4 --label-add shoal.http-preview=next.test");
    wait_for_field(host, "web", PHASE, "switched");
    site.wait_for_version("4");
    Website::new(&lab, host.address(), "next.test").wait_for_version("4");
    docker("service rollback -d web");
    site.wait_for_version("3");

    change("-d --label-add 'shoal.scale=2-4 requests=10'");
    eventually("the minimum of the range", LONG, || {
        Ok(docker("service ls --format {{.Replicas}}").trim() == "2/2")
    })
    .unwrap();

    change("-d --label-add shoal.sleep-after=1s");
    wait_for_sleep(host, "web");
    assert_eq!(site.get("/").unwrap(), "3");
}

#[test]
fn postgres_is_migrated_once_before_each_version_starts() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to test migrations with PostgreSQL");
    }

    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let _database = Bank::without_load(&lab, &[]).unwrap();
    let servers = servers_dir().unwrap();
    let client = "postgresql/pgbench -n -t 1 -f - -h 127.0.0.1 -U postgres postgres";
    let probe = format!("echo select 1 | {servers}/{client}");
    eventually("the database", LONG, || host.inside("sh", &["-c", &probe])?.ok().map(|_| true))
        .unwrap();

    // A migration fails if it runs twice, and a replica fails if its column doesn't exist yet.
    let line = format!(
        "{CREATE} --name app --replicas 2 --network host --user 70:70 --stop-signal KILL \
         --no-resolve-image {MACHINE_MOUNT} --mount type=bind,source={servers},target=/s,readonly \
         -e 'SQL=create table orders (v1 int)' --pre-deploy 'echo $SQL | /s/{client}' \
         {MACHINE_IMAGE} /bin/sh -c \
         'echo select v$SHOAL_TASK_NAME from orders | /s/{client} && exec sleep 1d'"
    );
    host.shoal(&words(&line)).unwrap().ok().unwrap();
    update(host, "app", 2, "--env-add 'SQL=alter table orders add v2 int'").ok().unwrap();
    let stable = task_ids(host, "app", 2);
    let tasks = host.tasks("app").unwrap();
    assert!(tasks.iter().all(|task| task.state != "Failed"), "{tasks:#?}");

    let broken = update(host, "app", 3, "--env-add 'SQL=alter table missing add v3 int'");
    assert_fails(broken, &["relation \"missing\" does not exist"]);
    assert_eq!(task_ids(host, "app", 2), stable);
}
