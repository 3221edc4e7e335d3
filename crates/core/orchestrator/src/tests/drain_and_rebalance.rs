//! Tests for draining, fencing and rebalancing.

use super::check;

fn drained(settings: &str, since: &str) -> String {
    format!(
        "now 12:00:00
         node a ready drain={since}
         node b ready
         service web replicas=3 {settings}
         task web.1 @a running
         task web.2 @a running
         task web.3 @b running"
    )
}

#[test]
fn tasks_leave_a_drained_node_when_their_successors_run() {
    check(
        &drained("", "10s"),
        "create web.1..2 running
         wake 12:09:50
         note drained web 2 of 2 tasks leave",
    );
    let moved = format!("{}\ntask web.1 @b running age=1s ran=1s", drained("", "10s"));
    check(
        &moved,
        "create web.2 running
         shutdown web.1
         wake 12:09:50
         note drained web 1 of 1 tasks leave",
    );
}

#[test]
fn a_service_that_stops_first_leaves_a_drained_node_one_by_one() {
    check(
        &drained("update.order=stop-first", "10s"),
        "create web.1 ready
         shutdown web.1
         wake 12:09:50
         note drained web 1 of 2 tasks leave",
    );
}

#[test]
fn update_settings_without_an_order_leave_a_drain_start_first() {
    check(
        &drained("update.action=rollback update.order=auto", "10s"),
        "create web.1..2 running
         wake 12:09:50
         note drained web 2 of 2 tasks leave",
    );
}

#[test]
fn a_drain_ends_with_its_deadline() {
    check(
        &drained("", "600s"),
        "create web.1..2 ready
         shutdown web.1 web.2",
    );
    let sooner = drained("", "60s").replace("drain=60s", "drain=60s label.shoal.drain-deadline=1m");
    check(
        &sooner,
        "create web.1..2 ready
         shutdown web.1 web.2",
    );
}

#[test]
fn a_fenced_task_is_replaced_only_after_its_node_has_stopped_it() {
    let text = "now 12:00:00
         node a down since=AGE
         node b ready
         service web replicas=1 isolation-stop=60s
         task web.1 @a running desired=shutdown
         task web.1 @b ready desired=ready age=20s";
    // A minute, three seconds for the clocks, and ten to stop.
    check(
        &text.replace("AGE", "20s"),
        "reason web waits-for-exit x1 waiting for the isolation timeout of task web.1 on node a
         wake 12:00:53",
    );
    check(&text.replace("AGE", "73s"), "running web.1");
}

#[test]
fn a_fenced_task_waits_for_whatever_was_in_its_slot() {
    let text = "now 12:00:00
         node b ready since=7200s
         service web replicas=1 isolation-stop=60s";
    check(text, "create web.1 ready\nnote scaled-up web 0 -> 1");
    // Its node was removed; it may run on for a while all the same, so it is remembered too.
    let removed = format!(
        "{text}
         limit 0
         task web.1 @gone orphaned desired=shutdown age=20s
         task web.1 @b ready desired=ready age=20s"
    );
    check(
        &removed,
        "reason web waits-for-exit x1 waiting for the isolation timeout of task web.1 on a \
         removed node
         wake 12:00:53",
    );
    // On a reachable node, it waits however long the stop takes.
    let slow = format!(
        "{text}
         task web.1 @b running desired=shutdown age=3600s
         task web.1 @b ready desired=ready age=3600s"
    );
    check(
        &slow,
        "reason web exit-overdue x1 waiting for task web.1 on node b to exit: its grace \
         period is over, so reboot that node or switch it off",
    );
    check(&slow.replace(" isolation-stop=60s", ""), "running web.1");
}

fn crowded(settings: &str) -> String {
    format!(
        "now 12:00:00
         node a ready since=3600s
         node b ready since=40s
         service web replicas=4 {settings}
         task web.1 @a running
         task web.2 @a running
         task web.3 @a running
         task web.4 @a running"
    )
}

#[test]
fn auto_rebalance_moves_tasks_to_a_new_node() {
    check(&crowded(""), "");
    let auto = |since: &str| {
        format!("{}\nbalance web moves=0 since={since}", crowded("label.shoal.rebalance=auto"))
    };
    check(&auto("11:50:00"), "balance web 2");
    check(&auto("11:50:00").replace("since=40s", "since=10s"), "wake 12:00:20");
    check(&auto("11:59:20"), "");
}

#[test]
fn rebalancing_follows_the_update_config_and_ends() {
    let requested =
        |settings: &str| format!("{}\nbalance web moves=2 since=12:00:00", crowded(settings));
    check(
        &requested(""),
        "create web.4 ready
         shutdown web.4
         balance web 1",
    );
    check(
        &requested("update.order=start-first update.parallelism=2"),
        "create web.3..4 running
         balance web 0",
    );
    let even = requested("")
        .replace("task web.3 @a", "task web.3 @b")
        .replace("task web.4 @a", "task web.4 @b");
    check(&even, "balance web 0");
}

#[test]
fn a_move_that_waits_for_its_turn_is_not_counted_as_done() {
    check(
        "now 12:00:00
         node a ready since=3600s
         node b ready since=40s
         node c ready since=40s
         service web replicas=3
         task web.1 @a running
         task web.2 @a running
         task web.3 @a running
         balance web moves=2 since=12:00:00",
        "create web.3 ready
         shutdown web.3
         balance web 1",
    );
}

#[test]
fn a_global_task_is_the_last_to_leave_a_drained_node() {
    let text = "now 12:00:00
         node a ready drain=AGE
         service app replicas=1
         service web global
         task web.a @a running
         task app.1 @a STATE desired=shutdown";
    let decided = |age, state| super::decided(&text.replace("AGE", age).replace("STATE", state));
    assert!(!decided("10s", "running").contains("shutdown web"));
    assert!(decided("10s", "shutdown").contains("shutdown web"));
    assert!(decided("600s", "running").contains("shutdown web"));
}

#[test]
fn replicas_that_wait_for_drained_nodes_spread_over_those_that_return_together() {
    check(
        "node a ready drain
         node b ready drain
         service web replicas=2
         task web.1 pending
         task web.2 pending",
        "balance web 2",
    );

    let first_is_back = "now 12:00:00
         node a ready since=AGE
         node b ready drain
         service web replicas=2
         balance web moves=2 since=11:50:00
         task web.1 @a running
         task web.2 @a running";
    check(&first_is_back.replace("AGE", "10s"), "wake 12:00:20");
    check(&first_is_back.replace("AGE", "30s"), "balance web 0");
}
