//! Tests the verdict on services that are not held. The simulation tests it during rollouts.

use testkit::fixture;

use super::*;

fn verdict(lines: &str, intent: WaitIntent, seconds: u64) -> Progress {
    let found = fixture(&format!("now 12:00:00\nnode a ready\nnode b down\n{lines}"));
    let service = found.view.service_by_name("web").unwrap();
    let wait = Wait { intent, since: found.now, version: None };
    progress(&found.view, service, &[], wait, found.now + Millis::from_secs(seconds))
}

fn state(lines: &str, seconds: u64) -> ProgressState {
    verdict(lines, WaitIntent::Update, seconds).state
}

#[test]
fn running_tasks_are_watched_for_the_monitor_period() {
    let running = "service web replicas=1\ntask web.1 @a running";
    assert_eq!(verdict(running, WaitIntent::Update, 1).verifying, Some(Millis::from_secs(4)));
    assert_eq!(state(running, 5), ProgressState::Done);
}

#[test]
fn a_task_on_a_lost_node_is_not_running() {
    let lost = verdict("service web replicas=1\ntask web.1 @b running", WaitIntent::Update, 60);
    assert_eq!((lost.state, lost.ready, lost.wanted), (ProgressState::Working, 0, 1));
}

#[test]
fn a_global_service_does_not_wait_for_a_lost_node() {
    let lines = "service web global\ntask web.a @a running\ntask web.b @b running";
    assert_eq!(state(lines, 60), ProgressState::Done);
}

#[test]
fn a_task_that_is_not_restarted_ends_the_wait_at_once() {
    let ended = |state: &str| format!("service web replicas=1 restart=none\ntask web.1 @a {state}");
    assert_eq!(state(&ended("complete"), 0), ProgressState::Done);

    let failed = verdict(&ended("failed"), WaitIntent::Update, 0);
    assert_eq!(failed.state, ProgressState::Failed);
    assert!(failed.message.starts_with("task web.1 will not be restarted"), "{failed:?}");
}

#[test]
fn a_rebalance_waits_for_its_moves() {
    let mut found = fixture("node a ready\nservice web replicas=1\ntask web.1 @a running");
    let id = testkit::service_id("web");
    let balance = Some(types::Rebalance { moves: 1, since: found.now });
    let change = state::Change::SetRebalance { id, balance };
    testkit::apply(&mut found.view, state::ChangeAuthor::Api, change);

    let state = |intent| {
        let wait = Wait { intent, ..Wait::default() };
        let later = found.now + Millis::from_secs(60);
        progress(&found.view, found.view.service(id).unwrap(), &[], wait, later).state
    };
    assert_eq!(state(WaitIntent::Rebalance), ProgressState::Working);
    assert_eq!(state(WaitIntent::Update), ProgressState::Done);
}

#[test]
fn an_update_counts_the_old_tasks_that_still_serve() {
    let lines = "service web replicas=2\nchange web image=new\nupdate web updating since=11:59:00
                 task web.1 @a running rev=old\ntask web.2 @a running rev=old";
    let summary = verdict(lines, WaitIntent::Update, 0).summary;
    assert_eq!(summary.as_deref(), Some("updating: 0 of 2 replaced, 2 serving"));
}

#[test]
fn a_stop_or_a_scale_down_waits_for_the_exiting_task() {
    let stopped = "label.shoal.stopped=true";
    for service in ["replicas=0", &format!("replicas=1 {stopped}"), &format!("job=1 {stopped}")] {
        let on = |node: &str| {
            format!("service web {service}\ntask web.1 @{node} running desired=shutdown age=0s")
        };
        assert_eq!(state(&on("a"), 30), ProgressState::Working, "{service}");
        assert_eq!(state(&on("a"), 70), ProgressState::Blocked, "{service}");
        assert_eq!(state(&on("b"), 30), ProgressState::Done, "{service}");
    }
}

#[test]
fn a_failed_task_does_not_hide_the_exiting_one_of_a_stopped_job() {
    let lines = "service web job=1 label.shoal.stopped=true
                 task web.1 @a running desired=shutdown age=0s\ntask web.1 @a rejected";
    assert_eq!(state(lines, 0), ProgressState::Working);
}

#[test]
fn a_start_first_update_does_not_wait_for_the_exiting_task() {
    let lines = "service web replicas=1
                 task web.1 @a running desired=shutdown age=0s\ntask web.1 @a running";
    assert_eq!(state(lines, 5), ProgressState::Done);
}

#[test]
fn a_job_that_cannot_complete_fails_with_the_reason() {
    for (job, task, message) in [
        ("job=1 restart=none", "1 @a shutdown", "task web.1 will not be restarted: it was stopped"),
        (
            "job=1 restart=none",
            "1 @b running",
            "the result of task web.1 is unknown: node b is down",
        ),
        ("job=1 restart=none", "1 @a failed error=rebooted", "the result of task web.1 is unknown"),
        ("global-job", "b @b running", "the result of task web.b is unknown"),
        ("global-job", "c @c shutdown desired=shutdown", "task web.c has not succeeded"),
    ] {
        let lines = format!(
            "node c ready drain\nservice web {job}\nrun web since=11:59:00\ntask web.{task}"
        );
        let found = verdict(&lines, WaitIntent::Update, 0);
        assert_eq!(found.state, ProgressState::Failed, "{lines}");
        assert!(found.message.starts_with(message), "{found:?}");
    }
}

