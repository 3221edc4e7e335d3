//! Scheduler tests, written as a text fixture and the expected placements.

use base::IdGenerator;
use state::{Decider, DecisionContext};
use testkit::{assert_text, fixture, print_plan};

use crate::Scheduler;

fn check(text: &str, want: &str) {
    let fixture = fixture(&format!("now 12:00:00\n{text}"));
    let mut ids = IdGenerator::new(1);
    let mut ctx = DecisionContext {
        view: &fixture.view,
        now: fixture.now,
        silent: &Default::default(),
        unheard: &Default::default(),
        disconnected: &Default::default(),
        ids: &mut ids,
    };
    let plan = Scheduler::decide(&mut ctx, ());
    assert_text(&print_plan(&fixture.view, &plan), want);
}

#[test]
fn tasks_spread_evenly_and_fill_the_least_loaded_node_first() {
    check(
        "node a ready
         node b ready
         node c ready
         service db replicas=1
         task db.1 @a running
         service web replicas=4
         task web.1 pending
         task web.2 pending
         task web.3 pending
         task web.4 pending",
        "assign web.1@b web.2@c web.3@a web.4@b",
    );
}

#[test]
fn a_stop_first_replacement_stays_on_its_node_despite_the_limit_per_node() {
    let text = "node a ready
         node b ready
         service web replicas=1 max=1
         change web image=nginx:2
         update web updating since=11:59:00
         task web.1 @a running rev=old
         task web.1 pending desired=DESIRED";
    // The spare node has as many tasks of another service.
    let text = format!("{text}\nservice db replicas=1\ntask db.1 @b running");
    check(&text.replace("DESIRED", "ready"), "assign web.1@a");
    check(&text.replace("DESIRED", "running"), "assign web.1@b");
}

#[test]
fn own_tasks_count_before_all_tasks() {
    check(
        "node a ready
         node b ready
         service db replicas=3
         task db.1 @b running
         task db.2 @b running
         service web replicas=2
         task web.1 @a running
         task web.2 pending",
        "assign web.2@b",
    );
}

#[test]
fn each_filter_explains_itself() {
    check(
        "node a down
         node b ready drain
         node c ready cpu=1
         node d ready label.zone=x cpu=0.1
         node e ready label.zone=x arch=aarch64
         node f ready label.zone=x
         service web replicas=2 constraint=node.labels.zone==x reserve.cpu=0.5 platform=amd64 max=1
         task web.1 @f running
         task web.2 pending",
        "reason web no-suitable-node x1 no suitable node (2 nodes not available for new tasks; \
         insufficient resources on 1 node; scheduling constraints not satisfied on 1 node; \
         unsupported platform on 1 node; max replicas per node limit exceed on 1 node)
         note unplaced web 1 tasks: no suitable node (2 nodes not available for new tasks; \
         insufficient resources on 1 node; scheduling constraints not satisfied on 1 node; \
         unsupported platform on 1 node; max replicas per node limit exceed on 1 node)",
    );
}

#[test]
fn a_plan_counts_its_own_placements() {
    check(
        "node a ready cpu=1
         node b ready cpu=0.5
         service web replicas=4 reserve.cpu=0.5
         task web.1 pending
         task web.2 pending
         task web.3 pending
         task web.4 pending",
        "assign web.1@a web.2@b web.3@a
         reason web no-suitable-node x1 no suitable node (insufficient resources on 2 nodes)
         note unplaced web 1 tasks: no suitable node (insufficient resources on 2 nodes)",
    );
}

#[test]
fn preferences_even_out_the_branches() {
    check(
        "node a ready label.zone=x
         node b ready label.zone=x
         node c ready label.zone=x
         node d ready label.zone=y
         service web replicas=4 spread=node.labels.zone
         task web.1 pending
         task web.2 pending
         task web.3 pending
         task web.4 pending",
        "assign web.1@a web.2@d web.3@b web.4@d",
    );
}

#[test]
fn thousands_of_preferences_fit_on_a_small_stack() {
    let preferences = "spread=node.labels.zone ".repeat(types::limits::LIST_ENTRIES_MAX);
    let cluster = format!("node a ready\nservice web replicas=1 {preferences}\ntask web.1 pending");
    let thread = std::thread::Builder::new().stack_size(256 << 10);
    thread.spawn(move || check(&cluster, "assign web.1@a")).unwrap().join().unwrap();
}

