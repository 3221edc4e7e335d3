//! Tests for service dependencies and stopped services.

use super::check;

fn waiting(on: &str, others: &str) -> String {
    format!(
        "now 12:00:00
         node a ready
         {others}
         service web replicas=1 label.shoal.depends-on={on}"
    )
}

const STARTS: &str = "create web.1 running\nnote scaled-up web 0 -> 1";

fn waits(text: &str) -> String {
    format!("reason web waits-for-service x1 {text}\nwake 12:00:01")
}

#[test]
fn a_service_starts_when_those_it_depends_on_are_ready() {
    check(&waiting("db", ""), &waits("waiting for db, which does not exist"));
    let half = "service db replicas=2\ntask db.1 @a running\ntask db.2 @a starting";
    check(&waiting("db:healthy", half), &waits("waiting for db to be healthy"));
    check(&waiting("db:started", half), STARTS);
    check(&waiting("db", &half.replace("starting", "running")), STARTS);
}

#[test]
fn a_plain_dependency_is_met_by_any_start_and_by_a_service_without_tasks() {
    for db in [
        "service db replicas=0",
        "service db replicas=1\ntask db.1 @a starting",
        "service db replicas=1 restart=on-failure\ntask db.1 @a complete",
        "service db replicas=1\ntask db.1 @a failed desired=shutdown",
        "service db job=1\nrun db since=11:00:00 ended=11:30:00",
    ] {
        check(&waiting("db:started", db), STARTS);
    }
    for state in ["preparing", "rejected", "shutdown"] {
        let db = format!("service db replicas=1\ntask db.1 @a {state}");
        check(&waiting("db:started", &db), &waits("waiting for db to be started"));
    }
}

#[test]
fn a_job_is_waited_for_until_it_is_done() {
    let job = "service db job=1\nrun db since=11:00:00";
    check(&waiting("db:completed", job), &waits("waiting for db to be completed"));
    check(&waiting("db:completed", &format!("{job} ended=11:30:00")), STARTS);
    let plain = "service db replicas=1 restart=on-failure\ntask db.1 @a complete";
    check(&waiting("db:completed", plain), STARTS);
}

#[test]
fn a_name_means_a_service_of_the_same_stack_first() {
    let stack = "service shop_db replicas=1\ntask shop_db.1 @a running\nservice db replicas=1";
    let text = waiting("db label.com.docker.stack.namespace=shop", stack);
    check(&text, STARTS);
}

#[test]
fn a_running_service_ignores_failed_dependencies() {
    let text = format!("{}\ntask web.1 @a failed restart=any", waiting("db", ""));
    check(
        &text,
        "create web.1 ready
         shutdown web.1
         tally web.1 attempts=1 resume=12:00:05
         wake 12:00:05",
    );
}

#[test]
fn a_stopped_service_has_no_tasks_and_keeps_its_replicas() {
    let text = "now 12:00:00
         node a ready
         service web replicas=2 label.shoal.stopped=true
         task web.1 @a running
         task web.2 @a running";
    check(text, "shutdown web.1 web.2");
    check(
        &text.replace("=true", "=false").replace("@a running", "@a shutdown desired=shutdown"),
        "create web.1..2 running
         note scaled-up web 0 -> 2",
    );
}
