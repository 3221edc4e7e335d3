//! Orchestrator tests, written as a text fixture and the expected plan.

mod dependencies;
mod drain_and_rebalance;
mod holds;
mod jobs;
mod lost_nodes;
mod outcomes;
mod paused;
mod preparation;
mod retries;
mod secret_drivers;
mod secrets;
mod shares;
mod single_writer;
mod stack_rollback;
mod unhealthy;
mod unknown_writers;
mod updates;

use base::{IdGenerator, Timestamp};
use state::{Decider, DecisionContext, Plan, Snapshot};
use testkit::{assert_text, fixture, print_plan, service_id};

use crate::Orchestrator;

fn check(text: &str, want: &str) {
    assert_text(&decided(text), want);
}

fn decided(text: &str) -> String {
    let fixture = fixture(text);
    print_plan(&fixture.view, &plan(&fixture.view, fixture.now))
}

fn plan(view: &Snapshot, now: Timestamp) -> Plan {
    let mut ids = IdGenerator::new(1);
    let mut ctx = DecisionContext {
        view,
        now,
        silent: &Default::default(),
        unheard: &Default::default(),
        disconnected: &Default::default(),
        ids: &mut ids,
    };
    Orchestrator::decide(&mut ctx, service_id("web"))
}

#[test]
fn a_new_service_gets_its_slots_in_one_change() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=5",
        "create web.1..5 running
         note scaled-up web 0 -> 5",
    );
}

#[test]
fn free_slot_numbers_are_filled_first() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=4
         task web.2 @a running
         task web.5 @a running",
        "create web.1 web.3 running
         note scaled-up web 2 -> 4",
    );
}

#[test]
fn scale_down_prefers_crowded_nodes() {
    check(
        "now 12:00:00
         node a ready
         node b ready
         service web replicas=2
         task web.1 @a running
         task web.2 @a running
         task web.3 @b running",
        "remove web.2        # second copy on a
         note scaled-down web 3 -> 2",
    );
}

#[test]
fn scale_down_takes_what_does_not_run_first() {
    check(
        "now 12:00:00
         node a ready
         node b ready
         service web replicas=2
         task web.1 @a starting
         task web.2 @b running
         task web.3 @b running",
        "remove web.1
         note scaled-down web 3 -> 2",
    );
}

#[test]
fn a_removed_service_stops_its_tasks_and_deletes_what_never_ran() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=3
         task web.1 @a running
         task web.2 pending
         task web.3 @a failed
         gone web",
        "remove web.1
         delete web.2 web.3",
    );
}

#[test]
fn an_ended_task_is_replaced_after_the_delay() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=1 delay=5s
         task web.1 @a failed exit=1",
        "create web.1 ready
         shutdown web.1
         tally web.1 attempts=1 resume=12:00:05
         wake 12:00:05",
    );
}

#[test]
fn a_task_that_fails_in_its_preparation_is_replaced_when_its_delay_is_over() {
    let base = "now 12:00:00
         node a ready
         service web replicas=1 delay=5s
         tally web.1 attempts=1 resume=12:00:04
         task web.1 @a failed desired=shutdown age=6s
         task web.1 @a rejected desired=ready age=5s";
    let keeps_ending = "reason web task-failing x1 task web.1 cannot start: the task exited";
    check(base, &format!("{keeps_ending}\nwake 12:00:04"));
    check(
        &base.replace("12:00:04", "12:00:00"),
        &format!(
            "create web.1 ready
             shutdown web.1
             tally web.1 attempts=2 resume=12:00:05
             {keeps_ending}
             wake 12:00:05"
        ),
    );
}

#[test]
fn a_task_that_runs_until_its_node_is_lost_ends_the_back_off() {
    for (state, is_reset) in [("running", true), ("starting", false)] {
        let plan = decided(&format!(
            "now 12:00:00
             node a down
             node b ready
             service web replicas=1 delay=5s
             tally web.1 attempts=7 resume=11:59:50
             task web.1 @a {state} age=10s"
        ));
        assert!(plan.contains("create web.1"), "{plan}");
        assert_eq!(plan.contains("tally web.1 attempts=0"), is_reset, "{plan}");
    }
}

