//! Tests the invariants that `apply` enforces, and that the indexes match the tables.

use std::sync::Arc;

use base::{Id, IdGenerator, Timestamp};
use state::{
    ApplyError, Change, ChangeAuthor, ChangeSet, EntryStamp, RestoreError, Snapshot,
    SnapshotBuilder, StateEvent, verify,
};
use testkit::{fixture, node_id, service_id};
use types::{
    JobRun, NetworkKey, NetworkKeys, NodeEncryption, NodeId, Rebalance, ServiceId, ServiceSpec,
    TaskId, TaskState, TaskStatus, UpdateState, UpdateStatus,
};

const BASE: &str = "now 12:00:00
     node a ready
     node b ready
     service web replicas=3 reserve.cpu=0.5
     task web.1 @a running
     task web.2 pending
     task web.3 new";

fn base() -> Snapshot {
    fixture(BASE).view
}

fn apply(
    view: &mut Snapshot,
    author: ChangeAuthor,
    changes: Vec<Change>,
) -> Result<Vec<StateEvent>, ApplyError> {
    let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
    let mut events = Vec::new();
    view.apply(stamp, &ChangeSet { author, changes }, &mut events).map(|()| events)
}

fn spec_of(view: &Snapshot, change: impl FnOnce(&mut ServiceSpec)) -> Arc<ServiceSpec> {
    let mut spec = (*view.service(service_id("web")).unwrap().spec).clone();
    change(&mut spec);
    Arc::new(spec)
}

fn task_named(view: &Snapshot, state: TaskState) -> TaskId {
    view.tasks().find(|task| task.status.state == state).unwrap().id
}

fn status(state: TaskState) -> TaskStatus {
    TaskStatus { state, ..TaskStatus::default() }
}

#[test]
fn a_rejected_change_set_leaves_no_trace() {
    let mut view = base();
    let before = view.clone();
    let new = task_named(&view, TaskState::New);
    let changes = vec![
        Change::AdmitTasks(vec![new]),
        Change::AdmitTasks(vec![TaskId(Id::from_u128(99).unwrap())]),
    ];
    let rejection = apply(&mut view, ChangeAuthor::Allocator, changes).unwrap_err();
    assert!(matches!(rejection, ApplyError::Missing { .. }), "{rejection}");
    assert_eq!(view, before);
}

#[test]
fn names_conflict_case_insensitively() {
    let mut view = base();
    let spec = spec_of(&view, |spec| spec.name = "WEB".into());
    let create = Change::CreateService { id: ServiceId(Id::from_u128(5).unwrap()), spec };
    let rejection = apply(&mut view, ChangeAuthor::Api, vec![create]).unwrap_err();
    assert_eq!(rejection, ApplyError::NameTaken { name: "WEB".into() });
}

/// Decided for a spec, or for a run, that a user has replaced in between.
#[test]
fn a_decision_about_a_superseded_update_is_rejected() {
    let mut view = base();
    let id = service_id("web");
    let old = view.service(id).unwrap().meta.spec_version;
    let status = |expect: u64| Change::SetUpdateStatus {
        id,
        expect,
        status: Some(UpdateStatus {
            state: UpdateState::Paused,
            started: Timestamp::ZERO,
            completed: Timestamp::ZERO,
            message: String::new(),
            stated_detail: None,
        }),
    };
    let spec = spec_of(&view, |spec| spec.task.container.image = "nginx:2".into());
    let update = Change::UpdateService { id, expect: old, spec };
    apply(&mut view, ChangeAuthor::Api, vec![update]).unwrap();
    let rejection = apply(&mut view, ChangeAuthor::Orchestrator, vec![status(old)]).unwrap_err();
    assert!(matches!(rejection, ApplyError::OutOfDate { .. }), "{rejection}");
    // Managers of format 1 don't record which revision they decided for.
    apply(&mut view, ChangeAuthor::Orchestrator, vec![status(0)]).unwrap();

    let run =
        |revision: u64| Change::SetJobRun { id, run: JobRun { revision, ..JobRun::default() } };
    apply(&mut view, ChangeAuthor::Orchestrator, vec![run(7)]).unwrap();
    assert!(apply(&mut view, ChangeAuthor::Orchestrator, vec![run(6)]).is_err());

    let moves = |since: u64| {
        let balance = Some(Rebalance { moves: 1, since: Timestamp(since) });
        Change::SetRebalance { id, balance }
    };
    apply(&mut view, ChangeAuthor::Api, vec![moves(9)]).unwrap();
    assert!(apply(&mut view, ChangeAuthor::Orchestrator, vec![moves(8)]).is_err());
}

