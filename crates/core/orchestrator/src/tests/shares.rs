//! Writers on different nodes, whose directory may be one share.

use std::collections::BTreeSet;

use base::IdGenerator;
use state::{Decider, DecisionContext, StateEvent};
use testkit::{fixture, print_plan, service_id};

use super::decided;
use crate::Orchestrator;

const SHARE: &str = "mount=/mnt/db";
const WAITING: &str = "task web.1 @b ready desired=ready age=1s";

pub(super) fn cluster(lines: &str) -> String {
    format!("now 12:00:00\nnode a ready since=3600s\nnode b ready\n{lines}").replace("SHARE", SHARE)
}

/// Two services in one stack that the files don't list together.
pub(super) fn strangers(lines: &str) -> state::Snapshot {
    let mut view = fixture(&cluster(lines)).view;
    for name in ["web", "db"] {
        let service = view.service(service_id(name)).unwrap().clone();
        let mut spec = types::ServiceSpec::clone(&service.spec);
        let origin = types::writable_data::SharingOrigin::Files;
        let sharing = types::writable_data::Sharing { origin, ..Default::default() };
        let has_share = spec.task.container.mounts.iter().any(|it| it.source == "/mnt/db");
        spec.data_sharing.extend(has_share.then(|| ("/mnt/db".to_owned(), sharing)));
        view = with_service(&view, types::Service { spec: spec.into(), ..(*service).clone() });
    }
    view
}

fn with_service(view: &state::Snapshot, changed: types::Service) -> state::Snapshot {
    let mut builder = state::SnapshotBuilder::new(view.index(), view.time());
    builder.cluster((**view.cluster().unwrap()).clone());
    view.nodes().for_each(|node| builder.node((**node).clone()));
    let others = view.services().filter(|service| service.id != changed.id);
    others.for_each(|service| builder.service((**service).clone()));
    builder.service(changed);
    view.revisions().for_each(|revision| builder.revision((**revision).clone()));
    view.tasks().for_each(|task| builder.task((**task).clone()));
    builder.finish().unwrap()
}

fn plan_of(view: &state::Snapshot, service: &str) -> String {
    plan_without(view, service, &BTreeSet::new())
}

pub(super) fn plan_without(
    view: &state::Snapshot,
    service: &str,
    unheard: &BTreeSet<types::NodeId>,
) -> String {
    let now = fixture("now 12:00:00").now;
    let mut ids = IdGenerator::new(1);
    let mut ctx = DecisionContext {
        view,
        now,
        silent: &Default::default(),
        unheard,
        disconnected: &Default::default(),
        ids: &mut ids,
    };
    print_plan(view, &Orchestrator::decide(&mut ctx, service_id(service)))
}

#[test]
fn a_drain_stops_a_task_first_if_it_has_data_to_itself() {
    for (options, stops_first) in [
        ("SHARE", true),
        ("SHARE update.order=auto", true),
        ("replicas=2 mount=/mnt/db-{{.Task.Slot}}", true),
        ("SHARE update.order=start-first", false),
        ("SHARE replicas=2", false),
        ("mount=/var/run/docker.sock", false),
        ("mount=data:ro", false),
    ] {
        let second = if options.contains("replicas") { "task web.2 @b running" } else { "" };
        let lines = format!("node c ready drain=10s\nservice web {options}\ntask web.1 @c running");
        let plan = decided(&cluster(&format!("{lines}\n{second}")));
        assert_eq!(plan.contains("shutdown web.1"), stops_first, "{options}: {plan}");
        assert_eq!(plan.contains("create web.1 ready"), stops_first, "{options}: {plan}");
    }
}

#[test]
fn no_timeout_starts_a_task_beside_a_writer_on_a_live_node() {
    for leaving in [
        "task web.1 @a running desired=shutdown age=AGE",
        "task web.2 @a running desired=remove age=AGE",
        "service old SHARE\ntask old.1 @a running desired=remove age=AGE\ngone old",
        "service old SHARE replicas=0\ntask old.1 @a running desired=remove age=AGE",
    ] {
        let text = cluster(&format!("service web SHARE\n{leaving}\n{WAITING}"));
        for (age, code) in [("5s", "waits-for-writer"), ("900s", "exit-overdue")] {
            let plan = decided(&text.replace("AGE", age));
            assert!(!plan.contains("running web.1"), "{leaving}: {plan}");
            assert!(plan.contains(code) && plan.contains("on node a"), "{leaving}: {plan}");
        }

        let text = text.replace("AGE", "5s");
        let exited = text.replace("@a running", "@a shutdown");
        for text in [exited, text.replace("node a ready", "node a down")] {
            assert!(decided(&text).contains("running web.1"), "{text}");
        }
    }
}