#[test]
fn a_global_service_is_not_done_while_a_task_waits_for_its_restart() {
    let found = verdict("service web global\ntask web.a @a rejected", WaitIntent::Update, 60);
    assert_eq!((found.ready, found.wanted), (0, 1));
    assert_ne!(found.state, ProgressState::Done);
}

#[test]
fn a_job_fails_if_it_is_stopped_after_the_command() {
    let stopped = |at| format!("service web job=1 label.shoal.stopped=true\nrun web since={at}");
    assert_eq!(state(&stopped("12:00:01"), 5), ProgressState::Failed);
    assert_eq!(state(&stopped("12:00:00"), 5), ProgressState::Done);
}

#[test]
fn a_change_to_a_scheduled_job_does_not_wait_for_later_runs() {
    let running = |since: &str| {
        format!(
            "service web job=1 label.shoal.schedule=@hourly\nrun web since={since}
             task web.1 @a running"
        )
    };
    assert_eq!(state(&running("11:59:00"), 5), ProgressState::Working);
    assert_eq!(state(&running("12:00:01"), 5), ProgressState::Done);
}

#[test]
fn a_run_is_not_judged_by_the_one_that_ended_just_before_it() {
    let after = |age: &str| {
        let lines = format!(
            "service web job=1 restart=none label.shoal.schedule=@hourly\nchange web image=new
             run web since=12:00:01\ntask web.1 @a failed rev=old age={age}\ntask web.1 @a running"
        );
        verdict(&lines, WaitIntent::Run, 2).state
    };
    assert_eq!(after("1s"), ProgressState::Working);
    assert_eq!(after("0s"), ProgressState::Failed);
}

#[test]
fn a_run_succeeds_although_the_next_has_begun_and_its_tasks_are_deleted() {
    let mut found = fixture(
        "now 12:00:00
         node a ready
         service web job=1 label.shoal.schedule=@hourly
         run web since=11:58:00 ended=11:59:59",
    );
    let id = testkit::service_id("web");
    testkit::apply(&mut found.view, state::ChangeAuthor::Orchestrator, state::Change::RunJob(id));

    let state_for = |seconds_ago| {
        let since = found.now - Millis::from_secs(seconds_ago);
        let wait = Wait { intent: WaitIntent::Run, since, version: None };
        progress(&found.view, found.view.service(id).unwrap(), &[], wait, found.now).state
    };
    assert_eq!(state_for(120), ProgressState::Done);
    assert_ne!(state_for(0), ProgressState::Done);
}

#[test]
fn a_crash_loop_only_fails_the_version_that_is_crashing() {
    let looping = "service web replicas=1\ntally web.1 attempts=3 times=3";
    let current = verdict(&format!("{looping}\ntask web.1 @a ready"), WaitIntent::Update, 0);
    assert!(current.message.starts_with("task web.1 keeps failing"), "{current:?}");

    let fixed = format!("{looping}\nchange web image=new\ntask web.1 @a ready rev=old");
    for intent in [WaitIntent::Update, WaitIntent::Rollback] {
        assert_eq!(verdict(&fixed, intent, 0).state, ProgressState::Working);
    }
}

#[test]
fn a_holder_that_stays_fails_the_wait_and_is_named() {
    let lines = "service web mount=data
         reason web orchestrator data-held since=12:00:00 count=1 volume data is held by task db.1
         task web.1 @a ready desired=ready";
    assert_eq!(state(lines, 1), ProgressState::Working);
    let failed = verdict(lines, WaitIntent::Update, 2);
    assert_eq!(failed.state, ProgressState::Failed);
    assert!(failed.message.contains("db.1"), "{failed:?}");

    assert_eq!(state(&lines.replace("data-held", "waits-for-writer"), 60), ProgressState::Working);
    assert_eq!(state(&lines.replace("data-held", "exit-overdue"), 0), ProgressState::Blocked);
}

#[test]
fn a_nodes_holder_fails_the_wait_unless_its_update_is_about_to_stop_it() {
    let held = "service web mount=data
         task web.1 @a starting cause=data-held
         service db mount=data";
    assert_eq!(state(&format!("{held}\ntask db.1 @a running"), 2), ProgressState::Failed);

    let moved = format!("{held}\nchange db mount=\ntask db.1 @a running rev=old");
    assert_eq!(state(&moved, 60), ProgressState::Working);
    let paused = format!("{moved}\nupdate db paused since=11:59:00");
    assert_eq!(state(&paused, 60), ProgressState::Failed);
}
