//! Runs an agent on a fake host in virtual time. The test plays the manager.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::{IdGenerator, Timestamp};
use interfaces::network::PathLinks;
use interfaces::runtime::{ContainerBackend, ContainerConfig};
use interfaces::{DialError, DialledSession, SessionDialer, SessionLink};
use parking_lot::Mutex;
use testkit::fake::{FakeHost, SimClock};
use testkit::{node_id, service_id};
use tokio::sync::{mpsc, watch};
use types::{
    NodeDescription, RestartCondition, TaskId, TaskSpec, TaskState, TaskStatus, Volume, VolumeId,
    VolumePhase,
};
use wire::agent_v1::{StoredNode, StoredTask};
use wire::v1::manager_message::Message as In;
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, AgentOptions, DialResult};
use crate::db::{Batch, FORMAT, TaskDb, full_disk};
use crate::logs::LogUplink;

const TASK: TaskId = TaskId::MAX;

struct OneSession(Mutex<Option<SessionLink<NodeMessage, ManagerMessage>>>);

impl SessionDialer<NodeMessage, ManagerMessage> for OneSession {
    async fn dial(&self, address: &str) -> DialResult {
        let error = DialError::Unreachable { address: address.into(), problem: "gone".into() };
        self.0
            .lock()
            .take()
            .map(|link| DialledSession { link, heartbeats: None, failure: Arc::default() })
            .ok_or(error)
    }
}

impl LogUplink for OneSession {
    async fn publish(&self, _: &str, _: mpsc::Receiver<v1::LogsPublish>) -> Result<(), DialError> {
        Ok(())
    }
}

struct Manager(SessionLink<ManagerMessage, NodeMessage>);

impl Manager {
    fn with_agent(host: &FakeHost, db: Arc<TaskDb>) -> Self {
        let (near, far) = SessionLink::pair(64);
        let (agent, handle) = Agent::new(AgentOptions {
            node: node_id("a"),
            hostname: "a".into(),
            runtime: host.clone(),
            network: host.clone(),
            clock: SimClock::default(),
            dialer: OneSession(Mutex::new(Some(far))),
            db,
            map_file: None,
            ids: IdGenerator::new(1),
            managers: vec!["manager".into()],
            stable_managers: Vec::new(),
            own_address: None,
            declines_web: false,
            description: watch::channel(NodeDescription::default()).1,
            conditions: watch::channel(Vec::new()).1,
            paths: PathLinks {
                bad: watch::channel(Vec::new()).1,
                failed_requests: watch::channel(Vec::new()).1,
                used_services: watch::channel(Vec::new()).1,
                load: Default::default(),
                contact: watch::Sender::new(true),
                floating: Default::default(),
            },
            calls: mpsc::channel(1).0,
            images: None,
            csi: None,
        })
        .unwrap();

        tokio::spawn(async move {
            let (_stop, stopped) = watch::channel(false);
            handle.volumes.report.send_replace(Some(types::NodeVolumes::default()));
            agent.run(stopped).await.unwrap();
        });
        Self(near)
    }

    fn send(&self, message: In) {
        self.0.tx.try_send(ManagerMessage { message: Some(message) }).unwrap();
    }