#[test]
fn a_global_service_waits_for_a_removed_one_on_every_node() {
    let old = "service old global SHARE\ntask old.a @a running desired=remove\ngone old";
    let plan = decided(&cluster(&format!("service web global SHARE\n{old}")));
    assert!(plan.contains("waits-for-writer") && !plan.contains("running"), "{plan}");
}

#[test]
fn replicas_and_declared_services_do_not_queue_behind_each_other() {
    let others = "service cron SHARE
         task cron.1 @a running desired=shutdown
         task cron.1 @b ready desired=ready
         task web.51 @a running desired=remove";
    let plan = decided(&cluster(&format!("service web SHARE replicas=50\n{others}")));
    assert!(plan.contains("create web.1..50 running"), "{plan}");
}

#[test]
fn a_holder_that_stays_is_named_and_the_working_task_is_kept() {
    let db = "service db SHARE\ntask db.1 @a running";
    let plan = plan_of(&strangers(&format!("service web SHARE\n{db}")), "web");
    assert!(plan.contains("create web.1 ready"), "{plan}");
    assert!(plan.contains("data-held x1 directory /mnt/db is held by task db.1"), "{plan}");

    let update = format!("service web\nchange web SHARE\ntask web.1 @b running rev=old\n{WAITING}");
    let plan = plan_of(&strangers(&format!("{update}\n{db}")), "web");
    assert!(plan.contains("data-held") && !plan.contains("web.1"), "{plan}");
}

#[test]
fn a_holder_is_leaving_while_its_update_is_about_to_stop_it() {
    let moved =
        "service web SHARE\nservice db SHARE\nchange db mount=\ntask db.1 @a running rev=old";
    for (state, code) in [("updating", "waits-for-writer"), ("paused", "data-held")] {
        let lines = format!("{moved}\nupdate db {state} since=11:59:59\n{WAITING}");
        let plan = plan_of(&strangers(&lines), "web");
        assert!(plan.contains(code) && !plan.contains("running web.1"), "{plan}");
    }
}

#[test]
fn of_two_services_that_want_the_data_at_once_only_one_starts() {
    let both = "service web SHARE\nservice db SHARE";
    let view = strangers(both);
    for name in ["web", "db"] {
        assert!(plan_of(&view, name).contains(&format!("create {name}.1 ready")));
    }

    let waiting = format!("{both}\n{WAITING}\ntask db.1 @a ready desired=ready age=1s");
    let starts = |lines: &str| {
        let view = strangers(lines);
        ["web", "db"].map(|name| plan_of(&view, name).contains(&format!("running {name}.1")))
    };
    assert_eq!(starts(&waiting).iter().filter(|it| **it).count(), 1);

    // The one that had the data keeps it through a restart.
    for (name, expected) in [("web", [true, false]), ("db", [false, true])] {
        let crashed = format!("task {name}.1 @a failed desired=shutdown ran=60s age=20s");
        assert_eq!(starts(&format!("{both}\n{crashed}\n{}", &waiting[both.len()..])), expected);
    }
}

#[test]
fn only_a_waiting_service_is_decided_again_for_the_task_of_another() {
    let waits = "reason web orchestrator waits-for-writer since=11:59:59 count=1 waiting";
    let lines = format!("service web SHARE\nservice cron SHARE\nservice db\n{waits}");
    let view = fixture(&cluster(&lines)).view;
    let mut dirty = BTreeSet::new();
    Orchestrator::mark(&view, &StateEvent::Service(service_id("db")), &mut dirty);
    assert_eq!(dirty, BTreeSet::from(["web", "db"].map(service_id)));

    let name = types::writable_data::DataName::Directory("/mnt/db".into());
    assert_eq!(view.services_mounting(&name), BTreeSet::from(["web", "cron"].map(service_id)));
}

#[test]
fn a_global_service_that_moves_to_another_node_waits_for_its_old_task() {
    let service = "service web global SHARE constraint=node.hostname==b";
    let plan = |old: &str| plan_of(&fixture(&cluster(&format!("{service}\n{old}"))).view, "web");
    let waits = "still writes to directory /mnt/db";

    assert!(!plan("").contains(waits));
    for old in ["task web.a @a running", "task web.a @a running desired=shutdown"] {
        assert!(plan(old).contains(waits), "{old}: {}", plan(old));
    }
}
