//! Creates, updates, rolls back and removes services, and counts their tasks.
//!
//! The store rejects an update based on a stale version. Retrying is up to the user.

use std::collections::BTreeSet;
use std::sync::Arc;

use dispatch::ReachabilityProblems;
use state::{Change, Snapshot};
use types::{
    ErrorCode, Fault, NetworkId, NodeId, PortProtocol, Rebalance, Service, ServiceId, ServiceMode,
    ServiceSpec, Task, TaskState, UpdateState, UpdateStatus, limits,
};

use super::{ClusterRequest, find};

impl ClusterRequest {
    /// Returns the new service's ID.
    pub async fn create_service(&self, spec: ServiceSpec) -> Result<ServiceId, Fault> {
        let spec = validated(&self.view, spec)?;
        let id = self.api.new_id();
        let change = Change::CreateService { id: ServiceId(id), spec: Arc::new(spec) };
        Ok(ServiceId(self.write(vec![change]).await?.unwrap_or(id)))
    }

    /// Replaces a service's spec; `expect` is the version that the user has seen.
    pub async fn update_service(
        &self,
        id: ServiceId,
        expect: u64,
        spec: ServiceSpec,
    ) -> Result<(), Fault> {
        let mut spec = validated(&self.view, spec)?;
        let known = self.view.service(id);
        known.map_or(Ok(()), |known| self.view.check_scaling(known, &spec))?;
        if let Some(known) = known.filter(|_| spec.task.container.registry_auth.0.is_empty()) {
            // The credentials are never returned, so a client can't send them back.
            spec.task.container.registry_auth.clone_from(&known.spec.task.container.registry_auth);
        }
        self.write(vec![Change::UpdateService { id, expect, spec: Arc::new(spec) }]).await.map(drop)
    }

    /// Returns a service to its spec before the last change by a user.
    pub async fn roll_back_service(&self, id: ServiceId, expect: u64) -> Result<(), Fault> {
        let status = UpdateStatus {
            state: UpdateState::RollbackStarted,
            started: self.api.now(),
            completed: base::Timestamp::ZERO,
            message: "manually requested rollback".to_owned(),
        };
        let change = Change::RollBack { id, expect, status, forget: false };
        self.write(vec![change]).await.map(drop)
    }

    /// Moves tasks from crowded nodes to others, and returns how many may move.
    pub async fn rebalance_service(&self, service: &Service) -> Result<u32, Fault> {
        if !matches!(service.spec.mode, ServiceMode::Replicated(_)) {
            let message = "only replicated services can be rebalanced";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message));
        }
        let moves = orchestrator::rebalance_moves(&self.view, service);
        if moves > 0 {
            let balance = Some(Rebalance { moves, since: self.api.now() });
            self.write(vec![Change::SetRebalance { id: service.id, balance }]).await?;
        }
        Ok(moves)
    }

    pub async fn remove_service(&self, id: ServiceId) -> Result<(), Fault> {
        self.write(vec![Change::RemoveService(id)]).await.map(drop)
    }

    /// The node reports that keep services from being reached.
    #[must_use]
    pub fn reachability_problems(&self) -> ReachabilityProblems<'_> {
        ReachabilityProblems::new(&self.view, self.api.dispatcher.bad_paths())
    }
}

fn validated(view: &Snapshot, spec: ServiceSpec) -> Result<ServiceSpec, Fault> {
    let bytes = wire::service_spec_bytes(&spec);
    if bytes > limits::SPEC_BYTES_MAX {
        let max = limits::SPEC_BYTES_MAX;
        return Err(Fault::invalid(
            "spec",
            format!("is {bytes} bytes, but at most {max} are allowed"),
        ));
    }
    let level = view.format_level();
    let mut spec = spec.downgraded_to(level);
    spec.validate(level)?;
    spec.validate_volumes(level)?;
    // A template that cannot be filled in would fail on every node.
    template::TemplateContext::sample().expand_spec(&mut spec.task.container.clone())?;
    resolve_networks(view, &mut spec)?;
    check_own_ports(view, &spec)?;
    Ok(spec)
}

