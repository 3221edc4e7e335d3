//! The managers and the nodes, and the messages between them. This stands in for the dispatcher's
//! sessions and heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{IdGenerator, Millis, Timestamp};
use dispatch::SentAssignments;
use lifecycle::DesiredTask;
use lifecycle::unlisted::{Omission, UnlistedStep, decide_unlisted};
use state::{Change, ChangeAuthor, ChangeSet, Snapshot};
use testkit::{fixture, node_id, service_id};
use types::limits::DOWN_GRACE_DEFAULT;
use types::writable_data::DataName;
use types::{
    ConditionCode, NodeCondition, NodeState, NodeStatus, PublishMode, Service, ServiceId,
    ServiceMode, SlotKey, Task, TaskId, TaskState, UpdateState, Volume, VolumeId,
};

use super::host::{Assignment, Container, Host, LocalTask, Power, Record};
use super::setup::{Data, IDLE_PORT, NODES, Origin, SERVICE, Setup, VOLUME, Version};
use crate::Board;

const LAG_MAX: Millis = Millis::from_secs(2);
const ELECTION_TIME: Millis = Millis::from_secs(3);

/// The managers are separate from the hosts, so that those can fail freely.
#[derive(Clone)]
pub(super) struct Cluster {
    pub setup: Setup,
    pub board: Board,
    pub hosts: Vec<Host>,
    pub election_ends: Option<Timestamp>,
    /// The service that the user's updates are for. It may have been removed.
    pub main: ServiceId,
    /// It has no origin if it is the former main service, which has left the stack's files.
    pub second: Option<(ServiceId, Option<Origin>)>,
    /// The state before the second service was added.
    pub before_second: Option<Snapshot>,
    /// The second service, once a forced cluster has lost it.
    pub forgotten: Option<ServiceId>,
    forgotten_data: Vec<DataName>,
    /// Also has the names of removed services.
    pub names: BTreeMap<ServiceId, String>,
    /// Draws each task's lag, if tasks have one.
    lags: Option<IdGenerator>,
}

impl Cluster {
    pub(super) fn new(setup: Setup) -> Self {
        let found = fixture(&setup.cluster_text());
        let mut board = Board::new(found.view, found.now);
        board.recorded = Some(Vec::new());
        board.mark_all();
        let hosts = NODES[..setup.nodes].iter().copied().map(Host::new).collect();
        let main = service_id(SERVICE);
        let names = [(main, SERVICE.to_owned())].into();
        Self {
            setup,
            board,
            hosts,
            election_ends: None,
            main,
            second: None,
            before_second: None,
            forgotten: None,
            forgotten_data: Vec::new(),
            names,
            lags: None,
        }
    }

    /// The cluster of a scene. It has no main service, and its running tasks have their processes.
    pub(super) fn of_scene(text: &str, seed: u128) -> Self {
        let found = fixture(text);
        let mut board = Board::new(found.view, found.now);
        board.mark_all();
        let hosts = NODES[..board.view.nodes().count()].iter().copied().map(Host::new).collect();
        let names = board.view.services().map(|it| (it.id, it.spec.name.clone())).collect();
        let lags = Some(IdGenerator::new(seed));
        let main = service_id("none");
        let mut cluster = Self { board, hosts, names, lags, main, ..Self::new(Setup::DEFAULT) };

        cluster.assign();
        for (id, local) in cluster.hosts.iter_mut().flat_map(|host| &mut host.tasks) {
            local.status = cluster.board.view.task(*id).unwrap().status.clone();
            if local.status.state == TaskState::Running {
                local.container = Container::Running { since: found.now };
            }
        }
        cluster
    }

    pub(super) fn now(&self) -> Timestamp {
        self.board.now
    }

    pub(super) fn view(&self) -> &Snapshot {
        &self.board.view
    }

    pub(super) fn service(&self) -> &Arc<Service> {
        self.view().service(self.main).unwrap()
    }

    pub(super) fn has_service(&self) -> bool {
        self.view().service(self.main).is_some()
    }

    pub(super) fn name(&self, service: ServiceId) -> &str {
        &self.names[&service]
    }

    /// The tasks that `service ps` shows for the main service.
    pub(super) fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> + Clone {
        Vec::from_iter(self.view().tasks_of_service(self.main)).into_iter()
    }

