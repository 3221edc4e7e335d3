//! Creates, updates and removes services, and starts jobs.
//!
//! The store rejects an update based on a stale version. Retrying is up to the user.

use std::collections::BTreeMap;
use std::sync::Arc;

use dispatch::ReachabilityProblems;
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use types::{
    ErrorCode, Fault, FaultCause, NetworkId, PortProtocol, Rebalance, Record, Service, ServiceId,
    ServiceMode, ServiceSpec, Task, TaskState, limits,
};
use volumes::FoundDirectories;

use super::{ClusterRequest, find};

impl ClusterRequest {
    /// Returns the new service's ID.
    pub async fn create_service(&self, spec: ServiceSpec) -> Result<ServiceId, Fault> {
        self.create_service_near(spec, &FoundDirectories::new()).await.map(|(id, _)| id)
    }

    /// Like [`Self::create_service`], and starts the service where its host directories have files.
    /// Also returns the warnings about its routes.
    pub async fn create_service_near(
        &self,
        spec: ServiceSpec,
        found: &FoundDirectories,
    ) -> Result<(ServiceId, Vec<String>), Fault> {
        let spec = Arc::new(self.with_sharing(validated(&self.view, spec, None)?));
        spec.validate_delivery(None)?;
        let id = self.api.new_id();
        let change = Change::CreateService { id: ServiceId(id), spec: Arc::clone(&spec) };
        // Errors about routes name other services, so permissions are checked first.
        access::authorize_changes(&self.view, &self.caller, std::slice::from_ref(&change))?;
        let bindings = self.bind_found_directories(ServiceId(id), &change, found)?;
        let changes = [change].into_iter().chain(bindings).collect();
        let warnings = self.write_service(None, &spec, changes).await?;
        Ok((ServiceId(id), warnings))
    }

    /// `change` is tried out first, because only a stored service knows which nodes it may use.
    fn bind_found_directories(
        &self,
        id: ServiceId,
        change: &Change,
        found: &FoundDirectories,
    ) -> Result<Vec<Change>, Fault> {
        if found.values().all(BTreeMap::is_empty) {
            return Ok(Vec::new());
        }
        let mut trial = self.view.clone();
        let sets = vec![ChangeSet::one(ChangeAuthor::Api, change.clone())];
        trial.apply_proposal(
            trial.index() + 1,
            &Proposal::new(trial.time(), sets),
            &mut Vec::new(),
        );

        // The real write reports why the service can't be created.
        let Some(service) = trial.service(id) else { return Ok(Vec::new()) };
        let records = volumes::bind_found_directories(&trial, service, found)?.into_iter();
        Ok(records.map(|record| Change::SetRecord(Arc::new(Record::SlotData(record)))).collect())
    }

    /// Replaces a service's spec; `expect` is the version that the user has seen.
    pub async fn update_service(
        &self,
        id: ServiceId,
        expect: u64,
        spec: ServiceSpec,
    ) -> Result<(), Fault> {
        self.update_service_near(id, expect, spec, &FoundDirectories::new()).await
    }

    /// Like [`Self::update_service`], and goes to the files in any new host directories.
    pub async fn update_service_near(
        &self,
        id: ServiceId,
        expect: u64,
        spec: ServiceSpec,
        found: &FoundDirectories,
    ) -> Result<(), Fault> {
        let known = self.view.service(id);
        let spec = validated(&self.view, spec, known.map(|known| &*known.spec))?;
        let mut spec = self.with_sharing(spec);

        spec.validate_delivery(known.map(|known| &*known.spec))?;
        known.map_or(Ok(()), |known| self.view.check_scaling(known, &spec))?;
        if let Some(known) = known.filter(|_| spec.task.container.registry_auth.0.is_empty()) {
            // The credentials are never returned, so a client can't send them back.
            spec.task.container.registry_auth.clone_from(&known.spec.task.container.registry_auth);
        }
        // `docker stack deploy` replaces all labels, which would undo the stack's choice of rules.
        let rules = types::labels::STACK_RULES;
        if let Some(value) = known.and_then(|known| known.spec.labels.get(rules)) {
            spec.labels.entry(rules.to_owned()).or_insert_with(|| value.clone());
        }
        if let Some(known) = known {
            keep_order_flag(&mut spec, &known.spec);
        }
        let spec = Arc::new(spec);
        let change = Change::UpdateService { id, expect, spec: Arc::clone(&spec) };
        access::authorize_changes(&self.view, &self.caller, std::slice::from_ref(&change))?;
        let bindings = self.bind_found_directories(id, &change, found)?;
        // The record may lack what a running task has reported since. The update adds that again.
        let changes = bindings.into_iter().chain([change]).collect();
        self.write_service(Some(id), &spec, changes).await.map(drop)
    }