#[test]
fn an_update_with_a_stale_version_is_rejected() {
    let mut view = base();
    let id = service_id("web");
    let expect = view.service(id).unwrap().meta.spec_version;
    let update = |view: &Snapshot| {
        let spec = spec_of(view, |spec| drop(spec.labels.insert("a".into(), "b".into())));
        vec![Change::UpdateService { id, expect, spec }]
    };
    let changes = update(&view);
    apply(&mut view, ChangeAuthor::Api, changes.clone()).unwrap();
    let rejection = apply(&mut view, ChangeAuthor::Api, changes).unwrap_err();
    assert!(rejection.to_string().contains("update out of sequence"), "{rejection}");
}

#[test]
fn only_a_changed_template_is_a_new_revision() {
    let mut view = base();
    let id = service_id("web");
    let revision = view.service(id).unwrap().revision;
    let update = |view: &mut Snapshot, spec| {
        let expect = view.service(id).unwrap().meta.spec_version;
        apply(view, ChangeAuthor::Api, vec![Change::UpdateService { id, expect, spec }]).unwrap();
        view.service(id).unwrap().revision
    };
    let labelled = spec_of(&view, |spec| drop(spec.labels.insert("a".into(), "b".into())));
    assert_eq!(update(&mut view, labelled), revision);
    let changed = spec_of(&view, |spec| spec.task.container.image = "other".into());
    assert_ne!(update(&mut view, changed), revision);
    assert!(view.revision(id, revision).is_some(), "tasks still run it");
    let tasks = view.tasks().map(|task| task.id).collect();
    apply(&mut view, ChangeAuthor::Orchestrator, vec![Change::RemoveTasks(tasks)]).unwrap();
    assert!(view.revision(id, revision).is_none(), "nobody refers to it any more");
}

#[test]
fn each_field_has_one_writer() {
    let mut view = base();
    let pending = task_named(&view, TaskState::Pending);
    let assign = || vec![Change::AssignTasks(vec![(pending, node_id("a"))])];
    for author in ChangeAuthor::ALL.into_iter().filter(|author| *author != ChangeAuthor::Scheduler)
    {
        let rejection = apply(&mut view, author, assign()).unwrap_err();
        assert_eq!(rejection, ApplyError::NotTheWriter { author: author.name() });
    }
    apply(&mut view, ChangeAuthor::Scheduler, assign()).unwrap();
    let rejection = apply(&mut view, ChangeAuthor::Scheduler, assign()).unwrap_err();
    assert!(matches!(rejection, ApplyError::WrongState { .. }), "{rejection}");
}

#[test]
fn a_staged_ca_rotation_takes_one_phase_for_each_confirmation() {
    use types::CaPhase::{Renew, Retire, Trust};

    let mut view = base();
    let key = types::RedactedString("old key".into());
    let next = types::CaRotation {
        certificate: "new;".into(),
        key: String::new(),
        cross_signed: String::new(),
        worker_token: "worker".into(),
        manager_token: "manager".into(),
        trust_both: "unique".into(),
        trust: "only new".into(),
        phase: Some(Trust),
        outgoing: vec![types::OutgoingCa { certificate: "old;".into(), key, urls: Vec::new() }],
    };
    apply(&mut view, ChangeAuthor::Api, vec![Change::BeginCaRotation(Box::new(next))]).unwrap();

    for (phase, trusted, has_switched) in
        [(Trust, "old;new;", false), (Renew, "old;new;", true), (Retire, "new;", true)]
    {
        let known = Arc::clone(view.cluster().unwrap());
        assert_eq!((known.ca_phase(), known.trusted_cas().as_str()), (Some(phase), trusted));
        assert_eq!(known.ca_certificate == "new;", has_switched);
        assert_eq!(known.worker_token == "worker", has_switched);

        // A new leader may propose the same step again.
        let end = Change::FinishCaRotation { trust: known.trust.clone() };
        apply(&mut view, ChangeAuthor::Cluster, vec![end.clone(), end]).unwrap();
    }
    let known = view.cluster().unwrap();
    assert_eq!((known.trust.as_str(), &known.ca_rotation), ("only new", &None));
}

