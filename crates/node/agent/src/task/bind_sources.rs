//! Checks a task's bind sources, and reports the missing ones before they are created.
//!
//! From the first reports, the managers decide which sources hold the user's data.

use std::sync::Arc;

use base::Millis;
use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError, StepCause};
use types::slot_data::Binding;
use types::{Mount, MountKind, TaskState, TaskStatus};
use wire::v1;

use super::TaskLoop;

/// Long enough for the managers to give up on a node that is down.
const REPORTS_WAIT_MAX: Millis = Millis::from_secs(120);
const LOOKUP_WAIT_MAX: Millis = Millis::from_secs(1);

/// What the managers have decided about a task's bind sources.
pub(crate) struct BindRules {
    /// Indexes of the mounts whose sources must not be created.
    required: Vec<u32>,
    /// Another node's report may still add to them.
    awaits_reports: bool,
    /// The slot's data that the task mounts.
    pub(super) bindings: Vec<Binding>,
    /// The targets whose host directories become the slot's data once they are written to.
    pub(super) followed_targets: Vec<String>,
}

impl From<&v1::TaskAssignment> for BindRules {
    fn from(assignment: &v1::TaskAssignment) -> Self {
        let bindings = assignment.bindings.iter().cloned();
        Self {
            required: assignment.required_binds.clone(),
            awaits_reports: assignment.awaits_bind_reports,
            // A later release may know more kinds of data.
            bindings: bindings.filter_map(|it| Binding::try_from(it).ok()).collect(),
            followed_targets: assignment.followed_targets.clone(),
        }
    }
}

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Call this before the image is pulled, because other nodes may be waiting for the report.
    pub(super) async fn report_bind_sources(&mut self) {
        let mounts = &self.spec.container.mounts;
        // After a restart of the daemon, the task would find the sources that it created itself.
        if self.status.missing_binds.is_some() || mounts.iter().all(|it| it.kind != MountKind::Bind)
        {
            return;
        }

        // The managers take a reported source for one that this task creates.
        let missing = self.missing_sources(mounts).await;
        if self.first_required(&missing).is_none() {
            let missing_binds = Some(Arc::new(missing));
            let file_binds = self.file_sources().await;
            self.report(TaskStatus { missing_binds, file_binds, ..self.status.clone() }).await;
        }
    }

    /// Completes the status of a task that an earlier release has started.
    pub(super) async fn recover_file_binds(&mut self) {
        if self.status.state != TaskState::Running || self.status.file_binds.is_some() {
            return;
        }
        // A share that hangs must not keep the task from being stopped.
        let until = Millis(self.node.clock.monotonic().0 + LOOKUP_WAIT_MAX.0);
        let file_binds = tokio::select! {
            biased;
            found = self.file_sources() => found,
            () = self.node.clock.sleep_until(until) => None,
        };
        if file_binds.is_some() {
            self.report(TaskStatus { file_binds, ..self.status.clone() }).await;
        }
    }

    async fn file_sources(&self) -> Option<Arc<Vec<u32>>> {
        let mut files = Vec::new();
        for (index, _, mount) in self.spec.container.bind_sources() {
            if mount.may_be_writable_data() && self.node.runtime.is_file_source(&mount.source).await
            {
                files.push(index);
            }
        }
        (!files.is_empty()).then(|| Arc::new(files))
    }

    /// Fails if a required source is missing, and keeps the runtime from creating one.
    pub(super) async fn check_bind_sources(
        &mut self,
        mounts: &mut [Mount],
    ) -> Result<(), RuntimeError> {
        // A required source may have appeared since the first attempt.
        self.report_bind_sources().await;

        let missing = self.missing_sources(mounts).await;
        if !missing.is_empty() && self.first_required(&missing).is_none() {
            self.wait_for_bind_reports().await?;
        }
        if let Some(index) = self.first_required(&missing) {
            return Err(missing_data(&mounts[index as usize].source));
        }

        for (index, mount) in (0_u32..).zip(mounts) {
            if self.bind_rules.borrow().required.contains(&index) {
                mount.bind.get_or_insert_default().create_mountpoint = false;
            }
        }
        Ok(())
    }

    async fn missing_sources(&self, mounts: &[Mount]) -> Vec<u32> {
        let mut missing = Vec::new();
        for (index, mount) in (0_u32..).zip(mounts) {
            if mount.kind == MountKind::Bind
                && !self.node.runtime.has_bind_source(&mount.source).await
            {
                missing.push(index);
            }
        }
        missing
    }

    fn first_required(&self, indexes: &[u32]) -> Option<u32> {
        indexes.iter().copied().find(|index| self.bind_rules.borrow().required.contains(index))
    }

    async fn wait_for_bind_reports(&self) -> Result<(), RuntimeError> {
        let mut rules = self.bind_rules.clone();
        let until = Millis(self.node.clock.monotonic().0 + REPORTS_WAIT_MAX.0);
        tokio::select! {
            biased;
            true = async { rules.wait_for(|rules| !rules.awaits_reports).await.is_ok() } => Ok(()),
            () = self.node.clock.sleep_until(until) => Err(RuntimeError::Failed {
                step: "cannot create the source of a bind mount",
                problem: "timed out waiting for the service's other nodes to look for it".into(),
            }),
        }
    }
}

fn missing_data(source: &str) -> RuntimeError {
    let problem = format!(
        "{source} (it existed when the stack first used it, so Shoal doesn't create it: mount it, \
         or create it yourself to start without its data)"
    );
    let step = "bind source path does not exist";
    RuntimeError::Classified { step, problem, cause: StepCause::InvalidMount }
}