    /// The version that `service inspect` shows.
    pub(super) fn version(&self) -> Version {
        Version::of(&self.service().spec.task)
    }

    pub(super) fn version_of(&self, task: &Task) -> Version {
        Version::of(&self.view().revision(task.service, task.revision).unwrap().spec)
    }

    pub(super) fn update_state(&self) -> Option<UpdateState> {
        self.view().service(self.main)?.update.as_ref().map(|update| update.state)
    }

    /// Identifies a job's latest run.
    pub(super) fn run(&self) -> Option<u64> {
        self.service().run.as_ref().map(|run| run.revision)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.service().spec.labels.contains_key(types::labels::STOPPED)
    }

    /// `None` for a global service or job.
    pub(super) fn replicas(&self) -> Option<u64> {
        match self.service().spec.mode {
            ServiceMode::Replicated(count) => Some(count),
            ServiceMode::ReplicatedJob(job) => Some(job.total_completions),
            ServiceMode::Global | ServiceMode::GlobalJob => None,
        }
    }

    pub(super) fn is_drained(&self, host: &Host) -> bool {
        self.view().node(host.id).unwrap().spec.availability == types::Availability::Drain
    }

    pub(super) fn active_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.is_well() && !self.is_drained(host))
    }

    /// The processes of the main service.
    pub(super) fn processes(&self) -> impl Iterator<Item = (&Host, &LocalTask)> {
        self.all_processes().filter(|(_, task)| task.assignment.service == self.main)
    }

    pub(super) fn all_processes(&self) -> impl Iterator<Item = (&Host, &LocalTask)> {
        self.hosts.iter().flat_map(|host| host.processes().map(move |task| (host, task)))
    }

    pub(super) fn slot_name(&self, slot: SlotKey) -> String {
        self.name_of(self.main, slot)
    }

    pub(super) fn task_name(&self, task: Assignment) -> String {
        self.name_of(task.service, task.slot)
    }

    fn name_of(&self, service: ServiceId, slot: SlotKey) -> String {
        let name = self.name(service);
        match slot {
            SlotKey::Replica(number) => format!("{name}.{number}"),
            SlotKey::Node(id) => format!("{name}.{}", self.view().node_name(id)),
        }
    }

    pub(super) fn lose_leader(&mut self) {
        self.election_ends = Some(self.now() + ELECTION_TIME);
        self.board.forget();
        // The next leader gives every node a full grace period.
        self.hosts.iter_mut().for_each(|host| host.silent_since = None);
        self.hosts.iter_mut().for_each(|host| host.has_new_session = true);
    }

    /// The state of a manager that lacks the second service, and nothing else that a user can see.
    pub(super) fn outdated_manager(&self) -> Option<&Snapshot> {
        let (second, _) = self.second.filter(|(_, origin)| origin.is_some())?;
        let now = self.view();
        self.before_second.as_ref().filter(|old| {
            old.nodes().eq(now.nodes())
                && old.services().eq(now.services().filter(|it| it.id != second))
                && old.tasks().eq(now.tasks().filter(|it| it.service != second))
        })
    }

    pub(super) fn force_from_outdated_manager(&mut self) {
        let lost = self.second.and_then(|(id, _)| self.view().service(id));
        let data = lost.into_iter().flat_map(|service| service.spec.all_writable_data());
        self.forgotten_data = data.map(|data| data.name).collect();

        let old = self.outdated_manager().unwrap();
        self.board.view = old.forced(node_id("manager"), old.index(), self.now());
        self.forgotten = self.second.take().map(|(id, _)| id);
        self.lose_leader();
    }

    /// Ends the outages whose time is up, and returns the names of their hosts.
    pub(super) fn end_outages(&mut self) -> Vec<&'static str> {
        let now = self.now();
        self.election_ends.take_if(|at| *at <= now);

        let mut returned = Vec::new();
        for index in 0..self.hosts.len() {
            let is_drained = self.is_drained(&self.hosts[index]);
            let is_down =
                self.view().node(self.hosts[index].id).unwrap().status.state == NodeState::Down;
            let host = &mut self.hosts[index];
            if is_down {
                host.last_down = now;
            }
            if is_drained {
                host.last_drained = now;
            }
            if !host.is_well() {
                host.last_away = now;
            }
            if !host.is_reachable() {
                host.last_unreachable = now;
                host.has_new_session = true;
            }
            if host.returns_at.take_if(|at| *at <= now).is_some() {
                if std::mem::replace(&mut host.power, Power::On) == Power::Off {
                    host.boot(now);
                }
                host.is_cut_off = false;
                returned.push(host.name);
            }
        }
        returned
    }

    /// Stores what the reachable nodes report, and marks the silent ones as down in time.
    pub(super) fn hear_nodes(&mut self) -> Result<(), String> {
        let now = self.now();
        let mut changes = Vec::new();
        for host in &mut self.hosts {
            let known = &self.board.view.node(host.id).unwrap().status;
            let mut status = NodeStatus { state: NodeState::Ready, ..known.clone() };
            if host.is_reachable() {
                host.silent_since = None;
                let leaving = || NodeCondition::new(ConditionCode::ShuttingDown, "shutting down");
                status.conditions =
                    Vec::from_iter((host.power == Power::ShuttingDown).then(leaving));
            } else if now >= *host.silent_since.get_or_insert(now) + DOWN_GRACE_DEFAULT {
                status.state = NodeState::Down;
                host.last_down = now;
            } else {
                status.state = known.state;
            }
            if status != *known {
                changes.push(Change::SetNodeStatus { id: host.id, status });
            }

            let is_reachable = host.is_reachable();
            let is_unsettled = self.board.view.unsettled_nodes().any(|id| id == host.id);
            let stored = self.board.view.unknown_writers(host.id);
            let writers = match is_reachable {
                true => host.unknown_writers(&self.board.view, &self.forgotten_data),
                false => stored.to_vec(),
            };
            if writers != stored || is_unsettled && (is_reachable || known.state == NodeState::Down)
            {
                changes.push(Change::SettleNode { id: host.id, in_use: Vec::new(), writers });
            }

            if self.setup.data == Data::LocalDirectory {
                host.find_writes();
            }
            let mut reports = Vec::new();
            for (id, task) in
                host.tasks.iter_mut().filter(|(_, it)| is_reachable && !it.is_reported)
            {
                task.is_reported = true;
                reports.push((*id, task.status.clone()));
            }
            // Like the dispatcher, this keeps a result that the node has since forgotten.
            let view = &self.board.view;
            reports
                .retain(|(id, _)| view.task(*id).is_none_or(|it| !it.status.state.is_terminal()));
            let interpret =
                |(id, status)| (id, dispatch::interpret_report(&self.board.view, id, status));
            let reports = Vec::from_iter(reports.into_iter().map(interpret));
            changes.extend((!reports.is_empty()).then_some(Change::ReportTasks(reports)));
        }

        changes.extend(self.volume_record().map(|volume| Change::SetVolume(Box::new(volume))));
        match changes.is_empty() {
            true => Ok(()),
            false => self.board.apply("", &ChangeSet { author: ChangeAuthor::Dispatch, changes }),
        }
    }

    /// Returns a pinned volume's record if it has changed. The first task's node gets the data.
    fn volume_record(&self) -> Option<Volume> {
        if !self.setup.has_pinned_volume() {
            return None;
        }
        let services = Vec::from_iter(self.view().services().map(|service| service.id));
        let Some(known) = self.view().volumes_named(VOLUME).next() else {
            let volume = Volume::new(VolumeId(self.main.0), VOLUME.to_owned(), self.now());
            return Some(Volume { services, ..volume });
        };
        let primary = known.primary.or_else(|| self.view().tasks().find_map(|task| task.node));
        let is_news = primary != known.primary || services != known.services;
        is_news.then(|| Volume { primary, services, ..Volume::clone(known) })
    }

    /// Turns off the hosts whose shutdown has stopped all processes.
    pub(super) fn finish_shutdowns(&mut self) {
        let now = self.now();
        for host in self.hosts.iter_mut().filter(|host| host.power == Power::ShuttingDown) {
            if host.processes().next().is_none() {
                host.power = Power::Off;
                host.silent_since = Some(now);
            }
        }
    }

    /// Sends each reachable node all of its assignments. Returns `true` if any was news.
    pub(super) fn assign(&mut self) -> bool {
        let mut is_news = false;
        for index in 0..self.hosts.len() {
            if self.hosts[index].is_reachable() {
                is_news |= self.assign_to(index);
            }
        }
        is_news
    }

    fn assignment(&self, task: &Task, lag: Millis) -> Assignment {
        let view = self.view();
        let template = &view.revision(task.service, task.revision).unwrap().spec;
        let spec = view.service(task.service).map(|service| &service.spec);
        let is_job = spec.is_some_and(|spec| spec.mode.is_job()) || view.is_pre_deploy(task);
        let mut ports = spec.iter().flat_map(|spec| &spec.endpoint).flat_map(|it| &it.ports);
        let routes = spec.and_then(|spec| spec.labels.get(types::web::HTTP));
        Assignment {
            id: task.id,
            service: task.service,
            restart: template.restart.condition,
            slot: task.slot_key().unwrap(),
            version: Version::of(template),
            run: is_job.then_some(task.revision),
            has_host_port: ports.any(|port| port.mode == PublishMode::Host),
            has_idle_port: !is_job
                && routes.is_some_and(|it| it.ends_with(&format!(":{IDLE_PORT}"))),
            lag,
            received: self.now(),
        }
    }

    fn assign_to(&mut self, index: usize) -> bool {
        let now = self.now();
        let node = self.hosts[index].id;
        let sent = SentAssignments::default().update(self.view(), node, |_| false).tasks;
        let mut is_news = false;
        for id in sent.iter().copied() {
            let task = self.board.view.task(id).unwrap();
            if !self.hosts[index].tasks.contains_key(&id) {
                let lag = self.lags.as_mut().map_or(0, |draw| draw.random_below(LAG_MAX.0));
                let assignment = self.assignment(task, Millis(lag));
                self.hosts[index].tasks.insert(id, LocalTask::new(assignment, task));
                is_news = true;
            }

            // A host that shuts down stops its tasks, whatever the managers want.
            let is_halting = self.hosts[index].power == Power::ShuttingDown;
            let local = self.hosts[index].tasks.get_mut(&id).unwrap();
            is_news |= local.record != Record::Assigned;
            local.reclaim(now);
            // Like the dispatcher, this leaves the last claim in place once there is none to send.
            if let Some(claim) = self.board.view.claim_of(task) {
                is_news |= local.claim.as_ref() != Some(&claim);
                local.claim = Some(claim);
            }
            let is_watched = !self.board.view.followed_targets(task).is_empty();
            is_news |= is_watched && !std::mem::replace(&mut local.is_watched, true);
            let wanted = DesiredTask::Desired(task.desired);
            if !is_halting {
                is_news |= std::mem::replace(&mut local.wanted, wanted) != wanted;
            }
            if task.desired == TaskState::Running {
                local.released.get_or_insert(now);
            }
        }

        is_news | self.settle_unlisted(index, &sent)
    }

    /// Handles the node's tasks that the managers don't have. Returns `true` if one has to go.
    fn settle_unlisted(&mut self, index: usize, listed: &[TaskId]) -> bool {
        let is_full_set = std::mem::take(&mut self.hosts[index].has_new_session);
        let mut is_news = false;
        for (id, task) in self.hosts[index].tasks.iter_mut() {
            if listed.contains(id) || task.wanted == DesiredTask::Deleted {
                continue;
            }

            // Within a session, the leader names each task that it deletes.
            let is_deleted = !is_full_set && task.record == Record::Assigned;
            let step = decide_unlisted(Omission::NoRecord, task.wanted, &task.status);
            let is_dismissed = self.board.view.has_removed(&task.task);
            if is_deleted || is_dismissed || step == UnlistedStep::Remove {
                task.wanted = DesiredTask::Deleted;
                task.record = Record::Assigned;
                is_news = true;
            } else if task.record == Record::Assigned {
                task.record = Record::Unknown;
            }
        }
        is_news
    }

    pub(super) fn next_timer(&self) -> Option<Timestamp> {
        let now = self.now();
        let of_hosts = self.hosts.iter().filter_map(|host| host.next_timer(now));
        if let Some(elected) = self.election_ends {
            return of_hosts.chain([elected]).min();
        }

        let silences = self.hosts.iter().filter_map(|host| host.silent_since);
        let verdicts = silences.map(|since| since + DOWN_GRACE_DEFAULT).filter(|at| *at > now);
        of_hosts.chain(verdicts).chain(self.board.next_wake()).min()
    }
}