#[test]
fn failures_in_a_row_wait_longer_each_time() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=1 delay=5s
         tally web.1 attempts=5 resume=11:59:50
         task web.1 @a failed age=10s",
        "create web.1 ready\n         shutdown web.1\n         tally web.1 attempts=6 \
         resume=12:00:40\n         reason web task-failing x1 task web.1 keeps exiting: the task \
         exited\n         wake 12:00:40",
    );
}

#[test]
fn a_task_that_may_not_restart_is_reported_on_the_service() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=1 restart=none
         task web.1 @a failed",
        "reason web task-failing x1 task web.1 exited and will not be restarted: the task exited",
    );
    check(
        "now 12:00:00
         node a ready
         service web replicas=1 restart=on-failure
         task web.1 @a complete",
        "",
    );
}

#[test]
fn a_replacement_waits_for_its_time_and_its_predecessor() {
    let base = "now 12:00:00
         node a ready since=7200s
         service web replicas=1
         tally web.1 attempts=1 resume=12:00:03
         task web.1 @a running desired=shutdown age=2s
         task web.1 @a ready desired=ready age=2s";
    check(base, "reason web task-failing x1 task web.1 keeps exiting\n         wake 12:00:03");
    check(
        &base.replace("resume=12:00:03", "resume=11:59:00"),
        "reason web task-failing x1 task web.1 keeps exiting\n         wake 12:01:08",
    );
    check(
        &base.replace("resume=12:00:03", "resume=11:59:00").replace("@a running", "@a shutdown"),
        "running web.1\n         reason web task-failing x1 task web.1 keeps exiting",
    );
}

#[test]
fn tasks_on_nodes_that_are_down_are_replaced_at_once() {
    check(
        "now 12:00:00
         node a down
         node b ready
         node c ready
         service web replicas=3
         task web.1 @a running
         task web.2 @b running
         task web.3 @a running",
        "create web.1 web.3 ready
         note displaced web task web.1 leaves its node
         note displaced web task web.3 leaves its node",
    );
}

#[test]
fn a_task_leaves_a_node_that_no_longer_satisfies_its_constraints() {
    check(
        "now 12:00:00
         node a ready label.zone=y
         service web replicas=1 constraint=node.labels.zone==x
         task web.1 @a running",
        "create web.1 ready
         shutdown web.1
         note displaced web task web.1 leaves its node",
    );
}

#[test]
fn global_services_have_a_task_on_every_eligible_node() {
    check(
        "now 12:00:00
         node a ready label.zone=x
         node b ready label.zone=x drain
         node c ready label.zone=x pause
         node d ready
         node e ready label.zone=x
         service web global constraint=node.labels.zone==x
         task web.b @b running
         task web.c @c running
         task web.d @d running
         task web.e @e running",
        "create web.a running
         shutdown web.b web.d",
    );
}

#[test]
fn a_global_task_on_a_down_node_waits_for_it() {
    check(
        "now 12:00:00
         node a down
         service web global
         task web.a @a running",
        "",
    );
}

#[test]
fn an_update_replaces_one_slot_at_a_time() {
    let base = "now 12:00:00
         node a ready
         service web replicas=3
         change web image=nginx:2
         task web.1 @a running rev=old
         task web.2 @a running rev=old
         task web.3 @a running rev=old";
    check(
        base,
        "create web.1 ready
         update web updating update in progress
         note updating web 3 slots left",
    );
    let mid = base.replace("task web.1 @a running rev=old", "task web.1 @a starting");
    check(&mid, "update web updating update in progress\nwake 12:10:00");
}

#[test]
fn a_changed_placement_moves_only_what_must_move() {
    check(
        "now 12:00:00
         node a ready label.zone=x
         node b ready
         service web replicas=2
         change web constraint=node.labels.zone==x
         task web.1 @a running rev=old
         task web.2 @b running rev=old",
        "create web.2 ready
         update web updating update in progress
         note updating web 1 slots left",
    );
}

#[test]
fn an_update_pauses_when_its_task_fails() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=2 restart=none
         change web image=broken
         update web updating since=11:58:00
         task web.1 @a rejected
         task web.2 @a running rev=old",
        "update web paused update paused due to failure or early termination of task \
         web.1\n         reason web task-failing x1 task web.1 cannot start and will not be tried \
         again: the task exited",
    );
}

