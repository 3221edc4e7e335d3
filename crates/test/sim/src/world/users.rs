//! Simulates the cluster's users, who create, update and remove services of every kind and drain
//! nodes. A service counts as known only once its creation has been acknowledged.

use std::sync::Arc;

use base::Millis;
use interfaces::Clock as _;
use state::Change;
use types::{
    Availability, ContainerSpec, FailureAction, Labels, NodeId, Rebalance, ReplicatedJob,
    RestartPolicy, ServiceId, ServiceMode, ServiceSpec, TaskSpec, UpdateConfig, UpdateOrder,
    UpdateState, UpdateStatus, labels,
};

use super::World;

const SERVICES_MAX: usize = 6;
/// Within this a new task runs, or its update has failed.
const UPDATE_DEADLINE: &str = "60s";
const ISOLATION_STOP: &str = "15s";

impl World {
    /// A user's write needs a quorum.
    fn can_write(&self) -> bool {
        self.group.leader().is_some()
    }

    pub(super) async fn act_as_user(&mut self) {
        if !self.can_write() {
            return;
        }
        match self.random.random_below(14) {
            0..=3 => self.create_service().await,
            4..=7 => self.change_service().await,
            8 => self.remove_service().await,
            9 => self.roll_back().await,
            10 => self.rebalance().await,
            _ => self.set_availability().await,
        }
    }

    pub(super) async fn create_service(&mut self) {
        if !self.can_write() || self.known.len() >= SERVICES_MAX {
            return;
        }
        self.names += 1;
        let id = ServiceId(self.random.generate());
        let spec = self.random_spec();
        let done = self.write(Change::CreateService { id, spec: Arc::new(spec) }).await;
        if done || self.group.committed().service(id).is_some() {
            self.known.insert(id);
        }
    }

    fn random_spec(&mut self) -> ServiceSpec {
        let name = format!("s{}", self.names);
        let replicas = self.random.random_below(8);
        let mut spec = spec(name, replicas, "app:1");
        match self.random.random_below(10) {
            0 => spec.mode = ServiceMode::Global,
            1..=2 => {
                spec.mode = ServiceMode::ReplicatedJob(ReplicatedJob {
                    max_concurrent: self.random.random_below(4),
                    total_completions: replicas,
                });
            }
            3 => spec.mode = ServiceMode::GlobalJob,
            4..=5 => {
                let label = labels::ISOLATION_STOP.to_owned();
                spec.task.container.labels.insert(label, ISOLATION_STOP.to_owned());
                return spec;
            }
            _ => {}
        }
        let is_job = spec.mode.is_job();
        if is_job {
            spec.task.container.args =
                vec![format!("exit 0 after {}", self.random.random_below(9_000))];
        } else if self.random.random_below(2) == 0 {
            spec.update = Some(self.random_update_config());
            spec.rollback = Some(for_rollback(self.random_update_config()));
            spec.labels.insert(labels::REBALANCE.to_owned(), "auto".to_owned());
        }
        spec
    }

    pub(super) fn random_update_config(&mut self) -> UpdateConfig {
        let actions = [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback];
        let orders = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
        UpdateConfig {
            parallelism: self.random.random_below(4),
            delay: Millis(self.random.random_below(3_000)).into(),
            monitor: Millis(self.random.random_below(5_000)).into(),
            failure_action: actions[self.random.random_below(3) as usize],
            max_failure_ratio: [0.0, 0.3][self.random.random_below(2) as usize],
            order: orders[self.random.random_below(2) as usize],
            stored_order_flag: None,
        }
    }

    pub(super) fn any_service(&mut self) -> Option<ServiceId> {
        let count = self.known.len() as u64;
        let nth = self.random.random_below(count.max(1)) as usize;
        self.known.iter().nth(nth).copied().filter(|_| self.can_write())
    }

    /// Changes the image, occasionally to a broken one, or the number of replicas.
    pub(super) async fn change_service(&mut self) {
        let Some(id) = self.any_service() else { return };
        let Some(service) = self.group.committed().service(id).cloned() else { return };
        let mut spec = (*service.spec).clone();
        if let ServiceMode::Replicated(replicas) = &mut spec.mode {
            *replicas = self.random.random_below(9);
            let is_bad = self.random.random_below(6) == 0;
            spec.task.container.args = if is_bad { vec!["exit 1".into()] } else { Vec::new() };
            let stopped = (self.random.random_below(12) == 0).to_string();
            spec.labels.insert(labels::STOPPED.to_owned(), stopped);
        }
        spec.task.container.image = format!("app:{}", self.random.random_below(3));
        self.update(id, service.meta.spec_version, spec).await;
    }

