//! Starts the loops of new tasks, and of those that an earlier daemon ran.
//!
//! A container that belongs to no stored task is removed.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Millis;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::TaskObservation;
use template::TemplateContext;
use tokio::sync::watch;
use types::{ErrorCode, Fault, ServiceId, TaskId, TaskSpec};
use wire::agent_v1::StoredTask;
use wire::v1::{ManagerMessage, NodeMessage};

use super::{Agent, LocalTask, desired_task};
use crate::container::{TaskIdentity, TaskNetworking, scope};
use crate::db::DbError;
use crate::logs::LogUplink;
use crate::readiness::{PortReadiness, assigned_ports};
use crate::task::{TaskLoop, TaskUpdate, assigned, observed};

/// Delay before listing containers again, if that failed at startup.
const OBSERVE_RETRY: Millis = Millis::from_secs(1);

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Resumes the stored tasks with their containers, and removes containers without a task.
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
        for task in stored {
            let Some(id) = task.assignment.as_ref().and_then(|a| TaskId::from_bytes(&a.task))
            else {
                continue;
            };
            let observed = found.remove(&id.to_string()).unwrap_or(TaskObservation::Absent);
            self.start_task(id, task, observed);
        }
        for id in found.into_keys() {
            tracing::warn!(container.id = id, "removed an orphaned container");
            if let Err(error) = self.node.runtime.remove(&id).await {
                tracing::warn!(container.id = id, %error, "cannot remove an orphaned container");
            }
        }
        self.detach_unknown().await;
        Ok(())
    }

    async fn detach_unknown(&mut self) {
        let attached = self.node.network.list_attached().await.unwrap_or_default();
        for id in attached {
            let known = id
                .parse()
                .is_ok_and(|id: TaskId| self.tasks.contains_key(&id) || self.skipped.contains(&id));
            if !known && let Err(error) = self.node.network.detach(&id).await {
                tracing::warn!(task.id = id, %error, "cannot remove an orphaned task network");
            }
        }
    }

    fn initial_status(&self, stored: &StoredTask) -> types::TaskStatus {
        let status = stored.status.clone().and_then(|status| status.try_into().ok());
        status.unwrap_or_else(|| assigned(self.node.clock.now()))
    }

    fn identity(&self, id: TaskId, service: ServiceId, name: &str, slot: u32) -> TaskIdentity {
        TaskIdentity {
            id,
            service,
            service_name: name.to_owned(),
            slot: types::Slot::from_number(slot),
            node: self.node_id,
            node_name: self.hostname.clone(),
            host_name: host_name().unwrap_or_else(|| self.hostname.clone()),
        }
    }

    /// Spawns a task's loop.
    pub(super) fn start_task(&mut self, id: TaskId, stored: StoredTask, observed: TaskObservation) {
        // The task is on disk, so the next daemon would panic on it too.
        if let Err(panic) = supervision::catch(|| self.spawn_loop(id, stored, observed)) {
            tracing::error!(task.id = %id, %panic, "skipping invalid task");
        }
        match self.tasks.contains_key(&id) {
            true => self.skipped.remove(&id),
            false => self.skipped.insert(id),
        };
    }

    /// Removes what is left of a task that has no loop to do so.
    pub(super) fn remove_if_skipped(&mut self, id: TaskId) {
        if !self.skipped.remove(&id) {
            return;
        }

        let node = Arc::clone(&self.node);
        self.loops.spawn(async move {
            let name = id.to_string();
            let removal = async {
                node.runtime.remove(&name).await?;
                node.network.detach(&name).await
            };
            match removal.await {
                Ok(()) => drop(node.updates.send(TaskUpdate::Forgotten(id)).await),
                // Its record stays, so the next daemon tries again.
                Err(error) => tracing::warn!(task.id = %id, %error, "cannot remove a skipped task"),
            }
        });
    }

    fn spawn_loop(&mut self, id: TaskId, stored: StoredTask, observed: TaskObservation) {
        let (Some(assignment), Some(revision)) = (&stored.assignment, &stored.revision) else {
            tracing::error!(task.id = %id, "skipping a task without a template");
            return;
        };
        let spec = revision.spec.clone().unwrap_or_default();
        let (service, mut spec) = match (wire::id(&assignment.service, "service"), spec.try_into())
        {
            (Ok(service), Ok(spec)) => (service, TaskSpec::clone(&spec)),
            (Err(fault), _) | (_, Err(fault)) => {
                tracing::error!(task.id = %id, %fault, "skipping invalid task");
                return;
            }
        };
        let identity = self.identity(id, service, &revision.service_name, assignment.slot);
        let platform = self.description.borrow().platform.clone();
        let scope = scope(&identity, revision.service_labels.clone(), &platform);
        let rejected = expand_templates(&scope, &mut spec);
        let spec = Arc::new(spec);
        let status = self.initial_status(&stored);
        let network = match TaskNetworking::new(&identity, &spec, assignment.network.as_ref()) {
            Ok(network) => network,
            Err(fault) => {
                tracing::error!(task.id = %id, %fault, "skipping invalid task");
                return;
            }
        };
        let volumes = self.volumes_of(service, &spec, assignment);
        let mounted = volumes.mounted.clone();
        let isolation_stop = spec.container.isolation_stop();
        let wanted = watch::Sender::new(desired_task(assignment.desired));
        // The task's networks are sent before the task, in this session or in the next one.
        let number = self.network_maps.max(1);
        let connected = watch::Sender::new((number, network.container.connected.clone()));
        let ports = watch::Sender::new(assigned_ports(assignment.network.as_ref()));
        self.loops.spawn(
            TaskLoop {
                node: Arc::clone(&self.node),
                volumes,
                identity,
                spec,
                status: status.clone(),
                observed,
                network,
                listening: PortReadiness::new(ports.subscribe(), &status),
                network_map: (number, self.applied_maps.clone()),
                wanted: wanted.subscribe(),
                connected: connected.subscribe(),
                unconnected: None,
                scope,
                refused: rejected,
                secrets: self.secrets.subscribe(),
                given: Vec::new(),
                last_acknowledged: self.last_acknowledged.subscribe(),
                claims: wire::names_from_wire(assignment.claims.clone()),
            }
            .run(),
        );
        let task = LocalTask {
            stored,
            status,
            wanted,
            connected,
            ports,
            mounted,
            isolation_stop,
            is_halted: false,
        };
        self.tasks.insert(id, task);
    }
}

/// Returns the reason to reject the task, if there is one.
fn expand_templates(scope: &TemplateContext, spec: &mut TaskSpec) -> Option<Fault> {
    supervision::catch(|| scope.expand_spec(&mut spec.container).err())
        .unwrap_or_else(|panic| Some(Fault::new(ErrorCode::Internal, panic.summary())))
}

fn host_name() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/hostname").ok().map(|name| name.trim().to_owned())
}
