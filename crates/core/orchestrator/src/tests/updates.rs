//! Updates and rollbacks.

use state::Change;
use types::TaskState;

use super::{check, decided};

const THREE: &str = "now 12:00:00
     node a ready
     service web replicas=3 SETTINGS
     change web image=nginx:2
     update web updating since=11:58:00
     task web.1 @a running rev=old
     task web.2 @a running rev=old
     task web.3 @a running rev=old";

fn with(settings: &str) -> String {
    THREE.replace("SETTINGS", settings)
}

#[test]
fn replacements_respect_parallelism() {
    check(
        &with("update.parallelism=2"),
        "create web.1..2 ready
         note updating web 3 slots left",
    );
    check(
        &with("update.parallelism=0"),
        "create web.1..3 ready
         note updating web 3 slots left",
    );
}

/// Replacing it leaves the slot without a task, as if it had been running.
#[test]
fn a_task_about_to_run_counts_against_parallelism() {
    let text = "now 12:00:00
         node a ready since=7200s
         service web replicas=3
         change web image=nginx:2
         update web updating since=11:59:58
         task web.1 @a running rev=old
         task web.2 @a running rev=old
         task web.3 @a starting rev=old desired=shutdown
         task web.3 pending age=1s";
    check(text, "wake 12:09:59");
}

/// Its predecessor has exited, so this slot uses up the parallelism.
#[test]
fn an_update_waits_for_a_successor_that_is_told_to_run_just_now() {
    let text = "now 12:00:00
         node a ready
         service web replicas=3
         change web image=nginx:2
         update web updating since=11:59:58
         task web.1 @a running rev=old
         task web.2 @a shutdown rev=old desired=shutdown
         task web.2 @a ready rev=old desired=ready
         task web.3 @a running rev=old";
    check(text, "running web.2");
}

#[test]
fn a_successor_that_starts_first_has_its_predecessor_beside_it() {
    let text = with("update.order=start-first");
    check(&text, "create web.1 running\nnote updating web 3 slots left");
    let starting = format!("{text}\ntask web.1 @a starting age=3s");
    check(&starting, "wake 12:09:57");
    // A replacement that exits at once has not displaced its predecessor.
    check(&format!("{text}\ntask web.1 @a running age=0s ran=0s"), "wake 12:00:01");
    let running = format!("{text}\ntask web.1 @a running age=3s ran=3s");
    check(
        &running,
        "create web.2 running
         shutdown web.1
         note updating web 2 slots left",
    );
}

#[test]
fn the_older_of_two_possibly_running_tasks_stays() {
    let text = "now 12:00:00
         node a ready
         service web replicas=1 update.order=start-first
         change web image=nginx:2
         update web updating since=11:59:50
         task web.1 @a starting rev=old age=20s
         task web.1 @a starting rev=old age=5s
         task web.1 @a assigned age=1s";
    let fixture = testkit::fixture(text);
    let plan = super::plan(&fixture.view, fixture.now);
    let stopped =
        plan.change_sets.iter().flat_map(|atom| &atom.changes).find_map(|change| match change {
            Change::SetDesiredState { desired: TaskState::Shutdown, tasks } => Some(tasks.clone()),
            _ => None,
        });
    let mut by_age: Vec<_> = fixture.view.tasks().collect();
    by_age.sort_by_key(|task| task.meta.created);
    assert_eq!(stopped, Some(vec![by_age[1].id]));
}

/// A task that waits to be started does no work, whatever its template.
#[test]
fn a_running_task_is_not_stopped_for_a_pending_one() {
    let text = "now 12:00:00
         node a ready
         service web replicas=1 update.order=start-first
         change web image=nginx:2
         update web updating since=11:59:58
         task web.1 @a ready desired=ready age=20s
         task web.1 @a running rev=old age=0s ran=0s";
    check(text, "create web.1 running\nshutdown web.1\nnote updating web 1 slots left");
}

#[test]
fn after_a_rollback_the_old_task_is_simply_the_current_one_again() {
    let text = "now 12:00:00
         node a ready
         service web replicas=1 update.order=start-first rollback.order=start-first
         update web rollback_started since=11:59:58
         task web.1 @a running age=3600s ran=3600s
         task web.1 @a failed rev=old age=3s";
    check(text, "shutdown web.1");
}

#[test]
fn a_blocked_start_first_replacement_falls_back_to_stop_first() {
    let text = format!(
        "{}\ntask web.1 pending age=AGE",
        with("update.order=start-first port=80").replace("image=nginx:2", "image=nginx:2 port=81")
    );
    check(&text.replace("AGE", "4s"), "wake 12:00:01");
    let plan = decided(&text.replace("AGE", "5s"));
    assert!(plan.contains("create web.1 ready"), "{plan}");

    let prepared = "@a preparing desired=ready age=1s cause=awaits-ports";
    let plan = decided(&text.replace("pending age=AGE", prepared));
    assert!(plan.contains("shutdown web.1") && !plan.contains("running web.1"), "{plan}");
}

