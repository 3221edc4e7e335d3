//! A stop-first update only stops a working task for a replacement that could start.

use super::decided;

const STUCK: &str = "reason web scheduler no-suitable-node since=11:59:59 count=1 no suitable node";

/// Decides about the only slot of a service whose old task runs on `a`.
fn updating(settings: &str, change: &str, lines: &str) -> String {
    decided(&format!(
        "now 12:00:00
         node a ready mem=1GiB
         service web replicas=1 {settings}
         change web image=nginx:2 {change}
         update web updating since=11:59:50
         task web.1 @a running rev=old
         {lines}"
    ))
}

fn stops(plan: &str) -> bool {
    plan.contains("shutdown web.1")
}

#[test]
fn the_old_task_stops_once_the_new_one_is_prepared() {
    for state in ["new", "pending", "@a assigned", "@a preparing"] {
        let plan = updating("", "", &format!("task web.1 {state} desired=ready age=1s"));
        assert!(!stops(&plan) && !plan.contains("running web.1"), "{state}: {plan}");
    }

    let plan = updating("", "", "task web.1 @a ready desired=ready age=1s");
    assert!(stops(&plan) && !plan.contains("running web.1"), "{plan}");
}

#[test]
fn a_replacement_waits_until_the_old_task_has_stopped_on_a_refused_node() {
    for (release, is_released) in [("", true), ("too-old", false)] {
        let plan = decided(&format!(
            "now 12:00:00
             node a ready since=900s {release}
             node b ready
             service web replicas=1
             change web image=nginx:2
             task web.1 @a running desired=shutdown rev=old age=600s
             task web.1 @b ready desired=ready age=590s"
        ));
        assert_eq!(plan.contains("running web.1"), is_released, "{plan}");
    }
}

#[test]
fn the_old_task_runs_through_the_restart_delay_of_the_new_one() {
    let retry = "tally web.1 attempts=1 resume=12:00:04\ntask web.1 @a ready desired=ready age=1s";
    assert!(!stops(&updating("", "", retry)));
}

#[test]
fn a_pull_that_hangs_fails_the_update_at_its_deadline() {
    let pulling = "task web.1 @a preparing desired=ready age=9s";
    let plan = updating("label.shoal.update-deadline=5s", "", pulling);
    assert!(plan.contains("update web paused") && !stops(&plan), "{plan}");
}

#[test]
fn a_task_that_is_not_working_does_not_wait() {
    let plan = decided(
        "node a ready
         service web replicas=1
         change web image=nginx:2
         task web.1 @a starting rev=old",
    );
    assert!(plan.contains("create web.1 ready") && stops(&plan), "{plan}");
}

#[test]
fn a_new_task_is_prepared_in_the_place_of_the_old_one() {
    let pending = format!("task web.1 pending desired=ready age=1s\n{STUCK}");
    for settings in ["port=80", "reserve.mem=700MiB"] {
        let plan = updating(settings, "", &pending);
        assert!(plan.contains("assign web.1@a") && !stops(&plan), "{settings}: {plan}");
    }

    let waiting = "task web.1 @a preparing desired=ready age=1s cause=awaits-ports";
    assert!(stops(&updating("port=80", "", waiting)));
}

#[test]
fn the_old_task_stays_if_its_place_would_not_be_enough() {
    let pending = format!("task web.1 pending desired=ready age=9s\n{STUCK}");
    for change in ["reserve.mem=2GiB", "constraint=node.labels.typo==x"] {
        let plan = updating("reserve.mem=700MiB", change, &pending);
        assert!(!plan.contains("assign") && !stops(&plan), "{change}: {plan}");
    }
}

#[test]
fn a_lower_limit_per_node_replaces_the_tasks_above_it() {
    let plan = decided(
        "node a ready
         node b ready
         service web replicas=2 max=2
         change web max=1
         task web.1 @a running rev=old
         task web.2 @a running rev=old",
    );
    assert!(plan.contains("create web.2 ready") && plan.contains("1 slots left"), "{plan}");
}

#[test]
fn the_old_task_is_stopped_for_an_address_only_if_that_frees_one() {
    let lacking = |code: &str| {
        let reason = format!("reason web allocator {code} since=11:59:51 count=1 none is left");
        updating("", "", &format!("task web.1 new desired=ready age=9s\n{reason}"))
    };
    assert!(stops(&lacking("network-full")));
    assert!(!stops(&lacking("no-subnet")) && !stops(&lacking("port-taken")));
}

#[test]
fn the_failed_task_of_an_earlier_update_is_not_restarted_past_the_pace() {
    let plan = decided(
        "node a ready
         service web replicas=1
         task web.1 @a running
         change web image=missing
         task web.1 @a rejected desired=ready
         change web image=fixed",
    );
    assert!(stops(&plan) && !plan.contains("create"), "{plan}");
}

#[test]
fn the_old_tasks_shutdown_does_not_count_against_the_deadline() {
    let plan = decided(
        "now 12:00:00
         node a ready
         service web replicas=1 label.shoal.update-deadline=15s
         change web image=nginx:2
         update web updating since=11:59:20
         task web.1 @a shutdown desired=shutdown rev=old age=0s
         task web.1 @a ready age=40s",
    );
    assert!(!plan.contains("paused") && plan.contains("wake 12:00:15"), "{plan}");
}

#[test]
fn services_that_swap_their_host_ports_do_not_wait_for_each_other() {
    let stops_web = |port_of_api: &str| {
        stops(&decided(&format!(
            "now 12:00:00
             node a ready
             service web replicas=1 port=80
             change web image=nginx:2 port=81
             update web updating since=11:59:50
             task web.1 @a running rev=old
             task web.1 pending desired=ready age=1s
             {STUCK}
             service api replicas=1 port=81
             change api image=nginx:2 {port_of_api}
             update api updating since=11:59:50
             task api.1 @a running rev=old
             task api.1 pending desired=ready age=1s
             {}",
            STUCK.replace("web", "api")
        )))
    };

    assert!(stops_web("port=80"));
    assert!(!stops_web("port=82"), "the other update needs no help");
    assert!(!stops_web("port=80 constraint=node.hostname==none"), "the other update is hopeless");
}