/// Networks are stored by ID, so that their names can be reused.
fn resolve_networks(view: &Snapshot, spec: &mut ServiceSpec) -> Result<(), Fault> {
    let mut seen = Vec::new();
    for attached in &mut spec.task.networks {
        let id = match NetworkId::from_predefined_name(&attached.target) {
            Some(id) => id,
            None if attached.network().is_some_and(NetworkId::is_predefined) => continue,
            None => {
                find::network(view, &attached.target)
                    .map_err(|fault| Fault { field: "--network".into(), ..fault })?
                    .id
            }
        };
        if seen.contains(&id) {
            let message = format!("service is already attached to network {}", attached.target);
            return Err(Fault::invalid("--network", message));
        }
        seen.push(id);
        attached.target = id.to_string();
    }
    Ok(())
}

/// Refuses published ports that the cluster itself listens on.
fn check_own_ports(view: &Snapshot, spec: &ServiceSpec) -> Result<(), Fault> {
    for port in spec.ports() {
        let number = u32::from(port.published);
        let used = match port.protocol {
            PortProtocol::Udp => {
                view.cluster().and_then(|cluster| cluster.owner_of_udp_port(port.published))
            }
            PortProtocol::Tcp => {
                let listens = |node: &Arc<types::Node>| {
                    let manager = node.manager.as_ref();
                    let port = manager.and_then(|manager| manager.address.rsplit(':').next());
                    port.is_some_and(|port| port == number.to_string())
                };
                view.nodes().any(listens).then_some("the cluster's managers")
            }
            PortProtocol::Sctp => None,
        };
        if let Some(whose) = used.filter(|_| number != 0) {
            let protocol = port.protocol.name();
            let message = format!("port {number}/{protocol} is reserved for {whose}");
            return Err(Fault::invalid("--publish", message).hint("publish a different port"));
        }
    }
    Ok(())
}

/// The number of running tasks, and the desired number.
pub fn task_counts(view: &Snapshot, service: &Service) -> (u64, u64) {
    let mut running = 0;
    let mut active = 0;
    for task in view.tasks_of_service(service.id) {
        active += u64::from(task.desired <= TaskState::Running && !task.status.state.is_terminal());
        running += u64::from(is_running(view, task));
    }
    let desired = match service.spec.mode {
        ServiceMode::Replicated(_) if service.spec.is_stopped() => 0,
        ServiceMode::Replicated(replicas) => replicas,
        ServiceMode::ReplicatedJob(job) => job.max_concurrent.min(job.total_completions),
        ServiceMode::GlobalJob => active.max(completed(view, service)),
        ServiceMode::Global if service.spec.is_stopped() => active,
        ServiceMode::Global => nodes_wanted(view, service),
    };
    (running, desired)
}

/// Nodes that a global service is to run on, and those where it still does.
fn nodes_wanted(view: &Snapshot, service: &Service) -> u64 {
    let Some(revision) = view.revision(service.id, service.revision) else { return 0 };
    let active = view.tasks_of_service(service.id).filter(|task| task.is_active());
    let has: BTreeSet<NodeId> = active.filter_map(|task| task.node).collect();
    let is_wanted = |node: &&Arc<types::Node>| {
        has.contains(&node.id) || node.is_schedulable() && revision.allows(node)
    };
    view.nodes().filter(is_wanted).count() as u64
}

/// Tasks of the last run of a job that were successful.
pub fn completed(view: &Snapshot, service: &Service) -> u64 {
    let Some(run) = &service.run else { return 0 };
    let is_done = |task: &&Arc<Task>| {
        task.revision == run.revision && task.status.state == TaskState::Complete
    };
    // Some may have been removed since it ended.
    let there = view.tasks_of_service(service.id).filter(is_done).count() as u64;
    there.max(run.completed)
}

/// A task only counts as running if its node is reachable.
fn is_running(view: &Snapshot, task: &Task) -> bool {
    let node = view.node_of(task);
    task.desired == TaskState::Running
        && task.status.state == TaskState::Running
        && node.is_some_and(|node| !node.is_lost())
}

#[cfg(test)]
mod tests {
    use testkit::{fixture, service_id};

    use super::*;

    #[test]
    fn a_global_service_is_desired_on_every_eligible_node() {
        let text = "now 12:00:00
             node a ready label.x=y
             node b ready label.x=y
             node c ready label.x=y drain
             node d ready
             service web global constraint=node.labels.x==y
             task web.a @a rejected
             task web.b @b running";
        let view = fixture(text).view;
        assert_eq!(task_counts(&view, view.service(service_id("web")).unwrap()), (1, 2));
    }
}