#[test]
fn history_is_kept_up_to_the_limit() {
    check(
        "now 12:00:00
         limit 1
         node a ready
         service web replicas=1
         task web.1 @a failed desired=shutdown
         task web.1 @a failed desired=shutdown
         task web.1 @a failed desired=shutdown
         task web.1 @a running",
        "delete web.1 web.1",
    );
}

#[test]
fn a_task_being_removed_is_deleted_once_it_has_stopped() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=1
         task web.1 @a running
         task web.2 @a shutdown desired=remove
         task web.3 @a running desired=remove
         task web.4 pending desired=remove
         task web.5 @lost running desired=remove",
        "delete web.2 web.4 web.5",
    );
}

#[test]
fn a_surplus_task_of_a_slot_is_stopped() {
    check(
        "now 12:00:00
         node a ready
         node b ready
         service web replicas=1
         task web.1 @a running
         task web.1 @b running",
        "shutdown web.1",
    );
}

#[test]
fn a_task_given_up_on_a_down_node_is_replaced_elsewhere_or_once_the_node_is_back() {
    check(
        "now 12:00:00
         node a down
         node b ready
         service web replicas=1
         task web.1 @a orphaned",
        "create web.1 ready
         shutdown web.1",
    );
    let global = |state: &str| {
        format!(
            "now 12:00:00
             node a {state}
             node b ready
             service web global
             task web.a orphaned
             task web.b running"
        )
    };
    check(&global("down"), "");
    check(
        &global("ready"),
        "create web.a ready
         shutdown web.a",
    );
}

/// A slot whose first task has failed and whose second one waits; before it, one known reason.
fn failing(reason: &str) -> String {
    format!(
        "now 12:00:00
         node a ready
         service web replicas=1 delay=60s
         {reason}
         tally web.1 attempts=1 resume=12:00:30
         task web.1 @a failed desired=shutdown age=30s
         task web.1 @a accepted desired=ready age=20s"
    )
}

const FAILS: &str = "task web.1 keeps exiting: the task exited";

#[test]
fn a_reason_of_another_code_is_written_at_once() {
    let written = format!("reason web task-failing x1 {FAILS}\nwake 12:00:30");
    for known in ["", "reason web orchestrator update-paused since=12:00:00 count=1 paused"] {
        check(&failing(known), &written);
    }
}

#[test]
fn a_reason_of_the_same_code_is_rewritten_every_five_seconds_at_most() {
    let known = |since: &str, count: u64, text: &str| {
        format!("reason web orchestrator task-failing since={since} count={count} {text}")
    };
    for (known, want) in [
        (known("11:00:00", 1, FAILS), "wake 12:00:30".to_owned()),
        (known("11:59:56", 1, "another text"), "wake 12:00:01".to_owned()),
        (known("11:59:56", 2, FAILS), "wake 12:00:01".to_owned()),
        (known("11:59:55", 2, FAILS), format!("reason web task-failing x1 {FAILS}\nwake 12:00:30")),
    ] {
        check(&failing(&known), &want);
    }
}

#[test]
fn a_reason_is_cleared_once_the_task_has_run_for_a_while() {
    let text = |age: &str| {
        format!(
            "now 12:00:00
             node a ready
             service web replicas=1
             reason web orchestrator task-failing since=11:00:00 count=1 {FAILS}
             tally web.1 attempts=3
             task web.1 @a failed desired=shutdown age=90s
             task web.1 @a running age={age}"
        )
    };
    check(&text("9s"), "wake 12:00:01");
    check(&text("10s"), "reason web cleared");
}

#[test]
fn a_reason_counts_the_slots_that_fail_and_names_the_first() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=3 restart=none
         task web.1 @a running
         task web.2 @a failed
         task web.3 @a rejected",
        "reason web task-failing x2 task web.2 exited and will not be restarted: the task exited",
    );
}

#[test]
fn a_reboot_uses_up_no_restart_attempt() {
    let text = "now 12:00:00
         node a ready
         service web replicas=1 attempts=1
         tally web.1 attempts=1 times=1
         task web.1 @a failed error=ERROR";
    assert!(!decided(&text.replace("ERROR", "crashed")).contains("create"));
    assert!(decided(&text.replace("ERROR", "rebooted")).contains("create web.1"));
}