    pub(super) async fn update(&self, id: ServiceId, expect: u64, spec: ServiceSpec) -> bool {
        self.write(Change::UpdateService { id, expect, spec: Arc::new(spec) }).await
    }

    pub(super) async fn remove_service(&mut self) {
        let Some(id) = self.any_service() else { return };
        self.known.remove(&id);
        while !self.write(Change::RemoveService(id)).await
            && self.group.committed().service(id).is_some()
        {}
    }

    pub(super) async fn roll_back(&mut self) {
        let Some(id) = self.any_service() else { return };
        let view = self.group.committed();
        let Some(service) = view.service(id) else { return };
        if view.resolve_rollback(service, state::RollbackTarget::Previous).is_ok() {
            let status = UpdateStatus {
                state: UpdateState::RollbackStarted,
                started: self.clock.now(),
                completed: base::Timestamp::ZERO,
                message: "manually requested rollback".to_owned(),
                stated_detail: None,
            };
            let expect = service.meta.spec_version;
            self.write(Change::RollBack { id, expect, status, forget: false }).await;
        }
    }

    pub(super) async fn rebalance(&mut self) {
        let Some(id) = self.any_service() else { return };
        let view = self.group.committed();
        let Some(service) = view.service(id) else { return };
        let moves = orchestrator::rebalance_moves(&view, service);
        if moves > 0 && matches!(service.spec.mode, ServiceMode::Replicated(_)) {
            let balance = Some(Rebalance { moves, since: self.clock.now() });
            self.write(Change::SetRebalance { id, balance }).await;
        }
    }

    /// At most two nodes do not take tasks.
    pub(super) async fn set_availability(&mut self) {
        let view = self.group.committed();
        let down = view.nodes().filter(|node| node.spec.availability != Availability::Active);
        let down: Vec<NodeId> = down.map(|node| node.id).collect();
        let (id, availability) =
            if down.len() >= 2 || (down.len() == 1 && self.random.random_below(2) == 0) {
                (down[self.random.random_below(down.len() as u64) as usize], Availability::Active)
            } else {
                let host = self.random.random_below(self.hosts.len() as u64) as usize;
                let kinds = [Availability::Drain, Availability::Drain, Availability::Pause];
                (self.hosts[host].node, kinds[self.random.random_below(3) as usize])
            };
        self.update_availability(id, availability).await;
    }

    pub(super) async fn update_availability(&self, id: NodeId, availability: Availability) -> bool {
        let Some(node) = self.group.committed().node(id).cloned() else { return true };
        let spec = types::NodeSpec { availability, ..node.spec.clone() };
        self.write(Change::UpdateNode { id, expect: node.meta.spec_version, spec }).await
    }

    /// Reactivates all nodes, and repairs services that cannot run. Returns `true` if there were
    /// any.
    pub(super) async fn repair(&self) -> bool {
        let mut was_needed = false;
        let view = self.group.committed();
        for node in view.nodes().filter(|node| node.spec.availability != Availability::Active) {
            while !self.update_availability(node.id, Availability::Active).await {}
        }
        for id in &self.known {
            while let Some(service) = self.group.committed().service(*id).cloned() {
                let is_paused = service.update.as_ref().is_some_and(|u| u.state.is_paused());
                let mut spec = (*service.spec).clone();
                spec.task.container.args.retain(|arg| arg != "exit 1");
                spec.labels.remove(labels::STOPPED);
                let is_well = !is_paused && spec == *service.spec;
                was_needed |= !is_well;
                if is_well || self.update(*id, service.meta.spec_version, spec).await {
                    break;
                }
            }
        }
        was_needed
    }
}

/// A rollback is not rolled back.
pub(super) fn for_rollback(config: UpdateConfig) -> UpdateConfig {
    match config.failure_action {
        FailureAction::Rollback => UpdateConfig { failure_action: FailureAction::Pause, ..config },
        _ => config,
    }
}

pub(super) fn spec(name: String, replicas: u64, image: &str) -> ServiceSpec {
    let container = ContainerSpec {
        image: image.to_owned(),
        stop_grace: Some(Millis::from_secs(2)),
        ..ContainerSpec::default()
    };
    let restart = RestartPolicy { delay: Millis::from_secs(1).into(), ..RestartPolicy::default() };
    let deadline = (labels::UPDATE_DEADLINE.to_owned(), UPDATE_DEADLINE.to_owned());
    ServiceSpec {
        name,
        labels: Labels::from([deadline]),
        task: TaskSpec { container, restart, ..TaskSpec::default() },
        mode: ServiceMode::Replicated(replicas),
        update: None,
        rollback: None,
        endpoint: None,
        data_sharing: Default::default(),
    }
}
