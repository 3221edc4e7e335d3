//! Runs the notifiers of two managers against a local webhook.
//!
//! The managers share one state, as they do through Raft, and the tests move their clock.

#![allow(clippy::unwrap_used)] // test helpers unwrap outside of test functions

mod cluster;
mod scenes;
mod webhook;

use problems::ProblemKind;
use state::{Change, ChangeAuthor};

use self::cluster::Cluster;
use self::scenes::{Scene, healthy, scene};

#[tokio::test]
async fn each_kind_of_problem_gives_one_alert_and_one_all_clear() {
    let mut tests = tokio::task::JoinSet::new();
    // A manager without a leader can't store an alert. The heartbeat covers that.
    let unsent = [ProblemKind::NoLeader, ProblemKind::Rehearsal];
    for kind in ProblemKind::ALL.into_iter().filter(|kind| !unsent.contains(kind)) {
        tests.spawn(async move {
            let mut cluster = Cluster::start().await;
            cluster.show(scene(kind));
            cluster.pass(29).await;
            assert_eq!(cluster.delivered().await, [""; 0], "{kind:?}");
            cluster.pass(120).await;
            let alert = format!("firing {}", kind.name());
            assert_eq!(cluster.delivered().await, [alert]);
            cluster.show(healthy());
            cluster.pass(120).await;
            assert_eq!(cluster.delivered().await, [format!("resolved {}", kind.name())]);
        });
    }
    tests.join_all().await;
}

#[tokio::test]
async fn a_volume_whose_nodes_were_removed_is_unavailable_until_it_is_restored() {
    let Scene { view, facts } = scenes::without_volume_nodes();
    let found = problems::find_problems(&view, &facts, view.time());
    assert!(found[0].hint.contains("shoal volume restore"), "{found:?}");

    let mut cluster = Cluster::start().await;
    cluster.show(Scene { view, facts });
    cluster.pass(149).await;
    assert_eq!(cluster.delivered().await, ["firing volume-unavailable"]);

    cluster.show(healthy());
    cluster.pass(120).await;
    assert_eq!(cluster.delivered().await, ["resolved volume-unavailable"]);
}

#[tokio::test]
async fn a_first_start_sends_an_alert_only_if_it_takes_too_long() {
    let mut cluster = Cluster::start().await;
    let mut scene = Scene::of("node a ready\nservice template");
    let mut spec = types::ServiceSpec::clone(&scene.view.service_by_name("template").unwrap().spec);
    spec.name = "web".into();
    let [old, id] = ["template", "web"].map(testkit::service_id);
    for change in [Change::RemoveService(old), Change::CreateService { id, spec: spec.into() }] {
        testkit::apply(&mut scene.view, ChangeAuthor::Api, change);
    }

    cluster.show(scene);
    cluster.pass(200).await;
    assert_eq!(cluster.delivered().await, [""; 0]);
    cluster.pass(200).await;
    assert_eq!(cluster.delivered().await, ["firing below-replicas"]);
}

#[tokio::test]
async fn a_rehearsal_sends_no_alerts() {
    let mut cluster = Cluster::start().await;
    cluster.show(scene(ProblemKind::Rehearsal));
    cluster.pass(120).await;
    assert_eq!(cluster.delivered().await, [""; 0]);
}

#[test]
fn each_kind_has_a_prometheus_rule_and_a_row_in_the_manual() {
    let rules = include_str!("../../../../../deploy/prometheus/rules.yml");
    let manual = include_str!("../../../../../docs/reference/alerts.md");
    for name in ProblemKind::ALL.map(ProblemKind::name) {
        assert!(rules.contains(&format!("shoal_problem{{kind=\"{name}\"}}")), "{name}");
        assert!(manual.contains(&format!("| `{name}` |")), "{name}");
    }
}

#[test]
fn a_job_is_overdue_if_its_run_does_not_end_or_does_not_start() {
    let dependency = "reason report orchestrator waits-for-service since=09:00:00 count=1 no db";
    for (run, lines, expected) in [
        ("since=11:00:00 ended=11:01:00", "", None),
        ("since=11:00:00", "task report.1 @a running", None),
        ("since=10:00:00", "task report.1 @a running", Some("has not ended")),
        ("since=11:45:00", "task report.1 pending", None),
        ("since=11:00:00", "task report.1 pending", Some("has not started")),
        ("since=12:00:00", dependency, Some("has not started: no db")),
    ] {
        let Scene { view, facts } = scenes::hourly_job(run, lines);
        let found = problems::find_problems(&view, &facts, view.time());
        assert_eq!(found.len(), usize::from(expected.is_some()), "{run} {lines}: {found:?}");
        assert!(found.iter().all(|it| it.message.ends_with(expected.unwrap())), "{found:?}");
    }
}

#[test]
fn paused_backups_are_a_problem_at_once() {
    let Scene { view, facts } = Scene::of("node a ready\nnode b ready").with_volume(|volume| {
        let at = volume.backup_tried;
        volume.backups.empty_start = Some(types::EmptyStart { at, resumed: None });
    });
    let found = problems::find_problems(&view, &facts, view.time());
    assert!(found.len() == 1 && found[0].message.contains("are paused"), "{found:?}");
}

#[test]
fn a_token_is_a_problem_for_two_weeks_before_and_after_its_expiry() {
    let time = |day: u64| base::Timestamp(day * 86_400_000);
    let Scene { view, facts } = scenes::with_token(time(0), time(90));
    for (day, verb) in [(75, None), (76, Some("expires")), (90, Some("expired")), (104, None)] {
        let found = problems::find_problems(&view, &facts, time(day));
        let found = found.iter().find(|problem| problem.kind == ProblemKind::TokenExpiring);
        assert_eq!(found.and_then(|problem| problem.message.split(' ').nth(2)), verb, "{day}");
    }
}

