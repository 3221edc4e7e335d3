//! What users do and what goes wrong: which events are possible, and what each of them changes.

use std::sync::Arc;

use base::Millis;
use orchestrator::{StackRollbackStep, plan_stack_rollback};
use state::{Change, ChangeAuthor, ChangeSet};
use types::delivery::WaitIntent;
use types::{
    Availability, NodeSpec, ServiceMode, ServiceSpec, TaskState, UpdateCause, UpdateState,
    UpdateStatus, labels,
};

use super::cluster::Cluster;
use super::company::Company;
use super::host::Power;
use super::setup::{Behavior, Data, Mode, NODES, STACK, Version, Vocabulary};

const REPLICAS_MAX: u64 = 3;
/// The managers don't notice the first, and replace the node's tasks during the second.
const SHORT_OUTAGE: Millis = Millis::from_secs(5);
const LONG_OUTAGE: Millis = Millis::from_secs(45);

/// Nodes are given by their index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Request(Request),
    Company(Company),
    /// The main service's processes on a node turn unhealthy, and are slow to exit.
    Hang(usize),
    LoseRecords(usize),
    Drain(usize),
    Activate(usize),
    Outage {
        node: usize,
        kind: Outage,
        length: Millis,
    },
    /// An outage ends before its time.
    Return(usize),
    LeaderChange,
}

/// A command that changes the service, and then waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Request {
    Create,
    Update(Behavior),
    Rollback,
    StackRollback,
    Scale(u64),
    Stop,
    Start,
    Run,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    PowerCut,
    Shutdown,
    Partition,
}

impl Event {
    pub(super) fn possible(cluster: &Cluster) -> Vec<Self> {
        let has_leader = cluster.election_ends.is_none();
        let mut events = Vec::new();
        if cluster.setup.vocabulary == Vocabulary::Company {
            return Self::of_company(cluster);
        }
        if has_leader {
            let requests = cluster.has_service().then(|| Request::possible(cluster));
            events.extend(requests.into_iter().flatten().map(Self::Request));
            events.push(Self::LeaderChange);
        }
        if cluster.setup.vocabulary == Vocabulary::Everything {
            events.extend(Self::of_company(cluster));
            let running = cluster.hosts.iter().enumerate().filter(|(_, it)| it.power == Power::On);
            events.extend(running.map(|(node, _)| Self::LoseRecords(node)));
        }

        // A drain would move a pinned volume, which isn't modelled.
        let undrained = cluster.hosts.iter().filter(|host| !cluster.is_drained(host)).count();
        let may_drain = undrained > 1 && !cluster.setup.has_pinned_volume();
        for (node, host) in cluster.hosts.iter().enumerate() {
            match cluster.is_drained(host) {
                true if has_leader => events.push(Self::Activate(node)),
                false if has_leader && may_drain => events.push(Self::Drain(node)),
                _ => {}
            }

            let outage = |kind, length| Self::Outage { node, kind, length };
            if host.is_well() {
                events.push(outage(Outage::PowerCut, SHORT_OUTAGE));
                let kinds = [Outage::PowerCut, Outage::Shutdown, Outage::Partition];
                events.extend(kinds.map(|kind| outage(kind, LONG_OUTAGE)));
            } else if host.power != Power::ShuttingDown {
                events.push(Self::Return(node));
            }
        }
        events
    }

    fn of_company(cluster: &Cluster) -> Vec<Self> {
        let working = cluster.processes().filter(|(_, task)| task.is_working(cluster.now()));
        let working = Vec::from_iter(working.map(|(host, _)| host.name));
        let hangs = (0..NODES.len()).filter(|node| working.contains(&NODES[*node])).map(Self::Hang);
        Company::possible(cluster).into_iter().map(Self::Company).chain(hangs).collect()
    }

    /// `number` is the tag that an update would deploy.
    pub(super) fn describe(self, cluster: &Cluster, number: u32) -> String {
        let name = cluster.name(cluster.main);
        match self {
            Self::Request(request) => request.describe(name, number),
            Self::Company(company) => company.describe(cluster, number),
            Self::Hang(node) => format!("make {name} hang on node {}", NODES[node]),
            Self::LoseRecords(node) => {
                format!("restart the daemon of node {} without its task database", NODES[node])
            }
            Self::Drain(node) => format!("shoal node update --availability drain {}", NODES[node]),
            Self::Activate(node) => {
                format!("shoal node update --availability active {}", NODES[node])
            }
            Self::Outage { node, kind, length } => {
                let action = match kind {
                    Outage::PowerCut => "cut the power of",
                    Outage::Shutdown => "run `shoal system stop` on",
                    Outage::Partition => "disconnect",
                };
                format!("{action} node {}, which returns after {} s", NODES[node], length.0 / 1_000)
            }
            Self::Return(node) => format!("bring node {} back", NODES[node]),
            Self::LeaderChange => "restart the leader".to_owned(),
        }
    }
}

pub(super) fn set_availability(cluster: &mut Cluster, node: usize, availability: Availability) {
    let node = cluster.view().node(cluster.hosts[node].id).unwrap();
    let spec = NodeSpec { availability, ..node.spec.clone() };
    let change = Change::UpdateNode { id: node.id, expect: node.meta.spec_version, spec };
    cluster.board.submit(ChangeAuthor::Api, change).unwrap();
}

