//! Writers that aren't tasks in the store, and nodes that haven't reported theirs.

use std::collections::BTreeSet;

use state::{Change, ChangeAuthor, Snapshot};
use testkit::{apply, fixture, node_id};
use types::writable_data::{DataName, Sharing, StartingWriter, UnknownWriter, Writer, WriterGroup};
use types::{ConditionCode, NodeCondition, NodeState, NodeStatus, TaskId};

use super::shares::{cluster, plan_without, strangers};
use crate::start_hold;

const WAITING: &str = "task web.1 @b ready desired=ready age=1s";

fn with_service(options: &str) -> Snapshot {
    fixture(&cluster(&format!("service web {options}\n{WAITING}"))).view
}

fn task_of(service: &str) -> UnknownWriter {
    UnknownWriter {
        container: format!("{service}.1"),
        task: Some(TaskId::MAX),
        writer: Writer { name: service.into(), ..Writer::default() },
        data: DataName::Directory("/mnt/db".into()),
        sharing: Sharing::default(),
        is_leaving: false,
        local_directory: None,
    }
}

fn reporting(view: &Snapshot, node: &str, writer: UnknownWriter) -> Snapshot {
    let mut view = view.clone();
    let change = Change::SettleNode { id: node_id(node), in_use: vec![], writers: vec![writer] };
    apply(&mut view, ChangeAuthor::Dispatch, change);
    view
}

/// Returns why web's task waits, which the orchestrator and its node must agree on.
fn wait(view: &Snapshot, unheard: &[&str]) -> String {
    let unheard = BTreeSet::from_iter(unheard.iter().map(|name| node_id(name)));
    let plan = plan_without(view, "web", &unheard);
    let task = view.tasks_of_service(testkit::service_id("web")).next().unwrap();
    let reason = start_hold(view, &unheard, task).map(|hold| hold.reason).unwrap_or_default();
    assert!(plan.contains(&reason) && plan.contains("running") == reason.is_empty(), "{plan}");
    reason
}

#[test]
fn a_task_waits_until_an_unknown_task_has_left_its_share() {
    let view = with_service("replicas=1 SHARE");
    let held = reporting(&view, "a", task_of("web"));
    assert!(wait(&held, &[]).contains("held by an unknown task of web on node a"));
    assert_eq!(held.cluster().unwrap().meta, view.cluster().unwrap().meta);

    let leaving = UnknownWriter { is_leaving: true, ..task_of("other") };
    assert!(wait(&reporting(&view, "a", leaving), &[]).contains("waiting for container other.1"));
    let adopted = UnknownWriter { task: view.tasks().next().map(|it| it.id), ..task_of("web") };
    assert_eq!(wait(&reporting(&view, "a", adopted), &[]), "");
}

#[test]
fn a_task_waits_for_a_compose_project_on_another_node() {
    let view = strangers(&format!("service web SHARE\nservice db\n{WAITING}"));
    let mut container = UnknownWriter { task: None, ..task_of("web") };
    container.writer.group = Some(WriterGroup::Project("dev".into()));

    assert!(wait(&reporting(&view, "a", container.clone()), &[]).contains("compose -p dev down"));
    assert_eq!(wait(&reporting(&view, "b", container), &[]), "", "its own node decides");
}

#[test]
fn only_a_task_whose_data_may_be_in_use_waits_for_a_node_that_is_unheard_or_ahead() {
    let mut view = with_service("SHARE");
    assert!(wait(&view, &["a"]).contains("waiting for node a to reconnect"));
    assert_eq!(wait(&with_service("replicas=1"), &["a", "b"]), "");
    let local = with_service("mount=/mnt/{{.Node.ID}}");
    assert_eq!(wait(&local, &["a"]), "");
    assert!(wait(&local, &["a", "b"]).contains("waiting for the nodes"));

    let id = node_id("a");
    let mut status = view.node(id).unwrap().status.clone();
    status.conditions = vec![NodeCondition::new(ConditionCode::ManagersBehind, "ahead")];
    for state in [NodeState::Ready, NodeState::Down] {
        let status = NodeStatus { state, ..status.clone() };
        apply(&mut view, ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
        assert!(wait(&view, &[]).contains("node a, which has seen changes"), "{state:?}");
    }
    assert_eq!(wait(&view.forced(node_id("b"), view.index(), view.time()), &[]), "");
}

#[test]
fn a_starting_container_finds_the_writers_on_other_nodes() {
    use types::writable_data::Conflict::{Leaving, Undeclared};

    let mut writer = UnknownWriter { task: None, ..task_of("db") };
    writer.writer.group = Some(WriterGroup::Project("dev".into()));
    let conflict = |view: &Snapshot, is_on_share| {
        let starting = StartingWriter { writer: writer.clone(), is_on_share };
        crate::remote_holder(view, view.time(), node_id("b"), &starting)
            .map(|holder| holder.conflict)
    };

    for (replicas, task, expected) in [
        (1, "@a running", Some(Undeclared)),
        (1, "@a running desired=shutdown", Some(Undeclared)),
        (1, "@a ready desired=ready", Some(Undeclared)),
        (0, "@a running desired=remove", Some(Leaving)),
        (1, "@a failed", None),
    ] {
        let service = format!("service web SHARE replicas={replicas}");
        let view = strangers(&format!("{service}\nservice db\ntask web.1 {task}"));
        assert_eq!(conflict(&view, false), expected, "{task}");
    }

    let twin = reporting(&with_service("replicas=1"), "a", writer.clone());
    assert_eq!([conflict(&twin, false), conflict(&twin, true)], [None, Some(Undeclared)]);
}
