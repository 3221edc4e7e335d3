//! Applies changes to services, their revisions and their restart histories.
//!
//! A revision is kept as long as its service or a task refers to it.

use std::sync::Arc;

use types::replay::Gate;
use types::{
    ErrorCode, Fault, JobRun, Rebalance, RestartHistory, Revision, Service, ServiceHistory,
    ServiceId, ServiceReason, ServiceSpec, SlotKey, Task, UpdateCause, UpdateState, UpdateStatus,
    VersionCause, limits,
};

use crate::apply::{ChangeOrigin, EntryStamp, check_version, missing, new_meta, touch};
use crate::history::NewVersion;
use crate::snapshot::Tables;
use crate::{ApplyError, Change, RollbackTarget, Snapshot, StateEvent};

impl Snapshot {
    pub(super) fn apply_service_change(
        &mut self,
        stamp: EntryStamp,
        origin: ChangeOrigin<'_>,
        change: &Change,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let entry = (stamp, origin);
        match change {
            Change::CreateService { id, spec } => {
                let files = self.inherited_files(spec).unwrap_or_default();
                self.create_service(entry, *id, spec, &files, events)
            }
            Change::RestoreService { id, expect: 0, spec, files, .. } => {
                self.create_service(entry, *id, spec, files, events)
            }
            Change::RestoreService { id, expect, spec, files, status } => {
                self.restore_service(entry, (*id, *expect), (spec, files), status, events)
            }
            Change::UpdateService { id, expect, spec } => {
                self.update_service(entry, *id, *expect, spec, events)
            }
            Change::RemoveService(id) => {
                self.record_pruning(stamp.time, origin.deploy, *id);
                self.remove_service(stamp, *id, events)
            }
            Change::SetUpdateStatus { id, expect, status } => {
                self.set_update_status(stamp, *id, (*expect, status.as_ref()), events)
            }
            Change::RollBack { id, expect, status, forget } => {
                let target =
                    if *forget { RollbackTarget::BeforeFailure } else { RollbackTarget::Previous };
                self.roll_back(entry, (*id, *expect), target, status, events)
            }
            Change::RestoreVersion { id, expect, number, status } => {
                let target = RollbackTarget::Version(*number);
                self.roll_back(entry, (*id, *expect), target, status, events)
            }
            Change::SetScale { id, expect, scale } => {
                self.set_scale(stamp, (*id, *expect), *scale, events)
            }
            Change::StepHold { id, expect, step } => {
                self.step_hold(stamp, (*id, *expect), step, events)
            }
            Change::SetRollout(transition) => self.set_rollout(stamp, transition, events),
            Change::RunJob(id) => self.run_job(stamp, *id, events),
            Change::SetJobRun { id, run } => self.set_job_run(stamp, *id, run, events),
            Change::SetRebalance { id, balance } => {
                self.set_rebalance(stamp, *id, *balance, events)
            }
            Change::SetReason { service, decider, reason } => {
                self.set_reason(stamp, *service, decider, reason.as_ref(), events)
            }
            Change::CreateSecretOrConfig { id, kind, spec } => {
                self.create_secret_or_config(stamp, *id, *kind, spec, events)
            }
            Change::UpdateSecretOrConfig { id, expect, spec } => {
                self.update_secret_or_config(entry, *id, *expect, spec, events)
            }
            Change::RemoveSecretOrConfig(id) => self.remove_secret_or_config(*id, events),
            other => self.apply_task_change(stamp, other, events),
        }
    }

    /// Returns a service unless a user has changed it since version `expect`.
    pub(super) fn service_at_version(
        &self,
        id: ServiceId,
        expect: u64,
    ) -> Result<Arc<Service>, ApplyError> {
        let service = self.services.get(&id).ok_or_else(|| missing("service", &id))?;
        let what = format!("service {}", service.spec.name);
        check_version(&what, Some(service.meta.spec_version), expect)?;
        Ok(Arc::clone(service))
    }