#[test]
fn a_preference_that_names_no_label_changes_nothing() {
    check(
        "node a ready label.zone=x
         node b ready label.zone=y
         service web replicas=2 spread=zone
         task web.1 pending
         task web.2 pending",
        "assign web.1@a web.2@b",
    );
}

#[test]
fn a_node_where_the_template_failed_is_tried_last() {
    for state in ["rejected", "failed"] {
        let text = format!(
            "node a ready
             node b ready
             service web replicas=2
             tally web.1 attempts=1
             task web.1 @a {state} desired=shutdown
             task web.1 pending
             task web.2 @b running"
        );
        check(&text, "assign web.1@b");
    }
}

#[test]
fn an_update_avoids_a_node_where_a_working_version_did_not_start() {
    let text = "now 12:00:00
         node a ready
         node b ready
         service web replicas=2
         change web image=new
         update web updating since=11:59:59
         task web.1 @a failed desired=shutdown rev=old ran=RAN
         task web.1 pending
         task web.2 @b running rev=old ran=5s";
    check(&text.replace("RAN", "1s"), "assign web.1@b");
    check(&text.replace("RAN", "600s"), "assign web.1@a");
}

#[test]
fn nodes_that_have_the_image_are_preferred() {
    check(
        "node a ready
         node b ready image=docker.io/library/mine:1
         service web replicas=1 image=mine:1
         task web.1 pending",
        "assign web.1@b",
    );
}

#[test]
fn global_tasks_are_confirmed_on_their_node() {
    check(
        "node a ready
         node b ready cpu=0.1
         service web global reserve.cpu=0.5
         task web.a pending
         task web.b pending",
        "assign web.a@a
         reason web no-suitable-node x1 no suitable node (insufficient resources on 1 node)
         note unplaced web 1 tasks: no suitable node (insufficient resources on 1 node)",
    );
}

#[test]
fn an_empty_queue_is_no_work() {
    check("node a ready\nservice web replicas=1\ntask web.1 @a running", "");
}

#[test]
fn an_empty_cluster_is_reported() {
    check(
        "service web replicas=1\ntask web.1 pending",
        "reason web no-suitable-node x1 no suitable node (the cluster has no nodes)
         note unplaced web 1 tasks: no suitable node (the cluster has no nodes)",
    );
}

#[test]
fn replicas_that_cannot_be_placed_do_not_ask_again_at_once() {
    let fixture = testkit::fixture(
        "node a ready cpu=0.1
         service web replicas=4 reserve.cpu=0.5
         task web.1 pending
         task web.2 pending
         task web.3 pending
         task web.4 pending",
    );
    let mut ids = base::IdGenerator::new(1);
    let mut ctx = DecisionContext {
        view: &fixture.view,
        now: fixture.now,
        silent: &Default::default(),
        unheard: &Default::default(),
        disconnected: &Default::default(),
        ids: &mut ids,
    };
    let plan = crate::decide_queue(&mut ctx, 2);
    assert!(!plan.more, "the other replicas lack the same");
    assert!(plan.notes.iter().any(|note| note.text.starts_with("web 4 tasks:")), "{plan:?}");
}

#[test]
fn a_reason_is_written_once_rewritten_rarely_and_taken_back() {
    let text = |known: &str, node: &str| {
        format!(
            "node a {node}
             service web replicas=1
             {known}
             task web.1 pending"
        )
    };
    let message = "no suitable node (1 node not available for new tasks)";
    let note = format!("note unplaced web 1 tasks: {message}");
    let known = |since: &str, count: u64, message: &str| {
        format!("reason web scheduler no-suitable-node since={since} count={count} {message}")
    };
    let written = format!("reason web no-suitable-node x1 {message}\n{note}");
    for (known, node, want) in [
        (String::new(), "down", written.clone()),
        (known("11:00:00", 1, message), "down", note.clone()),
        (known("11:59:56", 2, message), "down", format!("wake 12:00:01\n{note}")),
        (known("11:59:56", 1, "another"), "down", format!("wake 12:00:01\n{note}")),
        (known("11:59:55", 2, message), "down", written),
        (known("11:59:59", 1, message), "ready", "assign web.1@a\nreason web cleared".into()),
    ] {
        check(&text(&known, node), &want);
    }
}

#[test]
fn the_reason_is_cleared_when_no_task_is_pending() {
    check(
        "node a ready
         service web replicas=1
         reason web scheduler no-suitable-node since=11:59:59 count=1 gone by
         reason web orchestrator task-failing since=11:59:59 count=1 stays
         task web.1 @a running",
        "reason web cleared",
    );
}

