//! Tests the diagnoses on small cluster states.

use testkit::fixture;
use types::NextStep;

use super::*;

const WAITS: &str = "waits-for-service since=11:00:00 count=1";
const IN_STACK: &str = "label.com.docker.stack.namespace=shop";

fn diagnosis(state: &str, name: &str, log: &[&str]) -> Option<Diagnosis> {
    let found = fixture(state);
    let service = found.view.service_by_name(name).unwrap();
    let finding = diagnose(&found.view, service, &[], Topic::ALL, found.now)?;
    Some(finding.with_log(&Vec::from_iter(log.iter().map(|&line| line.to_owned()))))
}

fn failed(options: &str, status: &str) -> String {
    format!("node a ready\nservice web replicas=1 restart=none {options}\ntask web.1 @a {status}")
}

#[test]
fn a_crash_is_explained_by_its_log_line_once() {
    let found = diagnosis(&failed("", "failed exit=3"), "web", &["up", "no key"]).unwrap();
    assert_eq!(found.cause, "service web exited with code 3: no key");
    assert_eq!(found.evidence, ["task web.1 on node a will not be restarted", "web.1 | up"]);
}

#[test]
fn the_next_step_follows_the_stated_cause_and_how_the_service_was_deployed() {
    for (cause, field, option) in [
        ("image-missing", "`image`", "--image"),
        ("registry-denied", "`image`", "--with-registry-auth"),
        ("invalid-command", "`command`", "--args"),
        ("invalid-user", "`user`", "--user"),
        ("invalid-mount", "`volumes`", "--mount-add"),
    ] {
        let step = |options| {
            let state = failed(options, &format!("rejected cause={cause}"));
            diagnosis(&state, "web", &[]).unwrap().next_step
        };
        assert!(step("").text.contains(option), "{:?}", step(""));

        let NextStep { text, command } = step(IN_STACK);
        assert!(text.contains(field) && !text.contains("shoal service"), "{text}");
        assert!(command.is_empty(), "a first deploy can't be rolled back: {command:?}");
    }
}

#[test]
fn an_update_is_blamed_on_an_unhealthy_task_before_its_process_has_exited() {
    let state = "node a ready
        service web replicas=1
        change web image=nginx:2
        update web paused since=11:58:00
        task web.1 @a starting cause=health-check-failed message=no-curl";
    let found = diagnosis(state, "web", &[]).unwrap();
    assert_eq!(found.cause, "service web is unhealthy: no-curl");
}

#[test]
fn an_old_exit_is_no_finding() {
    let state = "node a ready
        service web replicas=1
        task web.1 @a failed desired=shutdown exit=1 age=900s
        task web.1 @a running age=800s";
    assert_eq!(diagnosis(state, "web", &[]), None);
}

#[test]
fn a_global_service_without_a_suitable_node_says_why() {
    let cause = |node: &str, service: &str| {
        let found = diagnosis(&format!("node a {node}\nservice web {service}"), "web", &[]);
        found.map(|found| format!("{found:?}")).unwrap_or_default()
    };

    for mode in ["global", "global-job"] {
        let text = cause("ready", &format!("{mode} constraint=node.labels.disk==ssd"));
        assert!(text.contains("no node matches node.labels.disk==ssd"), "{text}");
        assert!(text.contains("--label-add disk=ssd NODE`"), "{text}");
    }
    assert!(cause("ready", "global platform=arm64").contains("unsupported platform"));
    assert!(cause("ready drain", "global").contains("1 node not available"));
    assert!(cause("down", "global").contains("node a meets its constraints, but is down"));
    assert_eq!(cause("ready", "global"), "");
}

#[test]
fn a_dependency_is_only_blamed_within_the_stack() {
    let found = |stack_of_db: &str| {
        let state = format!(
            "node a ready
             service db replicas=1 restart=none {stack_of_db}
             task db.1 @a failed exit=1
             service web replicas=1 label.shoal.depends-on=db {IN_STACK}
             reason web orchestrator {WAITS} waiting for db to be healthy"
        );
        diagnosis(&state, "web", &["private"]).unwrap()
    };
    assert_eq!(found(IN_STACK).cause, "service db exited with code 1: private");
    assert_eq!(found("").cause, "service web is waiting for db to be healthy");
    assert!(found("").evidence.is_empty());
}

#[test]
fn a_cycle_of_dependencies_ends() {
    let state = format!(
        "node a ready
        service db replicas=1 label.shoal.depends-on=web
        reason db orchestrator {WAITS} waiting for web to be started
        service web replicas=1 label.shoal.depends-on=db
        reason web orchestrator {WAITS} waiting for db to be started"
    );
    assert!(diagnosis(&state, "web", &[]).unwrap().cause.contains("is waiting for"));
}