#[tokio::test]
async fn each_loss_of_writes_is_an_alert_that_expires() {
    let mut cluster = Cluster::start().await;
    for count in 1..=2 {
        cluster.show(scenes::with_losses(count));
        cluster.pass(60).await;
        assert_eq!(cluster.delivered().await, ["firing writes-lost"]);
    }

    let Scene { view, facts } = scenes::with_losses(1);
    let later = problems::find_problems(&view, &facts, view.time() + types::WriteLoss::NOTICE);
    assert!(later.iter().all(|problem| problem.kind != ProblemKind::WritesLost));
}

#[test]
fn a_service_without_its_volume_does_not_blame_its_exit_code() {
    let Scene { view, facts } = scene(ProblemKind::CrashLoop)
        .with_volume(|volume| volume.services = vec![testkit::service_id("web")])
        .with_unavailable_volume();
    let found = problems::find_problems(&view, &facts, view.time());
    assert!(found[1].message.ends_with("its volume data is unavailable"), "{found:?}");
    assert_eq!(found[1].hint, "run `shoal volume restore data`");
}

#[tokio::test]
async fn a_dead_node_is_one_message() {
    let mut cluster = Cluster::start().await;
    cluster.show(
        Scene::of(
            "node a ready
             node b ready
             node c down
             service web replicas=2 max=1
             task web.1 @a running
             task web.2 @c running desired=shutdown
             task web.2 pending
             service db replicas=1
             task db.1 @c running desired=shutdown
             task db.1 pending",
        )
        .with_managers(),
    );
    cluster.pass(60).await;
    let kinds = "node-down quorum-at-risk below-replicas below-replicas";
    assert_eq!(cluster.delivered().await, [format!("firing {kinds}")]);
    cluster.show(healthy());
    cluster.pass(60).await;
    assert_eq!(cluster.delivered().await, [format!("resolved {kinds}")]);
}

#[tokio::test]
async fn a_node_that_dies_neither_clears_older_problems_nor_hides_newer_ones() {
    let mut cluster = Cluster::start().await;
    let web = "service web replicas=2\ntask web.1 pending";
    let before = format!("node b ready\n{web}\ntask web.2 @b running");
    cluster.show(Scene::of(&before).with_condition(types::ConditionCode::DiskLow));
    cluster.pass(60).await;
    assert_eq!(cluster.delivered().await, ["firing disk-nearly-full", "firing below-replicas"]);
    let dead = format!("node b down\n{web}\ntask web.2 @b running");
    cluster.show(Scene::of(&dead));
    cluster.pass(60).await;
    assert_eq!(cluster.delivered().await, ["firing node-down"]);
    cluster.show(Scene::of(&format!("{dead}\nservice db\ntask db.1 @b running")));
    cluster.pass(60).await;
    assert_eq!(cluster.delivered().await, ["firing below-replicas"]);
    cluster.show(healthy());
    cluster.pass(60).await;
    assert_eq!(cluster.delivered().await.len(), 4);
}

#[tokio::test]
async fn an_interrupted_job_has_only_failed_if_it_is_not_retried() {
    let mut cluster = Cluster::start().await;
    for (restart, expected) in [("on-failure", &[][..]), ("none", &["firing job-failed"])] {
        cluster.show(Scene::of(&format!(
            "node a ready
             service nightly job=1 restart={restart}
             run nightly since=11:00:00
             task nightly.1 @a failed error=rebooted"
        )));
        cluster.pass(60).await;
        assert_eq!(cluster.delivered().await, expected);
    }
}

#[tokio::test]
async fn brief_problems_and_brief_recoveries_send_nothing() {
    let mut cluster = Cluster::start().await;
    for (broken, well, expected) in [(20, 5, 0), (20, 5, 0), (40, 5, 1), (40, 5, 0), (1, 60, 1)] {
        cluster.show(scene(ProblemKind::NodeDown));
        cluster.pass(broken).await;
        cluster.show(healthy());
        cluster.pass(well).await;
        assert_eq!(cluster.delivered().await.len(), expected, "{broken} s and {well} s");
    }
}

#[tokio::test]
async fn a_change_of_leader_neither_loses_nor_repeats_a_message() {
    let mut cluster = Cluster::start().await;
    cluster.show(scene(ProblemKind::NodeDown));
    cluster.pass(20).await;
    // The delay doesn't start again, and the message is still queued at the next change.
    cluster.change_leader();
    cluster.webhook.set_status(503);
    cluster.pass(11).await;
    cluster.webhook.wait_for_rejection().await;
    cluster.change_leader();
    cluster.webhook.set_status(200);
    cluster.pass(60).await;
    assert_eq!(cluster.delivered().await, ["firing node-down"]);
    cluster.change_leader();
    cluster.pass(60).await;
    assert_eq!(cluster.delivered().await, [""; 0]);
    cluster.show(healthy());
    cluster.change_leader();
    cluster.pass(60).await;
    assert_eq!(cluster.delivered().await, ["resolved node-down"]);
}

#[tokio::test]
async fn messages_wait_in_order_while_the_webhook_fails_or_redirects() {
    for status in [500, 302] {
        let mut cluster = Cluster::start().await;
        cluster.webhook.set_status(status);
        cluster.show(scene(ProblemKind::JobFailed));
        cluster.pass(31).await;
        cluster.show(healthy());
        cluster.pass(15).await;
        cluster.webhook.wait_for_rejection().await;
        cluster.webhook.set_status(204);
        assert_eq!(cluster.delivered().await, ["firing job-failed", "resolved job-failed"]);
    }
}
