//! Starts the loops of new tasks, and of those that an earlier daemon ran.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Millis;
use interfaces::network::{ContainerNetwork, NodeNetworking};
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::{TaskObservation, observe_after_restart};
use template::TemplateContext;
use tokio::sync::watch;
use types::port_access::PortAccess;
use types::{ContainerSpec, ErrorCode, Fault, ServiceId, TaskId, TaskSpec};
use wire::agent_v1::StoredTask;
use wire::v1::{ManagerMessage, NodeMessage, TaskAssignment};

use super::{Agent, LocalTask, desired_task};
use crate::container::{TaskIdentity, TaskNetworking, scope};
use crate::db::DbError;
use crate::logs::LogUplink;
use crate::readiness::{PortReadiness, assigned_ports};
use crate::task::{BindRules, TaskLoop, WriteSearch, assigned, observed};
use crate::volumes::TaskVolumes;

/// Delay before listing containers again, if that failed at startup.
const OBSERVE_RETRY: Millis = Millis::from_secs(1);

/// The parts of a task's loop that are derived from its stored record.
pub(super) struct TaskSetup {
    identity: TaskIdentity,
    pub(super) spec: TaskSpec,
    scope: TemplateContext,
    network: TaskNetworking,
    volumes: TaskVolumes,
    refused: Option<Fault>,
    unreadable: Option<String>,
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Resumes the stored tasks with their containers, and keeps containers without a task.
    pub(super) async fn adopt(
        &mut self,
        shutdown: &mut watch::Receiver<bool>,
    ) -> Result<(), DbError> {
        let (stored, _) = self.db.load()?;
        let seen = loop {
            match self.node.runtime.observe().await {
                Ok(seen) => break seen,
                Err(error) => {
                    tracing::error!(%error, "cannot list containers; retrying")
                }
            }
            let at = Millis(self.node.clock.monotonic().0 + OBSERVE_RETRY.0);
            tokio::select! {
                biased;
                _ = shutdown.wait_for(|stop| *stop) => return Ok(()),
                () = self.node.clock.sleep_until(at) => {}
            }
        };
        let mut found: BTreeMap<String, TaskObservation> =
            seen.into_iter().map(|item| (item.id, observed(&item.state))).collect();
        let with_id =
            |it: StoredTask| Some((TaskId::from_bytes(&it.assignment.as_ref()?.task)?, it));
        let stored = Vec::from_iter(stored.into_iter().filter_map(with_id));
        stored.iter().for_each(|(id, task)| self.update_claim(*id, task));
        for (id, mut task) in stored {
            self.hold_stored_task(&mut task);
            let observed = found.remove(&id.to_string()).unwrap_or(TaskObservation::Absent);
            self.start_task(id, task, observed);
        }
        for (id, observed) in found {
            self.keep_unclaimed(id, observed);
        }
        self.detach_unknown().await;
        Ok(())
    }

    async fn detach_unknown(&mut self) {
        let attached = self.node.network.list_attached().await.unwrap_or_default();
        for id in attached {
            let known = id.parse().is_ok_and(|id: TaskId| {
                self.tasks.contains_key(&id) || self.unclaimed.contains_key(&id)
            });
            if !known && let Err(error) = self.node.network.detach(&id).await {
                tracing::warn!(task.id = id, %error, "cannot remove an orphaned task network");
            }
        }
    }

    fn initial_status(&self, stored: &StoredTask) -> types::TaskStatus {
        let read = || types::TaskStatus::try_from(stored.status.clone()?).ok();
        supervision::catch(read).ok().flatten().unwrap_or_else(|| assigned(self.node.clock.now()))
    }

    fn identity(
        &self,
        id: TaskId,
        service: ServiceId,
        name: &str,
        assignment: &TaskAssignment,
    ) -> TaskIdentity {
        TaskIdentity {
            id,
            service,
            service_name: name.to_owned(),
            slot: types::Slot::from_number(assignment.slot),
            revision: assignment.revision,
            node: self.node_id,
            node_name: self.hostname.clone(),
            host_name: host_name().unwrap_or_else(|| self.hostname.clone()),
        }
    }

    /// Spawns a task's loop. A task that can't be read gets one too, because the managers replace a
    /// task that its node doesn't report, and its container may still be running.
    pub(super) fn start_task(&mut self, id: TaskId, stored: StoredTask, observed: TaskObservation) {
        // The task is on disk, so the next daemon would panic on it too.
        let setup = supervision::catch(|| self.read_task(id, &stored))
            .unwrap_or_else(|panic| Err(Fault::new(ErrorCode::Internal, panic.summary())))
            .unwrap_or_else(|fault| {
                tracing::error!(task.id = %id, %fault, "cannot read a task");
                self.minimal_setup(id, &stored, &fault)
            });
        self.spawn_loop(id, stored, setup, observed);
    }

