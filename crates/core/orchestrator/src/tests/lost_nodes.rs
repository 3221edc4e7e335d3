//! Tests for nodes that are lost and come back.

use state::Change;
use testkit::fixture;
use types::TaskState;

use super::{check, plan};

/// The service's only task was last seen running on a node that is now lost.
fn lost(more: &str) -> String {
    format!(
        "now 12:00:00
         node a down since=20s
         node b ready
         service web replicas=1
         task web.1 @a running age=3600s
         {more}"
    )
}

/// Like [`lost`], after the node has returned.
fn back(more: &str) -> String {
    lost(more).replace("a down", "a ready")
}

/// The states of the tasks that are told to stop.
fn stopped(text: &str) -> Vec<TaskState> {
    let fixture = fixture(text);
    let plan = plan(&fixture.view, fixture.now);
    let changes = plan.change_sets.iter().flat_map(|atom| &atom.changes);
    let reported = changes.filter_map(|change| match change {
        Change::SetDesiredState { desired: TaskState::Shutdown, tasks } => Some(tasks),
        _ => None,
    });
    reported.flatten().map(|id| fixture.view.task(*id).unwrap().status.state).collect()
}

#[test]
fn a_task_on_a_lost_node_is_stopped_only_when_its_replacement_runs() {
    check(&lost(""), "create web.1 ready\nnote displaced web task web.1 leaves its node");
    for prepared in ["pending", "@b assigned", "@b preparing"] {
        check(&lost(&format!("task web.1 {prepared} desired=ready age=20s")), "");
    }
    check(&lost("task web.1 @b ready desired=ready age=20s"), "running web.1");
    check(&lost("task web.1 @b starting age=20s"), "");
    check(&lost("task web.1 @b running age=0s"), "wake 12:00:01");
    let replaced = lost("task web.1 @b running age=2s");
    check(&replaced, "shutdown web.1");
    let elsewhere = replaced.replace("@b running", "@b starting").replace("b ready", "b down");
    assert_eq!(stopped(&elsewhere), [TaskState::Starting], "it may be that neither is there");
}

#[test]
fn a_task_that_returns_before_its_replacement_runs_is_kept() {
    for prepared in ["pending", "@a assigned", "@b preparing", "@b ready"] {
        let text = back(&format!("task web.1 {prepared} desired=ready age=20s"));
        let state = prepared.split(' ').next_back().and_then(TaskState::from_name).unwrap();
        assert_eq!(stopped(&text), [state], "{prepared}");
        check(&text, "shutdown web.1");
        // Whether there is room for both does not matter.
        let crowded = text.replace("replicas=1", "replicas=1 max=1");
        assert_eq!(stopped(&crowded), [state], "{prepared}");
    }
    let begins = back("task web.1 @b starting age=20s");
    check(&begins, "");
    let one_at_a_time = begins.replace("replicas=1", "replicas=1 update.order=stop-first");
    assert_eq!(stopped(&one_at_a_time), [TaskState::Running]);
}

#[test]
fn a_lost_task_that_may_not_continue_is_stopped_at_once() {
    let text = lost("task web.1 pending desired=ready age=20s");
    for (from, to) in [
        ("@a running", "@a starting"),
        ("a down", "a down drain=60s"),
        ("@a running", "@a running rev=old"),
    ] {
        let text = match to.contains("rev=old") {
            true => text.replace("task web.1 @a", "change web image=other\ntask web.1 @a"),
            false => text.clone(),
        };
        assert_eq!(stopped(&text.replace(from, to)).len(), 1, "{to}");
    }
    let updated = format!("{text}\nupdate web updating since=11:59:30");
    assert_eq!(stopped(&updated), [TaskState::Running]);
}

#[test]
fn a_replacement_that_fails_is_tried_again_after_its_delay() {
    let text = lost("task web.1 @b failed age=0s\ntally web.1 attempts=5 resume=12:00:00");
    let again = "create web.1 ready\n         shutdown web.1\n         tally web.1 attempts=6 \
                 resume=12:00:40\n         reason web task-failing x1 task web.1 keeps exiting: \
                 the task exited\n         wake 12:00:40";
    check(&text, again);
    // This also holds for a drained node, where the older task keeps serving meanwhile.
    check(&text.replace("a down", "a ready drain=60s"), again);
}

fn fenced(text: &str) -> String {
    text.replace("replicas=1", "replicas=1 isolation-stop=60s")
}

#[test]
fn a_fenced_task_may_return_until_its_replacement_is_released() {
    let prepared = "task web.1 @b ready desired=ready age=20s";
    assert_eq!(stopped(&fenced(&lost(""))), []);
    check(
        &fenced(&lost(prepared)),
        "reason web waits-for-exit x1 waiting for the isolation timeout of task web.1 on node a
         wake 12:00:53",
    );
    assert_eq!(stopped(&fenced(&back(prepared))), [TaskState::Ready]);

    let expired = fenced(&lost(prepared)).replace("since=20s", "since=73s");
    check(&expired, "running web.1\nshutdown web.1");
}

#[test]
fn a_fenced_task_that_returns_to_a_drained_node_stops_before_its_replacement_starts() {
    let text = fenced(&back("task web.1 @b ready desired=ready age=20s"));
    let text = text.replace("a ready", "a ready drain=60s");
    assert_eq!(stopped(&text), [TaskState::Running]);
    check(&text, "shutdown web.1\nwake 12:09:00");
}

#[test]
fn a_fenced_task_that_cannot_have_a_prepared_replacement_is_left_alone() {
    for more in ["level 5", "update web updating since=11:59:30"] {
        let text = fenced(&lost(more));
        assert_eq!(stopped(&text), [], "{more}");
        assert_eq!(stopped(&text.replace("since=20s", "since=73s")), [TaskState::Running]);
    }
}

#[test]
fn the_tasks_of_an_awaited_node_are_replaced_only_if_it_is_drained() {
    check(&lost("").replace("a down", "a down awaited"), "");
    let drained = lost("").replace("a down", "a down awaited drain=60s");
    assert_eq!(stopped(&drained), [TaskState::Running]);
}

#[test]
fn an_update_does_not_count_on_a_task_of_an_awaited_node() {
    let updating = "update web updating since=11:59:30";
    check(&lost(updating).replace("a down", "a down awaited"), "");

    let halfway = format!(
        "now 12:00:00
         node a down awaited
         node b ready
         service web replicas=2
         change web image=other
         task web.1 @a running age=25s
         task web.2 @b running rev=old age=3600s
         {updating}"
    );
    let replacements = |text: &str| {
        let fixture = fixture(text);
        let sets = plan(&fixture.view, fixture.now).change_sets;
        sets.iter().flat_map(|it| &it.changes).any(|it| matches!(it, Change::CreateTasks { .. }))
    };
    assert!(!replacements(&halfway));
    assert!(replacements(&halfway.replace("down awaited", "ready")));
}