    /// Answers heartbeats until `select` accepts a message.
    async fn receive<T>(&mut self, select: impl Fn(Out) -> Option<T>) -> T {
        let receiving = async {
            loop {
                let message = self.0.rx.recv().await.unwrap().message.unwrap();
                if matches!(message, Out::Heartbeat(_)) {
                    let ack = v1::HeartbeatAck { next_ms: 1_000, ..Default::default() };
                    self.send(In::Heartbeat(ack));
                } else if let Some(selected) = select(message) {
                    return selected;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), receiving).await.unwrap()
    }

    async fn next_statuses(&mut self) -> Vec<TaskStatus> {
        let select = |message: Out| match message {
            Out::Report(report) => Some(report.tasks),
            _ => None,
        };
        let tasks = self.receive(select).await;
        tasks.into_iter().map(|task| TaskStatus::try_from(task.status.unwrap()).unwrap()).collect()
    }

    /// Returns the version that the next volume report confirms.
    async fn next_confirmation(&mut self) -> Option<u64> {
        let select = |message: Out| match message {
            Out::Volumes(report) => Some(report.seen),
            _ => None,
        };
        self.receive(select).await.first().map(|seen| seen.number)
    }

    async fn order(&mut self, volume: &Volume) -> Option<u64> {
        let orders = vec![v1::VolumeOrder { volume: Some(volume.into()), ..Default::default() }];
        self.send(In::Volumes(v1::VolumeOrders { orders }));
        self.next_confirmation().await
    }

    async fn final_status(&mut self) -> TaskStatus {
        loop {
            let last = self.next_statuses().await.pop();
            if let Some(status) = last.filter(|status| status.state.is_terminal()) {
                return status;
            }
        }
    }
}

fn assignment(desired: TaskState) -> v1::TaskAssignment {
    v1::TaskAssignment {
        task: wire::id_bytes(TASK.0),
        service: wire::id_bytes(service_id("db").0),
        desired: desired as i32,
        ..Default::default()
    }
}

/// A node with a created container, whose stored task lacks its spec.
async fn with_unreadable_task(state: TaskState) -> (FakeHost, Arc<TaskDb>) {
    let host = FakeHost::reliable(IdGenerator::new(1));
    host.create(&ContainerConfig { id: TASK.to_string(), ..Default::default() }).await.unwrap();

    let stored = StoredTask {
        format: FORMAT,
        assignment: Some(assignment(TaskState::Running)),
        revision: Some(v1::AssignedRevision::default()),
        status: Some((&TaskStatus { state, ..TaskStatus::default() }).into()),
    };
    let db = TaskDb::in_memory().unwrap();
    db.write(&Batch { put: vec![(TASK, stored)], ..Batch::default() }).unwrap();
    (host, Arc::new(db))
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_task_is_reported_as_running_until_it_has_stopped() {
    let (host, db) = with_unreadable_task(TaskState::Running).await;
    host.start(&TASK.to_string()).await.unwrap();
    let mut manager = Manager::with_agent(&host, db);

    let inventory = manager.next_statuses().await;
    assert_eq!(inventory.first().map(|status| status.state), Some(TaskState::Running));
    assert_eq!(host.running().len(), 1);

    let tasks = vec![assignment(TaskState::Shutdown)];
    manager.send(In::Assignments(v1::Assignments { tasks, ..Default::default() }));
    let status = manager.final_status().await;
    assert_eq!((status.state, status.exit_code), (TaskState::Shutdown, Some(143)));
    assert!(host.running().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_task_fails_instead_of_starting() {
    let (host, db) = with_unreadable_task(TaskState::Ready).await;
    let mut manager = Manager::with_agent(&host, db);

    assert_eq!(manager.final_status().await.state, TaskState::Failed);
    assert!(host.running().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_full_node_confirms_only_orders_that_it_can_safely_forget() {
    let volume = |version: u64, standby: Option<&str>, phase: VolumePhase| Volume {
        version,
        primary: Some(node_id("a")),
        standby: standby.map(node_id),
        phase,
        labels: [("shoal.copies".to_owned(), "1".to_owned())].into(),
        ..Volume::new(VolumeId::MAX, "data".into(), Timestamp::ZERO)
    };
    for (stored_standby, standby, phase, is_safe) in [
        (None, Some("b"), VolumePhase::Open, false),
        (None, None, VolumePhase::Missing, false),
        (Some("c"), Some("b"), VolumePhase::Missing, false),
        (Some("b"), Some("b"), VolumePhase::Missing, true),
        (None, None, VolumePhase::Opening, true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (db, is_full) = full_disk::open(&dir.path().join("tasks.redb"));
        let host = FakeHost::reliable(IdGenerator::new(1));
        let mut manager = Manager::with_agent(&host, Arc::clone(&db));
        assert_eq!(manager.next_confirmation().await, None);
        assert_eq!(manager.order(&volume(1, stored_standby, VolumePhase::Open)).await, Some(1));

        is_full.store(true, Ordering::SeqCst);
        let confirmed = manager.order(&volume(2, standby, phase)).await;
        assert!(db.is_behind());
        assert_eq!(confirmed, is_safe.then_some(2), "{stored_standby:?} {standby:?} {phase:?}");

        if !is_safe {
            assert_eq!(manager.next_confirmation().await, Some(2));
            let (_, node) = db.load().unwrap();
            assert_eq!(node.volumes[0].volume.as_ref().unwrap().version, 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_forgotten_a_promotion_changes_nothing() {
    for (node_version, is_obeyed) in [(5, false), (20, true)] {
        let managers = vec!["manager".to_owned(), "other".to_owned()];
        let seen =
            StoredNode { epoch: 1, term: 3, index: 30, node_version: 20, ..Default::default() };
        let node = Some(StoredNode { format: FORMAT, managers, ..seen });
        let db = Arc::new(TaskDb::in_memory().unwrap());
        db.write(&Batch { node, ..Batch::default() }).unwrap();
        let host = FakeHost::reliable(IdGenerator::new(1));
        let mut manager = Manager::with_agent(&host, Arc::clone(&db));

        let stamp = Some(v1::OrderStamp { term: 9, index: 900, node_version });
        manager.send(In::Welcome(v1::Welcome { epoch: 1, stamp, ..Default::default() }));
        let managers = vec!["manager".to_owned()];
        manager.send(In::Directive(v1::Directive { managers, stamp, ..Default::default() }));
        manager.send(In::Probe(v1::Probe::default()));
        manager.receive(|message| matches!(message, Out::Probe(_)).then_some(())).await;

        assert_eq!(db.managers().unwrap().len() == 1, is_obeyed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_runs_once_starts_only_after_that_is_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (db, is_full) = full_disk::open(&dir.path().join("missing/tasks.db"));
    let restart = types::RestartPolicy { condition: RestartCondition::None, ..Default::default() };
    let spec = TaskSpec { restart, ..TaskSpec::default() };
    let stored = StoredTask {
        format: FORMAT,
        assignment: Some(assignment(TaskState::Running)),
        revision: Some(v1::AssignedRevision { spec: Some((&spec).into()), ..Default::default() }),
        status: Some((&TaskStatus { state: TaskState::Ready, ..TaskStatus::default() }).into()),
    };
    db.write(&Batch { put: vec![(TASK, stored)], ..Batch::default() }).unwrap();
    let host = FakeHost::reliable(IdGenerator::new(1));
    host.create(&ContainerConfig { id: TASK.to_string(), ..Default::default() }).await.unwrap();

    let mut manager = Manager::with_agent(&host, db);
    is_full.store(true, Ordering::SeqCst);
    let error = manager.final_status().await.error.unwrap();
    assert!(error.contains("cannot record the start"), "{error}");
    assert!(host.running().is_empty());
}

fn full_set(tasks: Vec<v1::TaskAssignment>, dismisses: bool) -> In {
    let revisions = vec![v1::AssignedRevision {
        service: wire::id_bytes(service_id("db").0),
        spec: Some((&TaskSpec::default()).into()),
        ..Default::default()
    }];
    In::Assignments(v1::Assignments {
        full: true,
        dismisses,
        revisions,
        tasks,
        ..Default::default()
    })
}

/// A node that runs the task's container. Its database has the task unless it was lost.
async fn with_running_container(is_db_lost: bool) -> (FakeHost, Manager) {
    let (host, db) = with_unreadable_task(TaskState::Running).await;
    host.start(&TASK.to_string()).await.unwrap();
    let db = if is_db_lost { Arc::new(TaskDb::in_memory().unwrap()) } else { db };
    let mut manager = Manager::with_agent(&host, db);
    assert_eq!(manager.next_statuses().await.len(), 1, "the inventory must list the container");
    (host, manager)
}

#[tokio::test(start_paused = true)]
async fn a_container_without_a_record_is_claimed_from_the_assignments() {
    let (host, mut manager) = with_running_container(true).await;
    manager.send(full_set(vec![assignment(TaskState::Running)], true));

    let status = manager.next_statuses().await.remove(0);
    assert_eq!((status.state, status.pid), (TaskState::Running, 1));
    assert_eq!(host.running().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_container_that_the_managers_omit_runs_until_they_dismiss_it() {
    for is_db_lost in [false, true] {
        let (host, mut manager) = with_running_container(is_db_lost).await;
        let count = |message| match message {
            Out::Survivors(report) => Some(report.tasks.len()),
            _ => None,
        };
        manager.send(full_set(Vec::new(), true));
        assert_eq!(manager.receive(count).await, 1);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(host.running().len(), 1);

        manager.send(In::Dismiss(v1::Dismiss { tasks: vec![wire::id_bytes(TASK.0)] }));
        while manager.receive(count).await > 0 {}
        assert_eq!(host.leftovers(), Vec::<String>::new());
    }
}

#[tokio::test(start_paused = true)]
async fn below_level_8_an_omission_is_an_order_unless_the_cluster_was_forced() {
    for (is_db_lost, epoch, stays) in [(false, 0, false), (true, 0, false), (false, 1, true)] {
        let (host, manager) = with_running_container(is_db_lost).await;
        manager.send(In::Welcome(v1::Welcome { epoch, ..Default::default() }));
        let In::Assignments(set) = full_set(Vec::new(), false) else { unreachable!() };
        manager.send(In::Assignments(v1::Assignments { epoch, ..set }));

        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(host.running().len(), usize::from(stays), "{is_db_lost} {epoch}");
    }
}
