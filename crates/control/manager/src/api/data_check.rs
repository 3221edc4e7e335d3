//! Tells users what their edits of services do to those services' data.

use std::slice;

use orchestrator::{StackRollbackPlan, StackRollbackStep};
use state::{RollbackTarget, Snapshot};
use types::{Fault, ServiceSpec};
use volumes::{ServiceEdit, VolumeInput};

use super::{ClusterApi, ClusterRequest};

impl ClusterApi {
    /// Returns the warnings about an edit that leads to the state `after`.
    ///
    /// # Errors
    /// See [`volumes::check_edit`].
    pub fn check_data(
        &self,
        after: &Snapshot,
        edit: ServiceEdit<'_>,
    ) -> Result<Vec<String>, Fault> {
        let is_concerned = |view: &Snapshot, name: &String| {
            view.service_by_name(name).is_some_and(|service| has_data(&service.spec))
                || view.slot_records_of(name).next().is_some()
        };
        if edit.orphans.is_empty()
            && !edit
                .services
                .iter()
                .any(|name| is_concerned(edit.before, name) || is_concerned(after, name))
        {
            return Ok(Vec::new());
        }

        // The dispatcher must not wait for the check of a large stack.
        let facts = self.dispatcher.volumes.borrow().clone();
        let monotonic = interfaces::Clock::monotonic(&self.clock);
        volumes::check_edit(
            VolumeInput { view: after, facts: &facts, now: self.now(), monotonic },
            edit,
        )
    }
}

impl ClusterRequest {
    /// The warnings about creating a service with this spec, or giving it to the one with its name.
    ///
    /// # Errors
    /// See [`ClusterApi::check_data`].
    pub async fn check_service_data(&self, spec: &ServiceSpec) -> Result<Vec<String>, Fault> {
        let old = self.view.service_by_name(&spec.name);
        let is_concerned = has_data(spec)
            || old.is_some_and(|old| has_data(&old.spec))
            || self.view.slot_records_of(&spec.name).next().is_some();
        // A deploy has been checked as a whole.
        if !self.deploy.is_empty() || !is_concerned {
            return Ok(Vec::new());
        }
        self.check_specs(slice::from_ref(spec), &[]).await
    }

    /// Checks a stack's rollback like a deploy of the earlier files, which lack the services that
    /// the undone deploy has created.
    pub(super) async fn check_stack_rollback(
        &self,
        plan: &StackRollbackPlan<'_>,
    ) -> Result<Vec<String>, Fault> {
        let mut specs = Vec::new();
        let mut orphans = Vec::new();
        for (service, step) in plan {
            match *step {
                StackRollbackStep::Restore { version } => {
                    let target = RollbackTarget::Version(version);
                    let resolved = self.view.resolve_rollback(service, target).ok();
                    specs.extend(resolved.map(|(spec, _)| ServiceSpec::clone(&spec)));
                }
                StackRollbackStep::Created => orphans.push(service.spec.name.clone()),
                StackRollbackStep::AlreadyAt { .. } => {}
            }
        }
        self.check_specs(&specs, &orphans).await
    }

    /// A spec that the managers reject gets no warnings, since the real write reports that.
    async fn check_specs(
        &self,
        specs: &[ServiceSpec],
        orphans: &[String],
    ) -> Result<Vec<String>, Fault> {
        let mut trial = self.api.request(self.view.clone(), self.caller.clone());
        let mut services = Vec::new();
        for spec in specs {
            let step = trial.next_dry_step();
            let written = match self.view.service_by_name(&spec.name) {
                Some(old) => step.update_service(old.id, old.meta.spec_version, spec.clone()).await,
                None => step.create_service(spec.clone()).await.map(drop),
            };
            services.extend(written.ok().map(|()| spec.name.clone()));
        }

        let edit = ServiceEdit { before: &self.view, services: &services, orphans };
        self.api.check_data(&trial.next_dry_step().view, edit)
    }
}

fn has_data(spec: &ServiceSpec) -> bool {
    spec.task.container.mounts.iter().any(|it| it.is_named_volume() || it.may_be_writable_data())
}