impl Request {
    fn possible(cluster: &Cluster) -> Vec<Self> {
        let setup = &cluster.setup;
        let mut requests = Vec::from_iter(setup.behaviors().into_iter().map(Self::Update));
        requests.push(if cluster.is_stopped() { Self::Start } else { Self::Stop });
        if cluster.service().previous.is_some() {
            requests.push(Self::Rollback);
        }
        // With company, that would also roll back other services.
        let is_alone = setup.vocabulary == Vocabulary::OneService;
        if is_alone && cluster.view().history(cluster.service()).versions.len() > 1 {
            requests.push(Self::StackRollback);
        }
        if setup.mode == Mode::Replicated {
            let others = (0..=REPLICAS_MAX).filter(|count| Some(*count) != cluster.replicas());
            let would_pin =
                |count| count == 1 && setup.data == Data::Volume && !setup.has_pinned_volume();
            requests.extend(others.filter(|count| !would_pin(*count)).map(Self::Scale));
        }

        // The API refuses to run a job that is stopped or already running.
        let mut tasks = cluster.tasks();
        let is_running = tasks.any(|it| it.is_active() && it.desired == TaskState::Running);
        if setup.is_job() && !cluster.is_stopped() && !is_running {
            requests.push(Self::Run);
        }
        requests
    }

    fn describe(self, name: &str, number: u32) -> String {
        let command = match self {
            Self::Create => "create".to_owned(),
            Self::Update(behavior) => format!("update --image {}", Version { number, behavior }),
            Self::Scale(count) => return format!("shoal service scale {name}={count}"),
            Self::StackRollback => return format!("shoal stack rollback {STACK}"),
            Self::Rollback | Self::Stop | Self::Start | Self::Run => self.name().to_owned(),
        };
        format!("shoal service {command} {name}")
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update(_) => "update",
            Self::Rollback => "rollback",
            Self::StackRollback => "stack rollback",
            Self::Scale(_) => "scale",
            Self::Stop => "stop",
            Self::Start => "start",
            Self::Run => "run",
        }
    }

    /// What the CLI tells the managers that it is waiting for.
    pub(super) const fn intent(self) -> WaitIntent {
        match self {
            Self::Create | Self::Update(_) => WaitIntent::Update,
            Self::Rollback | Self::StackRollback => WaitIntent::Rollback,
            Self::Stop | Self::Start | Self::Scale(_) => WaitIntent::StopOrStart,
            Self::Run => WaitIntent::Run,
        }
    }

    /// Proposes the change as the managers' API does. An error is a refusal that the user sees.
    pub(super) fn submit(self, cluster: &mut Cluster, number: u32) -> Result<(), String> {
        let id = cluster.main;
        let change = match self {
            Self::Create => {
                let mut spec = cluster.setup.spec(cluster.setup.origin);
                cluster.view().declare_sharing(&mut spec);
                Change::CreateService { id, spec: Arc::new(spec) }
            }
            Self::Update(behavior) => edit(cluster, |spec| {
                spec.task.container.image = Version { number, behavior }.to_string();
            }),
            Self::Scale(count) => edit(cluster, |spec| spec.mode = ServiceMode::Replicated(count)),
            Self::Stop => edit(cluster, |spec| {
                drop(spec.labels.insert(labels::STOPPED.into(), "true".into()))
            }),
            Self::Start => edit(cluster, |spec| drop(spec.labels.remove(labels::STOPPED))),
            Self::Run => Change::RunJob(id),
            Self::Rollback => {
                let expect = cluster.service().meta.spec_version;
                Change::RollBack { id, expect, status: rollback_status(cluster), forget: false }
            }
            Self::StackRollback => return roll_back_stack(cluster),
        };
        cluster.board.submit(ChangeAuthor::Api, change)
    }
}

fn edit(cluster: &Cluster, change: impl FnOnce(&mut ServiceSpec)) -> Change {
    let service = cluster.service();
    let mut spec = ServiceSpec::clone(&service.spec);
    change(&mut spec);
    cluster.view().declare_sharing(&mut spec);
    Change::UpdateService { id: service.id, expect: service.meta.spec_version, spec: spec.into() }
}

fn roll_back_stack(cluster: &mut Cluster) -> Result<(), String> {
    let plan = plan_stack_rollback(cluster.view(), STACK).map_err(|error| format!("{error:?}"))?;
    let (service, step) = &plan[0];
    let StackRollbackStep::Restore { version: number } = *step else {
        return Err(format!("{step:?}"));
    };

    let expect = service.meta.spec_version;
    let status = rollback_status(cluster);
    let change = Change::RestoreVersion { id: service.id, expect, number, status };
    let deploy = format!("rollback-{}", cluster.view().index());
    cluster.board.submit_in(&deploy, ChangeSet::one(ChangeAuthor::Api, change))
}

fn rollback_status(cluster: &Cluster) -> UpdateStatus {
    let message = "manually requested rollback";
    UpdateStatus::new(UpdateState::RollbackStarted, cluster.now(), UpdateCause::Other, message)
}