#[test]
fn a_superseded_ca_rotation_does_not_finish() {
    let mut view = base();
    let next = |name: &str| types::CaRotation {
        certificate: format!("{name} certificate"),
        key: format!("{name} key"),
        cross_signed: String::new(),
        worker_token: format!("{name} worker"),
        manager_token: format!("{name} manager"),
        trust_both: format!("old and {name}"),
        trust: name.to_owned(),
        phase: None,
        outgoing: Vec::new(),
    };
    let end = |trust: &str| vec![Change::FinishCaRotation { trust: trust.to_owned() }];
    for name in ["first", "second"] {
        apply(&mut view, ChangeAuthor::Api, vec![Change::BeginCaRotation(Box::new(next(name)))])
            .unwrap();
    }
    apply(&mut view, ChangeAuthor::Cluster, end("old and first")).unwrap();
    let known = Arc::clone(view.cluster().unwrap());
    assert_eq!((known.trust.as_str(), known.ca_rotation.is_some()), ("old and second", true));
    // Once more is no harm.
    for _ in 0..2 {
        apply(&mut view, ChangeAuthor::Cluster, end("old and second")).unwrap();
    }
    let known = view.cluster().unwrap();
    assert_eq!((known.trust.as_str(), &known.ca_rotation), ("second", &None));
    assert_eq!(
        (known.ca_certificate.as_str(), known.ca_key.as_str()),
        ("second certificate", "second key")
    );
    assert_eq!(
        (known.worker_token.as_str(), known.manager_token.as_str()),
        ("second worker", "second manager")
    );
}

#[test]
fn an_observed_state_never_goes_back() {
    let mut view = base();
    let running = task_named(&view, TaskState::Running);
    let report = |view: &mut Snapshot, state| {
        let changes = vec![Change::ReportTasks(vec![(running, status(state))])];
        apply(view, ChangeAuthor::Dispatch, changes).unwrap();
        view.task(running).unwrap().status.state
    };
    assert_eq!(report(&mut view, TaskState::Preparing), TaskState::Running);
    assert_eq!(report(&mut view, TaskState::Failed), TaskState::Failed);
    assert_eq!(report(&mut view, TaskState::Running), TaskState::Failed);
    let desire = |view: &mut Snapshot, desired| {
        let changes = vec![Change::SetDesiredState { desired, tasks: vec![running] }];
        apply(view, ChangeAuthor::Orchestrator, changes).unwrap();
        view.task(running).unwrap().desired
    };
    assert_eq!(desire(&mut view, TaskState::Remove), TaskState::Remove);
    assert_eq!(desire(&mut view, TaskState::Shutdown), TaskState::Remove);
}

#[test]
fn a_removed_node_stays_removed() {
    let mut view = base();
    let node = (**view.node(node_id("a")).unwrap()).clone();
    apply(&mut view, ChangeAuthor::Api, vec![Change::RemoveNode(node.id)]).unwrap();
    assert!(view.is_removed(node.id));
    let again = vec![Change::CreateNode(Box::new(node))];
    assert!(matches!(apply(&mut view, ChangeAuthor::Api, again), Err(ApplyError::Exists { .. })));
}

#[test]
fn time_in_the_store_never_goes_back() {
    let mut view = base();
    let time = view.time();
    let index = view.index();
    let proposal = state::Proposal::new(Timestamp(1), Vec::new());
    view.apply_proposal(index + 1, &proposal, &mut Vec::new());
    assert_eq!((view.time(), view.index()), (time, index + 1));
}

/// Random histories: whatever was refused or not, the indexes are what the tables say.
#[test]
fn indexes_follow_every_history() {
    for seed in 0..60 {
        let mut view = base();
        let mut ids = IdGenerator::new(seed);
        for _ in 0..60 {
            let (author, change) = random_change(&view, &mut ids);
            // A refusal is a fine outcome here.
            let _ = apply(&mut view, author, vec![change]);
        }
        verify(&view).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
    }
}