    pub(super) fn read_task(&self, id: TaskId, stored: &StoredTask) -> Result<TaskSetup, Fault> {
        let (Some(assignment), Some(revision)) = (&stored.assignment, &stored.revision) else {
            return Err(Fault::invalid("revision", "is missing"));
        };
        let service: ServiceId = wire::id(&assignment.service, "service")?;
        let mut spec = TaskSpec::try_from(revision.spec.clone().unwrap_or_default())?;

        let identity = self.identity(id, service, &revision.service_name, assignment);
        let platform = self.description.borrow().platform.clone();
        let scope = scope(&identity, revision.service_labels.clone(), &platform);
        let refused = expand_templates(&scope, &mut spec);
        Ok(TaskSetup {
            network: TaskNetworking::new(&identity, &spec, assignment.network.as_ref())?,
            volumes: self.volumes_of(service, &spec, assignment),
            identity,
            spec,
            scope,
            refused,
            unreadable: None,
        })
    }

    /// Returns just enough to watch a container, keep it on its volumes' lease, and stop it.
    fn minimal_setup(&self, id: TaskId, stored: &StoredTask, fault: &Fault) -> TaskSetup {
        let assignment = stored.assignment.clone().unwrap_or_default();
        let revision = stored.revision.clone().unwrap_or_default();
        let service = ServiceId::from_bytes(&assignment.service).unwrap_or(ServiceId::MAX);
        let stop_grace = revision.spec.and_then(|spec| spec.container?.stop_grace_ms).map(Millis);
        let container = ContainerSpec { stop_grace, ..ContainerSpec::default() };
        let spec = TaskSpec { container, ..TaskSpec::default() };

        let mounted = assignment.volumes.clone();
        TaskSetup {
            network: TaskNetworking::default(),
            volumes: TaskVolumes { mounted, ..self.volumes_of(service, &spec, &assignment) },
            identity: self.identity(id, service, &revision.service_name, &assignment),
            spec,
            scope: TemplateContext::default(),
            refused: None,
            unreadable: Some(fault.to_string()),
        }
    }

    fn spawn_loop(
        &mut self,
        id: TaskId,
        stored: StoredTask,
        setup: TaskSetup,
        observed: TaskObservation,
    ) {
        let TaskSetup { identity, spec, scope, network, volumes, refused, unreadable } = setup;
        let isolation_stop = spec.container.isolation_stop();
        let restart = spec.restart.condition;
        let assignment = stored.assignment.clone().unwrap_or_default();
        let status = self.initial_status(&stored);
        // Only a task of an earlier daemon has a status yet.
        let observed = observe_after_restart(observed, &status, restart);
        let mounted = volumes.mounted.clone();
        let wanted = watch::Sender::new(desired_task(assignment.desired));
        // The task's networks are sent before the task, in this session or in the next one.
        let number = self.network_maps.max(1);
        let connected = watch::Sender::new((number, network.container.connected.clone()));
        let (port_access, access) = watch_port_access(&network.container);
        let ports = watch::Sender::new(assigned_ports(assignment.network.as_ref()));
        let bind_rules = watch::Sender::new(BindRules::from(&assignment));
        let start_hold = watch::Sender::new(assignment.start_hold.clone());
        let task_loop = TaskLoop {
            node: Arc::clone(&self.node),
            volumes,
            identity,
            spec: Arc::new(spec),
            status: status.clone(),
            observed,
            network,
            listening: PortReadiness::new(ports.subscribe(), &status),
            network_map: (number, self.applied_maps.clone()),
            wanted: wanted.subscribe(),
            connected: connected.subscribe(),
            unconnected: None,
            port_access: access,
            scope,
            refused,
            unreadable,
            secrets: self.secrets.subscribe(),
            given: Vec::new(),
            fetched: None,
            last_acknowledged: self.last_acknowledged.subscribe(),
            claims: wire::names_from_wire(assignment.claims),
            bind_rules: bind_rules.subscribe(),
            search: WriteSearch::default(),
            start_hold: start_hold.subscribe(),
        };
        // An adopted task's successor may take its first step before this loop does.
        task_loop.publish_holding();
        self.loops.spawn(task_loop.run());

        let task = LocalTask {
            stored,
            status,
            wanted,
            connected,
            port_access,
            ports,
            bind_rules,
            start_hold,
            mounted,
            isolation_stop,
            restart,
            is_status_stored: true,
            is_halted: false,
        };
        self.tasks.insert(id, task);
    }
}

/// An earlier daemon may have stored a change without applying it, so the first value is new.
fn watch_port_access(
    container: &ContainerNetwork,
) -> (watch::Sender<PortAccess>, watch::Receiver<PortAccess>) {
    let (sender, mut receiver) = watch::channel(container.access.clone());
    if !container.host_ports.is_empty() {
        receiver.mark_changed();
    }
    (sender, receiver)
}

/// Returns the reason to reject the task, if there is one.
fn expand_templates(scope: &TemplateContext, spec: &mut TaskSpec) -> Option<Fault> {
    supervision::catch(|| scope.expand_spec(&mut spec.container).err())
        .unwrap_or_else(|panic| Some(Fault::new(ErrorCode::Internal, panic.summary())))
}

fn host_name() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/hostname").ok().map(|name| name.trim().to_owned())
}