/// Its node may be ahead of its reports, so stopping it could stop a running task.
#[test]
fn an_unreported_task_may_be_running_too() {
    let text = with("update.order=start-first replicas=1").replace(
        "task web.1 @a running rev=old
     task web.2 @a running rev=old
     task web.3 @a running rev=old",
        "task web.1 @a assigned rev=old",
    );
    check(&text, "create web.1 running\nnote updating web 1 slots left");
    check(&format!("{text}\ntask web.1 @a starting age=3s"), "wake 12:09:57");
}

/// Otherwise a parallelism of one would block the update completely.
#[test]
fn a_slot_that_keeps_failing_holds_nothing_up_where_failures_do_not_count() {
    let text = format!(
        "{}
         task web.1 @a failed desired=shutdown age=20s
         task web.1 @a starting age=3s",
        with("update.action=continue").replace(
            "task web.1 @a running rev=old",
            "task web.1 @a shutdown desired=shutdown rev=old age=60s"
        )
    );
    check(
        &text,
        "create web.2 ready
         wake 12:09:57
         note updating web 2 slots left",
    );
}

#[test]
fn a_paused_node_keeps_its_global_task_and_no_update_waits_for_it() {
    let text = "now 12:00:00
         node a ready pause
         node b ready
         service web global
         change web image=nginx:2
         update web updating since=11:58:00
         task web.a @a running rev=old
         task web.b @b running age=60s ran=60s";
    check(text, "update web completed update completed");
    check(
        &text.replace("ready pause", "ready"),
        "create web.a ready
         note updating web 1 slots left",
    );
}

#[test]
fn the_next_slot_waits_for_the_delay() {
    let text = format!(
        "{}\ntask web.1 @a running age=4s ran=4s",
        with("update.delay=10s")
            .replace("task web.1 @a running", "task web.1 @a shutdown desired=shutdown")
    );
    check(&text, "wake 12:00:06");
    check(
        &text.replace("age=4s ran=4s", "age=10s ran=10s"),
        "create web.2 ready
         note updating web 2 slots left",
    );
}

/// All tasks are new, and the last one has run for `age`.
fn last(age: &str, settings: &str) -> String {
    with(settings).replace("rev=old", "age=60s ran=60s").replace(
        "task web.3 @a running age=60s ran=60s",
        &format!("task web.3 @a running age={age} ran={age}"),
    )
}

#[test]
fn an_update_is_over_when_the_last_task_has_been_watched() {
    check(&last("3s", ""), "wake 12:00:02");
    check(&last("5s", ""), "update web completed update completed");
    check(&last("5s", "update.monitor=20s"), "wake 12:00:15");
}

const FAILED: &str = "task web.1 @a failed ran=2s age=50s";

fn failing(settings: &str) -> String {
    with(settings).replace("task web.1 @a running rev=old", FAILED)
}

const REASON: &str =
    "reason web task-failing x1 task web.1 exited and will not be restarted: the task exited";

#[test]
fn one_failure_pauses_where_none_is_allowed() {
    check(
        &failing("restart=none"),
        &format!(
            "update web paused update paused due to failure or early termination of task web.1
             {REASON}"
        ),
    );
    // A task that outlasted the monitor period doesn't fail the update.
    let late = failing("restart=none").replace("ran=2s", "ran=6s");
    check(
        &late,
        &format!(
            "create web.2 ready
             {REASON}
             note updating web 2 slots left"
        ),
    );
}

#[test]
fn failures_up_to_the_ratio_and_with_continue_do_not_stop_an_update() {
    // One of three is a third, and not more.
    for settings in ["update.ratio=0.3333333333333333", "update.action=continue"] {
        check(
            &failing(&format!("restart=none {settings}")),
            &format!(
                "create web.2 ready
                 {REASON}
                 note updating web 2 slots left"
            ),
        );
    }
}

#[test]
fn restarts_end_with_the_number_that_the_policy_allows() {
    let text = "now 12:00:00
         node a ready
         service web replicas=1 attempts=2 delay=5s
         tally web.1 attempts=1 times=TIMES
         task web.1 @a failed age=5s";
    assert!(decided(&text.replace("TIMES", "1")).contains("create web.1 ready"));
    assert!(!decided(&text.replace("TIMES", "2")).contains("create"));
}

#[test]
fn a_failure_rolls_back_where_the_service_says_so() {
    check(
        &failing("restart=none update.action=rollback"),
        "roll back web update rolled back due to failure or early termination of task web.1",
    );
    // Nothing is left to go back to.
    let first =
        failing("restart=none update.action=rollback").replace("change web", "# change web");
    check(
        &first.replace(" rev=old", ""),
        &format!(
            "update web paused update paused due to failure or early termination of task web.1 (it \
             cannot be rolled back: a previous spec of web does not exist)\n             {REASON}"
        ),
    );
}

#[test]
fn a_rollback_has_its_own_settings_and_ends_in_its_own_states() {
    let text = with("rollback.parallelism=2 update.parallelism=1")
        .replace("web updating", "web rollback_started");
    check(
        &text,
        "create web.1..2 ready
         note updating web 3 slots left",
    );
    let done = last("5s", "").replace("web updating", "web rollback_started");
    check(&done, "update web rollback_completed rollback completed");
    let failed = failing("restart=none").replace("web updating", "web rollback_started");
    check(
        &failed,
        &format!(
            "update web rollback_paused rollback paused due to failure or early termination of \
             task web.1
             {REASON}"
        ),
    );
}