fn random_change(view: &Snapshot, ids: &mut IdGenerator) -> (ChangeAuthor, Change) {
    let id = service_id("web");
    let count = view.task_count() as u64;
    let nth = ids.random_below(count.max(1)) as usize;
    let task = view.tasks().nth(nth).map_or(TaskId(ids.generate()), |task| task.id);
    let node = node_id(if ids.random_below(2) == 0 { "a" } else { "b" });
    let any_state = TaskState::ALL[ids.random_below(TaskState::ALL.len() as u64) as usize];
    match ids.random_below(10) {
        0..=1 => {
            let first = 1 + ids.random_below(20) as u32;
            let revision = view.service(id).map_or(1, |service| service.revision);
            let change = Change::CreateTasks {
                service: id,
                revision,
                seed: ids.generate().as_u128(),
                desired: TaskState::Running,
                slots: vec![(first, first + ids.random_below(3) as u32)],
                nodes: Vec::new(),
            };
            (ChangeAuthor::Orchestrator, change)
        }
        2 => (ChangeAuthor::Allocator, Change::AdmitTasks(vec![task])),
        3..=4 => (ChangeAuthor::Scheduler, Change::AssignTasks(vec![(task, node)])),
        5..=6 => (ChangeAuthor::Dispatch, Change::ReportTasks(vec![(task, status(any_state))])),
        7 => {
            let change = Change::SetDesiredState { desired: any_state, tasks: vec![task] };
            (ChangeAuthor::Orchestrator, change)
        }
        8 => (ChangeAuthor::Orchestrator, Change::RemoveTasks(vec![task])),
        _ => {
            let expect = view.service(id).map_or(0, |service| service.meta.spec_version);
            let image = format!("nginx:{}", ids.random_below(3));
            let spec = spec_of(view, |spec| spec.task.container.image = image);
            (ChangeAuthor::Api, Change::UpdateService { id, expect, spec })
        }
    }
}

fn keys(of: &[(u32, u8)]) -> NetworkKeys {
    of.iter().map(|(generation, byte)| (*generation, NetworkKey([*byte; 32]))).collect()
}

/// Reports keys, and returns those that were accepted and the sending generation.
fn report_keys(
    view: &mut Snapshot,
    name: &str,
    of: &[(u32, u8)],
    sends_with: u32,
) -> Option<(NetworkKeys, u32)> {
    let id = node_id(name);
    let mut description = view.node(id).unwrap().description.clone();
    description.hostname = format!("{name}-said");
    let output = NodeEncryption { keys: keys(of), sends_with, ..NodeEncryption::default() };
    description.data_path.encryption = Some(output);
    let description = Box::new(description);
    apply(view, ChangeAuthor::Dispatch, vec![Change::DescribeNode { id, description }]).unwrap();
    verify(view).unwrap();
    let known = &view.node(id).unwrap().description;
    assert_eq!(known.hostname, format!("{name}-said"), "the rest is kept");
    known.data_path.encryption.as_ref().map(|output| (output.keys.clone(), output.sends_with))
}

fn rotate(view: &mut Snapshot, expect: u32) -> Result<Vec<StateEvent>, ApplyError> {
    apply(view, ChangeAuthor::Api, vec![Change::RotateNetworkKey { expect }])
}

#[test]
fn only_keys_of_current_generations_are_accepted() {
    let mut view = base();
    for (output, sends_with, want) in [
        (&[(1, 1)][..], 1, (&[(1, 1)][..], 1)),
        // Keys of a future or invalid generation are dropped, and so is a sending generation
        // without a key.
        (&[(1, 1), (2, 2)], 2, (&[(1, 1)], 0)),
        (&[(0, 3)], 0, (&[], 0)),
        (&[(u32::MAX, 4)], u32::MAX, (&[], 0)),
    ] {
        let taken = report_keys(&mut view, "a", output, sends_with);
        assert_eq!(taken, Some((keys(want.0), want.1)), "{output:?}");
    }
    rotate(&mut view, 1).unwrap();
    rotate(&mut view, 2).unwrap();
    let taken = report_keys(&mut view, "a", &[(1, 1), (3, 3)], 1);
    assert_eq!(taken, Some((keys(&[(3, 3)]), 0)));
    assert_eq!(
        report_keys(&mut view, "a", &[(2, 2), (3, 3)], 2),
        Some((keys(&[(2, 2), (3, 3)]), 2))
    );
    assert_eq!(report_keys(&mut view, "a", &[(3, 0)], 3), None, "no key");
}

