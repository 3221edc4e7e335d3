//! Answers questions about held updates: how far the new tasks are, and which version serves.

use std::collections::BTreeSet;
use std::sync::Arc;

use types::delivery::{HoldPhase, HoldStep};
use types::labels::{Dependency, StartCondition};
use types::{
    RedactedString, Service, ServiceId, ServiceSpec, ServiceVersion, Slot, Task, TaskState,
};

use crate::{Change, ChangeSet, Snapshot};

impl Snapshot {
    /// `true` if the update is paused for a pre-deploy command that may still report a result.
    #[must_use]
    pub fn awaits_lost_command(&self, service: &Service) -> bool {
        let command = service.hold().and_then(|hold| self.task(hold.command?));
        service.is_command_lost() && command.is_some_and(|task| !task.status.state.is_terminal())
    }

    /// `true` if the change set must be committed before anything is decided from its result. A
    /// working copy only guesses its Raft index. If a deploy takes that index instead, the later
    /// decisions would apply to the deployed version and bypass its hold.
    #[must_use]
    pub fn moves_hold(&self, change_set: &ChangeSet) -> bool {
        change_set.changes.iter().any(|change| match change {
            Change::StepHold { step, .. } => *step != HoldStep::Check,
            Change::SetRollout(_) => true,
            Change::RollBack { id, .. } => {
                self.service(*id).is_some_and(|service| service.delivery.was_ever_held())
            }
            _ => false,
        })
    }

    /// The slots in which a new task is ready.
    #[must_use]
    pub fn ready_new_slots(&self, service: &Service) -> BTreeSet<Slot> {
        let tasks = self.tasks_of_service(service.id);
        let ready = tasks.filter(|task| self.is_ready(task) && self.is_new_task(task));
        ready.map(|task| task.slot).collect()
    }

    /// `true` if the held update has all the new tasks that it needs.
    #[must_use]
    pub fn are_new_tasks_ready(&self, service: &Service) -> bool {
        self.ready_new_slots(service).len() as u64 >= service.wanted_new_tasks()
    }

    #[must_use]
    pub fn stable_version(&self, service: &Service) -> Option<Arc<ServiceVersion>> {
        let number = service.stable()?.version;
        self.history(service).version(number).cloned()
    }

    /// The spec of a held update's stable tasks, at the service's current scale.
    #[must_use]
    pub fn stable_spec(&self, service: &Service) -> Option<Arc<ServiceSpec>> {
        let revision = self.revision(service.id, service.stable()?.revision)?;
        let mut spec = self.stable_version(service)?.spec.restored_over(&service.spec);
        // A forced update that fails must not restart the stable tasks.
        spec.task.force_update = revision.spec.force_update;
        Some(Arc::new(spec))
    }

    /// The spec of an unfinished update's baseline, at the service's current scale.
    #[must_use]
    pub fn baseline_spec(&self, service: &Service) -> Option<Arc<ServiceSpec>> {
        let baseline = service.baseline()?;
        let mut spec =
            self.history(service).version(baseline.version)?.spec.restored_over(&service.spec);
        if let Some(revision) = self.revision(service.id, baseline.revision) {
            spec.task.force_update = revision.spec.force_update;
        }
        Some(Arc::new(spec))
    }

    /// Names a volume that the stable version follows and the held version doesn't.
    #[must_use]
    pub fn dropped_volume(&self, service: &Service) -> Option<String> {
        dropped_volume(&*self.stable_spec(service)?, &service.spec)
    }

    /// The registry login of a stable task that has yet to start, if it differs from the held
    /// version's. An empty login means that the task pulls without one.
    #[must_use]
    pub fn stable_login(&self, task: &Task) -> Option<RedactedString> {
        let service = self.service(task.service)?;
        if task.status.state >= TaskState::Running || !service.hold()?.is_stable(task.revision) {
            return None;
        }

        let login = self.stable_spec(service)?.task.container.registry_auth.clone();
        (login != service.spec.task.container.registry_auth).then_some(login)
    }

    /// The spec whose ports and networks clients use. A held update changes them when it goes live.
    #[must_use]
    pub fn serving_spec(&self, service: &Service) -> Arc<ServiceSpec> {
        let held = service.hold().filter(|hold| hold.phase != HoldPhase::Switched);
        held.and_then(|_| self.stable_spec(service)).unwrap_or_else(|| Arc::clone(&service.spec))
    }

    /// The stable spec, with the IDs of the secret and config contents that belong to it.
    pub(crate) fn pinned_spec(&self, service: &Service) -> Option<ServiceSpec> {
        let spec = self.stable_spec(service)?;
        Some(self.with_contents(&spec, &self.stable_version(service)?.files))
    }

    /// `true` if a task from the stable revision would differ from the stable version, as it does
    /// when a secret has new content.
    #[must_use]
    pub fn needs_pinning(&self, service: &Service) -> bool {
        let revision = service.stable().and_then(|it| self.revision(service.id, it.revision));
        let both = revision.zip(self.pinned_spec(service));
        both.is_some_and(|(revision, spec)| !revision.spec.satisfies(&spec.task))
    }

    /// The newest version before `number`, skipping those that were held and never went live.
    #[must_use]
    pub fn live_version_before(
        &self,
        service: &Service,
        number: u64,
    ) -> Option<Arc<ServiceVersion>> {
        let history = self.history(service);
        let mut versions = history.versions.iter();
        versions.rfind(|it| it.number < number && service.delivery.went_live(it.number)).cloned()
    }

    /// `true` if updates of `dependant` wait for the service `id`.
    #[must_use]
    pub fn is_prerequisite(&self, id: ServiceId, dependant: &Service) -> bool {
        self.update_prerequisites(&dependant.spec).iter().any(|other| other.id == id)
    }

    /// `true` if the spec waits for a job that the rest of a stack deploy may be about to create.
    #[must_use]
    pub fn awaits_missing_job(&self, spec: &ServiceSpec) -> bool {
        let is_missing = |wanted: &Dependency| {
            wanted.on == StartCondition::Completed
                && spec.dependency_candidates(wanted).all(|it| self.service_by_name(&it).is_none())
        };
        spec.stack().is_some() && spec.dependencies().iter().any(is_missing)
    }

    /// The dependencies that hold an update of this spec: jobs that have to complete, and services
    /// with a pre-deploy command.
    #[must_use]
    pub fn update_prerequisites(&self, spec: &ServiceSpec) -> Vec<&Arc<Service>> {
        let prerequisite = |wanted: &Dependency| {
            let other =
                spec.dependency_candidates(wanted).find_map(|name| self.service_by_name(&name))?;
            let holds = match other.spec.mode.is_job() {
                true => wanted.on == StartCondition::Completed && !other.spec.is_scheduled(),
                // A rollback may have removed the command that has just failed.
                false => other.spec.pre_deploy().is_some() || other.delivery.was_ever_held(),
            };
            (holds && !other.spec.is_stopped() && other.spec.name != spec.name).then_some(other)
        };
        spec.dependencies().iter().filter_map(prerequisite).collect()
    }
}

/// Names a volume that tasks of `old` follow and those of `new` don't. The scheduler only follows
/// the newest spec's volumes, so it could start a task of `old` on a node without that data.
#[must_use]
pub fn dropped_volume(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let slot = Slot::Replica(1);
    let mut names = old.followed_volumes(slot).map(|(name, _)| name);
    names.find(|name| new.followed_volumes(slot).all(|(kept, _)| kept != *name))
}