#[test]
fn a_rollback_keeps_the_task_that_still_does_the_work() {
    // The third template is as the first was; the second one's task never came to run.
    check(
        "now 12:00:00
         node a ready
         service web replicas=1 update.order=start-first
         change web image=broken
         task web.1 @a running rev=old
         task web.1 @a starting age=20s
         change web image=nginx:1
         update web rollback_started since=11:59:50",
        "shutdown web.1
         note updating web 1 slots left",
    );
}

#[test]
fn a_task_that_never_starts_fails_the_update_with_the_reason() {
    let text = "now 12:00:00
         node a ready
         service web replicas=2 label.shoal.update-deadline=90s
         reason web scheduler no-suitable-node since=11:59:00 count=1 no suitable node (x)
         change web image=nginx:2
         update web updating since=11:58:00
         task web.1 pending age=AGE
         task web.1 @a shutdown desired=shutdown rev=old age=100s
         task web.2 @a running rev=old";
    check(&text.replace("AGE", "80s"), "wake 12:00:10");
    check(
        &text.replace("AGE", "90s"),
        "update web paused update paused: task web.1 is still pending: no suitable node (x)",
    );
    let patient = text.replace("AGE", "90s").replace("deadline=90s", "deadline=0");
    check(&patient, "");
}

#[test]
fn a_paused_update_waits_for_a_user() {
    check(
        &with("").replace("web updating", "web paused"),
        "reason web update-paused x1 as it stood",
    );
}

#[test]
fn an_unschedulable_task_does_not_block_the_others() {
    check(
        "now 12:00:00
         node a ready
         service web replicas=2
         change web image=nginx:2
         update web updating since=11:58:00
         task web.1 pending age=10s
         task web.2 @a running rev=old",
        "create web.2 ready
         wake 12:09:50
         note updating web 1 slots left",
    );
}

#[test]
fn a_reboot_or_a_full_disk_does_not_fail_an_update() {
    let plan = |error: &str, times: usize| {
        let ended = format!("task web.1 @a failed desired=shutdown age=9s error={error}\n");
        decided(&format!(
            "now 12:00:00
             node a ready
             service web replicas=1
             change web image=nginx:2
             update web updating since=11:58:00
             {}task web.1 pending age=1s",
            ended.repeat(times)
        ))
    };
    assert!(plan("crashed", 1).contains("update web paused"));
    assert!(!plan("rebooted", 3).contains("paused"));
    assert!(!plan("full", 2).contains("paused"));
    // An image that fits on no node ends the update eventually.
    assert!(plan("full", 3).contains("update web paused"));

    // A stated cause decides, whatever the error says.
    assert!(!plan("reworded cause=node-restarted", 3).contains("paused"));
    assert!(!plan("reworded cause=disk-full", 2).contains("paused"));
    assert!(plan("rebooted cause=other", 1).contains("update web paused"));
    assert!(plan("full cause=other", 1).contains("update web paused"));
}

#[test]
fn a_global_task_on_a_full_node_keeps_running_until_there_is_space() {
    let text = "now 12:00:00
         node a ready DISK
         service web global
         change web image=nginx:2
         update web updating since=11:58:00
         task web.a running rev=old";
    assert!(decided(&text.replace("DISK", "")).contains("create web.a"));
    let plan = decided(&text.replace("DISK", "full"));
    assert!(!plan.contains("create") && plan.contains("node a"), "{plan}");
}

#[test]
fn a_global_task_does_not_wait_for_a_predecessor_that_was_never_assigned() {
    let text = "now 12:00:00
         node a ready
         service web global
         change web image=nginx:2
         update web updating since=11:59:58
         task web.a STATE desired=shutdown rev=old age=2s
         task web.a ready desired=ready age=1s";
    let starts = |state: &str| {
        let fixture = testkit::fixture(&text.replace("STATE", state));
        let plan = super::plan(&fixture.view, fixture.now);
        format!("{plan:?}").contains("SetDesiredState { desired: Running")
    };
    assert!(starts("pending") && !starts("running"));
}

#[test]
fn an_update_continues_after_a_pending_replica_has_taken_the_freed_node() {
    let text = "now 12:00:00
         node a ready
         node b ready
         service web replicas=3 max=1
         change web image=nginx:2
         update web updating since=11:58:00
         task web.1 @a shutdown desired=shutdown rev=old age=600s
         task web.1 pending age=20s
         task web.2 @b running rev=old
         task web.3 @a running age=30s";
    assert!(decided(text).contains("create web.2"), "{}", decided(text));

    // If that slot had a node before, the update has really cost a replica.
    let shrunk = format!("{text}\ntask web.3 @b shutdown desired=shutdown rev=old age=600s");
    assert!(!decided(&shrunk).contains("create web.2"), "{}", decided(&shrunk));
}