    fn create_service(
        &mut self,
        (stamp, origin): (EntryStamp, ChangeOrigin<'_>),
        id: ServiceId,
        spec: &Arc<ServiceSpec>,
        files: &types::FileRevisions,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        spec.validate(self.format_level()).map_err(ApplyError::Invalid)?;
        if self.services.contains_key(&id) {
            return Err(ApplyError::Exists { what: format!("service {id}") });
        }
        if self.services.len() >= limits::SERVICES_MAX {
            return Err(ApplyError::Full { what: "services", max: limits::SERVICES_MAX });
        }
        self.check_service_networking(id, spec)?;
        self.check_file_references(spec)?;
        let name: Arc<str> = spec.name.to_lowercase().into();
        if self.names.contains_key(&name) {
            return Err(ApplyError::NameTaken { name: spec.name.clone() });
        }
        self.names.insert(name, id);
        let files = self.resolve_files(spec, files);
        let new = NewVersion { spec: Arc::clone(spec), files, cause: VersionCause::Create, origin };
        self.record_version(stamp, id, &ServiceHistory::default(), &new);
        self.add_revision(id, stamp.index, spec);
        let service = Service {
            id,
            meta: new_meta(stamp),
            spec: Arc::clone(spec),
            previous: None,
            revision: stamp.index,
            update: None,
            reasons: Vec::new(),
            endpoint: None,
            run: first_run(stamp, spec),
            rebalance: None,
            bind_sources: types::BindSources::new(),
            delivery: types::delivery::DeliveryState::default(),
        };
        self.net.reindex_service(None, Some(&service));
        self.services.insert(service);
        events.push(StateEvent::Service(id));
        self.rebind_slots(id, events);
        self.note_predecessors(id, events);
        if origin.decided.covers(id) {
            return Ok(());
        }
        self.deliver_first_version(stamp, id, events)
    }

    fn update_service(
        &mut self,
        (stamp, origin): (EntryStamp, ChangeOrigin<'_>),
        id: ServiceId,
        expect: u64,
        spec: &Arc<ServiceSpec>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        spec.validate(self.format_level()).map_err(ApplyError::Invalid)?;
        let old = self.service_at_version(id, expect)?;
        if old.spec.name != spec.name {
            return Err(ApplyError::Invalid(Fault {
                code: ErrorCode::Unimplemented,
                ..Fault::invalid("--name", "renaming services is not supported")
            }));
        }
        if old.spec.mode.name() != spec.mode.name() {
            return Err(ApplyError::Invalid(Fault {
                code: ErrorCode::Unimplemented,
                ..Fault::invalid("--mode", "service mode change is not allowed")
            }));
        }
        self.check_service_networking(id, spec)?;
        self.check_file_references(spec)?;
        // A service that was rolled back to an old content keeps it through unrelated updates.
        let files = self.resolve_files(spec, &self.history(&old).files());
        let new = NewVersion { spec: Arc::clone(spec), files, cause: VersionCause::Update, origin };
        let resets_status = self.follows(Gate::UpdateStatus);
        self.replace_spec(stamp, &old, &new, events, |s| {
            let state = s.update.as_ref().map(|update| update.state);
            // A change by a user resumes a paused update, unless the leader's transition keeps it.
            if s.revision == stamp.index || state.is_some_and(|it| it.is_paused()) {
                s.update = None;
            } else if resets_status && !state.is_some_and(|it| it.is_in_progress()) {
                // Swarm replaces the tasks for new ports, so scripts wait for that update.
                s.update = (old.spec.endpoint != spec.endpoint).then(|| completed_update(stamp));
            }
            // A job runs again after each change, unless it has a schedule.
            if let Some(run) = first_run(stamp, spec) {
                s.run = Some(run);
            }
        })
    }

    /// Replaces the spec, and adds a revision if the change affects tasks.
    pub(super) fn replace_spec(
        &mut self,
        stamp: EntryStamp,
        old: &Service,
        new: &NewVersion<'_>,
        events: &mut Vec<StateEvent>,
        change: impl FnOnce(&mut Service),
    ) -> Result<(), ApplyError> {
        let id = old.id;
        let spec = &new.spec;
        if !new.origin.decided.covers(id) {
            self.fail_interrupted_dependants(stamp, old, new, events)?;
        }

        let history = self.history(old);
        let is_continued = self.record_version(stamp, id, &history, new);
        // A further port of the mesh changes nothing for tasks that have an address there already.
        let changed = old.spec.task != spec.task
            || history.files() != new.files
            || first_run(stamp, spec).is_some()
            || old.spec.needs_ingress() != spec.needs_ingress()
            || self.gains_or_loses_proxy(old, spec)
            || !old.spec.host_ports().eq(spec.host_ports());
        if changed {
            self.record_last_ports(old);
            self.add_revision(id, stamp.index, spec);
        }
        self.with_service(stamp, id, events, |s| {
            s.spec = Arc::clone(spec);
            s.meta.spec_version = stamp.index;
            if !is_continued {
                s.previous = Some(Arc::clone(&old.spec));
            }
            if changed {
                s.revision = stamp.index;
            }
            change(s);
        })?;
        self.reindex_service(old);
        self.rebind_slots(id, events);
        self.exempt_imported(id, &old.spec, events);
        self.finish_change(stamp, old, &history, new, events)
    }

    /// Updates the networks' indexes after a change to the service that was `old`.
    pub(super) fn reindex_service(&mut self, old: &Service) {
        let Tables { services, net, .. } = &mut **self;
        net.reindex_service(Some(old), services.get(&old.id).map(|new| &**new));
    }

    /// Completes a change of the spec or the files, unless a transition follows that does so.
    /// `old` and `history` are from before the change.
    pub(super) fn finish_change(
        &mut self,
        stamp: EntryStamp,
        old: &Service,
        history: &ServiceHistory,
        new: &NewVersion<'_>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if !new.origin.decided.covers(old.id) {
            self.deliver_change(stamp, (old, history), new, events)?;
            self.release_revision((old.id, old.revision));
        }
        Ok(())
    }

    /// Returns `true` if the proxy changes whether the tasks need an address in the routing mesh.
    #[must_use]
    pub fn gains_or_loses_proxy(&self, old: &Service, spec: &ServiceSpec) -> bool {
        let dialect = self.label_dialect();
        let is_in_mesh = self.revision(old.id, old.revision).is_some_and(|it| it.mesh);
        match spec.uses_proxy(dialect) {
            true => !is_in_mesh,
            false => old.spec.uses_proxy(dialect) && !spec.needs_ingress(),
        }
    }

    pub(crate) fn set_update_status(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        (expect, status): (u64, Option<&UpdateStatus>),
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if let Some(service) = self.services.get(&id).filter(|_| expect != 0) {
            let what = format!("service {}", service.spec.name);
            check_version(&what, Some(service.meta.spec_version), expect)?;
        }
        let baseline = self.services.get(&id).and_then(|it| it.baseline()).map(|it| it.revision);
        self.with_service(stamp, id, events, |s| s.update = status.cloned())?;
        baseline.into_iter().for_each(|revision| self.release_revision((id, revision)));
        Ok(())
    }

    pub(crate) fn set_job_run(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        run: &JobRun,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let known = self.services.get(&id).and_then(|service| service.run.as_ref());
        // A user's change has started a new run meanwhile.
        if known.is_some_and(|known| known.revision != run.revision) {
            return Err(ApplyError::OutOfDate { what: format!("the run of service {id}") });
        }
        self.with_service(stamp, id, events, |s| s.run = Some(run.clone()))
    }

    pub(crate) fn set_rebalance(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        balance: Option<Rebalance>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let known = self.services.get(&id).and_then(|service| service.rebalance);
        let is_older = |known: Rebalance| balance.is_some_and(|new| new.since < known.since);
        if known.is_some_and(is_older) {
            return Err(ApplyError::OutOfDate { what: format!("the moves of service {id}") });
        }
        self.with_service(stamp, id, events, |s| s.rebalance = balance)
    }

    /// Each run gets its own revision, which tells its tasks from those of other runs.
    pub(crate) fn run_job(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = Arc::clone(self.services.get(&id).ok_or_else(|| missing("service", &id))?);
        self.add_revision(id, stamp.index, &old.spec);
        let previous = old.run.as_ref().filter(|_| self.follows(Gate::PreviousRun));
        let previous_ended = previous.map(|run| run.ended).unwrap_or_default();
        self.with_service(stamp, id, events, |s| {
            s.revision = stamp.index;
            s.run = Some(JobRun { previous_ended, ..new_run(stamp) });
        })?;
        self.release_revision((id, old.revision));
        Ok(())
    }

    pub(crate) fn add_revision(&mut self, service: ServiceId, number: u64, spec: &ServiceSpec) {
        let spec = self.with_old_contents(service, spec);
        self.insert_revision(service, number, &spec);
    }

    pub(super) fn insert_revision(&mut self, service: ServiceId, number: u64, spec: &ServiceSpec) {
        let mut revision = Revision::from_service_spec(service, number, spec);
        revision.mesh |= spec.uses_proxy(self.label_dialect());
        if spec.task.log_driver.as_ref().is_none_or(|driver| *driver == types::LogDriver::default())
        {
            revision.default_log_driver = self.cluster().and_then(|it| it.spec.log_driver.clone());
        }
        self.store_revision(revision);
    }

    pub(crate) fn with_service(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        events: &mut Vec<StateEvent>,
        change: impl FnOnce(&mut Service),
    ) -> Result<(), ApplyError> {
        let found = self.services.get(&id).ok_or_else(|| missing("service", &id))?;
        let mut service = (**found).clone();
        change(&mut service);
        touch(&mut service.meta, stamp);
        if found.withholds_traffic_after() != service.withholds_traffic_after() {
            self.announce_tasks(id, |task| task.status.is_not_listening(), events);
        }
        self.services.insert(service);
        events.push(StateEvent::Service(id));
        Ok(())
    }

    /// Adds events for tasks that are unchanged, but may have gained or lost their traffic.
    pub(crate) fn announce_tasks(
        &self,
        service: ServiceId,
        is_affected: impl Fn(&Task) -> bool,
        events: &mut Vec<StateEvent>,
    ) {
        let tasks = self.tasks_of_service(service).filter(|task| is_affected(task));
        events.extend(tasks.map(|it| StateEvent::Task { task: it.id, service, node: it.node }));
    }

    pub(crate) fn release_stable_revision(&mut self, old: &Service) {
        if let Some(stable) = old.stable() {
            self.release_revision((old.id, stable.revision));
        }
    }

    pub(crate) fn remove_service(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        self.fail_dependants(stamp, id, "removed", "", events)?;

        let service = self.services.remove(&id).ok_or_else(|| missing("service", &id))?;
        self.net.reindex_service(Some(&service), None);
        self.net.quarantine_freed_by_service(stamp.time, &service, None);
        self.names.remove(service.spec.name.to_lowercase().as_str());
        let slots: Vec<SlotKey> = self.restart_histories_of(id).map(|(slot, _)| slot).collect();
        slots.iter().for_each(|slot| drop(self.tallies.remove(&(id, *slot))));
        self.release_unused_revisions(id);
        if !self.is_in_stack_history(&service) {
            self.remove_history(id);
        }
        self.remember_removed_stack(stamp.time, &service.spec);
        self.remember_removed_service(id);
        self.mark_removed_slots(&service.spec, events);
        events.push(StateEvent::Service(id));
        Ok(())
    }

    pub(crate) fn set_reason(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        decider: &str,
        reason: Option<&ServiceReason>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        self.with_service(stamp, id, events, |s| {
            s.reasons.retain(|r| r.decider != decider);
            s.reasons.extend(reason.cloned());
            s.reasons.sort_by(|a, b| a.decider.cmp(&b.decider));
        })
    }

    pub(crate) fn set_restart_history(
        &mut self,
        service: ServiceId,
        slot: SlotKey,
        tally: Option<&RestartHistory>,
    ) {
        match tally {
            Some(tally) if self.services.contains_key(&service) => {
                self.tallies.insert((service, slot), Arc::new(tally.clone()));
            }
            _ => {
                self.tallies.remove(&(service, slot));
            }
        }
    }
}

fn completed_update(stamp: EntryStamp) -> UpdateStatus {
    let status = UpdateStatus::new(
        UpdateState::Completed,
        stamp.time,
        UpdateCause::Other,
        "update completed",
    );
    UpdateStatus { completed: stamp.time, ..status }
}

/// A job runs at once unless it has a schedule.
pub(super) fn first_run(stamp: EntryStamp, spec: &ServiceSpec) -> Option<JobRun> {
    (spec.mode.is_job() && !spec.is_scheduled()).then(|| new_run(stamp))
}

fn new_run(stamp: EntryStamp) -> JobRun {
    JobRun { revision: stamp.index, started: stamp.time, ..JobRun::default() }
}