#[test]
fn a_global_task_may_take_all_of_its_node() {
    check(
        "node a ready cpu=2
         node b ready cpu=2
         service db replicas=1 reserve.cpu=0.5
         task db.1 @b running
         service web global reserve.cpu=2
         task web.a pending
         task web.b pending",
        "assign web.a@a
         reason web no-suitable-node x1 no suitable node (insufficient resources on 1 node)
         note unplaced web 1 tasks: no suitable node (insufficient resources on 1 node)",
    );
}

#[test]
fn generic_resources_are_counted_and_never_given_twice() {
    check(
        "now 12:00:00
         node a ready has.gpu=3
         node b ready has.gpu=1
         service old replicas=1 reserve.gpu=1
         service web replicas=3 reserve.gpu=2
         task old.1 @a running
         task web.1 pending
         task web.2 pending",
        "assign web.1@a
         reason web no-suitable-node x1 no suitable node (insufficient resources on 2 nodes)
         note unplaced web 1 tasks: no suitable node (insufficient resources on 2 nodes)",
    );
}

#[test]
fn tasks_go_where_their_devices_are() {
    check(
        "now 12:00:00
         node a ready
         node b ready device=vendor.com/gpu=0
         service web replicas=1 device=vendor.com/gpu=0
         task web.1 pending",
        "assign web.1@b",
    );
    check(
        "now 12:00:00
         node a ready
         service web replicas=1 device=vendor.com/gpu=0
         task web.1 pending",
        "reason web no-suitable-node x1 no suitable node (missing device on 1 node)
         note unplaced web 1 tasks: no suitable node (missing device on 1 node)",
    );
}

#[test]
fn service_affinity_and_anti_affinity_are_honoured() {
    let text = |constraint: &str| {
        format!(
            "now 12:00:00
             node a ready
             node b ready
             service db replicas=1
             service web replicas=1 constraint={constraint}
             task db.1 @b running
             task web.1 pending"
        )
    };
    check(&text("service==db"), "assign web.1@b");
    check(&text("service!=db"), "assign web.1@a");
    // Placements in this same plan count too.
    let both = text("service!=db").replace("task db.1 @b running", "task db.1 pending");
    check(&both, "assign db.1@a web.1@b");
    check(&both.replace("service!=db", "service==db"), "assign db.1@a web.1@a");
}

#[test]
fn a_soft_constraint_counts_where_there_is_a_choice() {
    let text = "now 12:00:00
         node a ready
         node b ready label.disk=ssd
         node c ready label.disk=ssd
         service busy replicas=2
         service web replicas=1 constraint=SOFT
         task busy.1 @b running
         task busy.2 @c running
         task web.1 pending";
    check(&text.replace("SOFT", "soft:node.labels.disk==ssd"), "assign web.1@b");
    check(&text.replace("SOFT", "soft:node.labels.disk==tape"), "assign web.1@a");
}

#[test]
fn tasks_of_two_templates_share_the_limit_of_a_node() {
    check(
        "node a ready
         service web replicas=3 max=2
         change web image=nginx:2
         task web.1 pending rev=old
         task web.2 pending rev=old
         task web.3 pending",
        "assign web.1@a web.2@a
         reason web no-suitable-node x1 no suitable node \
         (max replicas per node limit exceed on 1 node)
         note unplaced web 1 tasks: no suitable node \
         (max replicas per node limit exceed on 1 node)",
    );
}

#[test]
fn a_node_with_a_full_disk_only_gets_tasks_that_fit_nowhere_else() {
    let text = "node a ready full
         node b ready
         service web replicas=3 max=MAX
         task web.1 pending
         task web.2 pending
         task web.3 pending";
    check(&text.replace("MAX", "3"), "assign web.1@b web.2@b web.3@b");
    check(&text.replace("MAX", "2"), "assign web.1@b web.2@b web.3@a");
}

#[test]
fn a_failure_counts_against_a_node_and_a_reboot_does_not() {
    let text = "node a ready
         node b ready
         service web replicas=2
         tally web.1 attempts=1
         task web.1 @a failed desired=shutdown error=ERROR
         task web.1 pending
         task web.2 @b running";
    check(&text.replace("ERROR", "crashed"), "assign web.1@b");
    check(&text.replace("ERROR", "rebooted"), "assign web.1@a");
}