#[test]
fn a_key_belongs_to_one_node_until_released() {
    let mut view = base();
    let id = |name: &str| node_id(name);
    report_keys(&mut view, "a", &[(1, 1)], 1);
    assert_eq!(view.node_of_network_key(&NetworkKey([1; 32])), Some(id("a")));
    assert_eq!(report_keys(&mut view, "b", &[(1, 2)], 1), Some((keys(&[(1, 2)]), 1)));
    assert_eq!(report_keys(&mut view, "b", &[(1, 1)], 1), None, "somebody else has it");
    assert_eq!(view.node_of_network_key(&NetworkKey([1; 32])), Some(id("a")));
    assert_eq!(view.node_of_network_key(&NetworkKey([2; 32])), None, "b has none any more");
    report_keys(&mut view, "a", &[(1, 3)], 1);
    assert_eq!(report_keys(&mut view, "b", &[(1, 1)], 1), Some((keys(&[(1, 1)]), 1)));
    apply(&mut view, ChangeAuthor::Api, vec![Change::RemoveNode(id("b"))]).unwrap();
    verify(&view).unwrap();
    assert_eq!(view.node_of_network_key(&NetworkKey([1; 32])), None);
    // Joining with a description doesn't bypass the check.
    let mut node = (**view.node(id("a")).unwrap()).clone();
    node.id = NodeId(Id::from_u128(9).unwrap());
    apply(&mut view, ChangeAuthor::Api, vec![Change::CreateNode(Box::new(node.clone()))]).unwrap();
    verify(&view).unwrap();
    assert_eq!(view.node(node.id).unwrap().description.data_path.encryption, None);
}

#[test]
fn key_rotation_happens_once_and_drops_old_keys() {
    let mut view = base();
    report_keys(&mut view, "a", &[(1, 1)], 1);
    let events = rotate(&mut view, 1).unwrap();
    assert_eq!(events, [StateEvent::Cluster], "keys of the generation before stay");
    assert_eq!(view.cluster().unwrap().network_key_generation, 2);
    let rejection = rotate(&mut view, 1).unwrap_err();
    assert!(matches!(rejection, ApplyError::OutOfDate { .. }), "{rejection}");
    report_keys(&mut view, "b", &[(1, 2), (2, 3)], 2);
    let events = rotate(&mut view, 2).unwrap();
    let touched =
        [StateEvent::Cluster, StateEvent::Node(node_id("a")), StateEvent::Node(node_id("b"))];
    assert_eq!(events, touched);
    verify(&view).unwrap();
    let of = |name: &str| {
        let output = view.node(node_id(name)).unwrap().description.data_path.encryption.clone();
        output.map(|output| (output.keys, output.sends_with)).unwrap()
    };
    assert_eq!((of("a"), of("b")), ((keys(&[]), 0), (keys(&[(2, 3)]), 2)));
    let rejection =
        apply(&mut view, ChangeAuthor::Dispatch, vec![Change::RotateNetworkKey { expect: 3 }]);
    assert!(matches!(rejection, Err(ApplyError::NotTheWriter { .. })));
}

#[test]
fn snapshots_with_invalid_keys_are_rejected() {
    let mut view = base();
    report_keys(&mut view, "a", &[(1, 1)], 1);
    let with = |key: (u32, u8)| {
        let mut restore = SnapshotBuilder::new(view.index(), view.time());
        restore.cluster((**view.cluster().unwrap()).clone());
        for node in view.nodes() {
            let mut node = (**node).clone();
            let keys = if node.id == node_id("b") { keys(&[key]) } else { keys(&[(1, 1)]) };
            let output = NodeEncryption { keys, ..NodeEncryption::default() };
            node.description.data_path.encryption = Some(output);
            restore.node(node);
        }
        restore.finish().map(|view| view.nodes().count())
    };
    assert_eq!(with((1, 2)), Ok(2));
    assert_eq!(with((1, 1)), Err(RestoreError::NetworkKeyTwice { node: node_id("b") }));
    assert_eq!(with((2, 2)), Err(RestoreError::NetworkKeyGeneration { node: node_id("b") }));
}