    /// A trial stores nothing, so it keeps the declarations that its check needs at any level.
    fn with_sharing(&self, mut spec: ServiceSpec) -> ServiceSpec {
        match self.docker_deploy {
            _ if !self.view.supports(types::Feature::DataSharing) && self.dry_state.is_none() => {
                spec.data_sharing.clear();
            }
            Some(began) => self.view.declare_sharing_in_deploy(&mut spec, began),
            None => self.view.declare_sharing(&mut spec),
        }
        spec
    }

    /// Starts a run of a job now, whatever its schedule.
    pub async fn run_job(&self, service: &Service) -> Result<(), Fault> {
        let name = &service.spec.name;
        let rejection = |message: String, hint: String| {
            Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
        };
        if !service.spec.mode.is_job() {
            let hint = format!("to replace its tasks, run `shoal service restart {name}`");
            return rejection(format!("service {name} is not a job"), hint);
        }
        if service.spec.is_stopped() {
            let hint = format!("run `shoal service start {name}` first");
            return rejection(format!("job {name} is stopped"), hint);
        }
        // A retry that only waits for its delay may be superseded.
        let works = |task: &Arc<Task>| task.is_active() && task.desired == TaskState::Running;
        if self.view.tasks_of_service(service.id).any(works) {
            let hint = format!("wait for it, or end it with `shoal service stop {name}`");
            return rejection(format!("job {name} is already running"), hint);
        }
        self.write(vec![Change::RunJob(service.id)]).await.map(drop)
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

    /// Removes all of the stack's services in one write, or none.
    pub async fn remove_services_of_stack(&self, stack: &str) -> Result<(), Fault> {
        let ids = Vec::from_iter(self.view.services_of_stack(stack).map(|service| service.id));
        if ids.is_empty() {
            return Ok(());
        }
        // Whether a removal is allowed can depend on the services that are left.
        let mut trial = self.continued_on(self.view.clone());
        for id in &ids {
            trial.next_dry_step().remove_service(*id).await?;
        }
        self.write_checked(ids.into_iter().map(Change::RemoveService).collect()).await
    }

    /// The node reports that keep services from being reached.
    #[must_use]
    pub fn reachability_problems(&self) -> ReachabilityProblems<'_> {
        self.api.dispatcher.reachability(&self.view)
    }
}

fn validated(
    view: &Snapshot,
    mut spec: ServiceSpec,
    stored: Option<&ServiceSpec>,
) -> Result<ServiceSpec, Fault> {
    let bytes = wire::service_spec_bytes(&spec);
    if bytes > limits::SPEC_BYTES_MAX {
        let max = limits::SPEC_BYTES_MAX;
        return Err(Fault::invalid(
            "spec",
            format!("is {bytes} bytes, but at most {max} are allowed"),
        ));
    }
    spec.validate(view.format_level())?;
    spec.validate_volumes()?;
    super::backup_targets::check_new_uses(view, &spec, stored)?;
    template::check_spec(&spec.task.container, stored.map(|stored| &stored.task.container))?;
    check_preferences(&spec, stored)?;
    resolve_networks(view, &mut spec)?;
    check_own_ports(view, &spec)?;
    Ok(spec)
}

fn check_preferences(spec: &ServiceSpec, stored: Option<&ServiceSpec>) -> Result<(), Fault> {
    let max = scheduler::PREFERENCES_MAX;
    let stored = stored.map_or(0, |stored| stored.task.placement.spread.len());
    if spec.task.placement.spread.len() > max.max(stored) {
        return Err(Fault::invalid("--placement-pref", format!("at most {max} are allowed")));
    }
    Ok(())
}

/// Sending the same spec again after an upgrade must not create a version.
fn keep_order_flag(spec: &mut ServiceSpec, known: &ServiceSpec) {
    if let Some((config, known)) = spec.update.as_mut().zip(known.update.as_ref())
        && config.order == known.order
    {
        config.stored_order_flag = known.stored_order_flag;
    }
}

/// Networks are stored by ID, so that their names can be reused.
fn resolve_networks(view: &Snapshot, spec: &mut ServiceSpec) -> Result<(), Fault> {
    let mut seen = Vec::new();
    for attached in &mut spec.task.networks {
        // Docker's CLI sends the ID that it has looked up, which differs from the stored one.
        let mut predefined = [NetworkId::BRIDGE, NetworkId::HOST, NetworkId::NONE].into_iter();
        let by_client_id = predefined.find(|id| id.for_clients() == attached.target);
        let id = match NetworkId::from_predefined_name(&attached.target).or(by_client_id) {
            Some(id) => id,
            None if attached.network().is_some_and(NetworkId::is_predefined) => continue,
            None => {
                find::network(view, &attached.target)
                    .map_err(|fault| network_fault(&attached.target, fault))?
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
                view.managers().any(listens).then_some("the cluster's managers")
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

/// Names a missing network, so that the client's node can check whether it is a local one.
fn network_fault(name: &str, fault: Fault) -> Fault {
    let fault = Fault { field: "--network".into(), ..fault };
    match fault.code {
        ErrorCode::NotFound => {
            Fault { cause: FaultCause::ServiceNetworkMissing, subject: name.into(), ..fault }
        }
        _ => fault,
    }
}
