//! Reports the anonymous volumes that have a slot's data, and starts no task without them.
//!
//! The runtime decides which volumes those are, and gives them to the slot's next task. The
//! managers only have to keep that task on this node.

use std::sync::Arc;

use base::Millis;
use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError, SlotVolume, StepCause};
use types::labels::LEAVE_DATA;
use types::slot_data::{Binding, Data};
use types::{TaskState, TaskStatus};

use super::TaskLoop;

/// A share that hangs must not hold back a task's status.
const CHECK_WAIT_MAX: Millis = Millis::from_secs(5);

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Fails if one of the slot's volumes is missing, unless the service's label gives it up.
    pub(super) fn check_image_volumes(&self) -> Result<(), RuntimeError> {
        let label = self.scope.service_labels.get(LEAVE_DATA);
        let left = Vec::from_iter(label.into_iter().flat_map(|it| it.split(',')).map(str::trim));
        self.node.runtime.leave_slot_volumes(&self.identity.service_name, &left);

        for SlotVolume { target, name } in volumes_in(&self.bind_rules.borrow().bindings) {
            if !left.contains(&name.as_str()) && self.node.runtime.is_slot_volume_lost(&name) {
                let problem = format!(
                    "the anonymous volume {name} with the data in {target} is missing: restore it, \
                     or start without it with the label {LEAVE_DATA}={name}"
                );
                let step = "cannot start";
                return Err(RuntimeError::Classified {
                    step,
                    problem,
                    cause: StepCause::WithoutData,
                });
            }
        }
        Ok(())
    }

    /// Completes the first status of a running task, and its last. The managers unbind a volume
    /// that a running task doesn't report, and place the successor by the last status.
    pub(super) async fn add_image_volumes(&self, status: &mut TaskStatus) {
        let is_due = status.state >= TaskState::Running
            && status.state != self.status.state
            && self.status.state >= TaskState::Starting;
        if !is_due || self.spec.container.mounts.is_empty() {
            return;
        }

        let id = self.id();
        let until = Millis(self.node.clock.monotonic().0 + CHECK_WAIT_MAX.0);
        let bound = volumes_in(&self.bind_rules.borrow().bindings);
        let found = tokio::select! {
            biased;
            found = self.node.runtime.slot_volumes(&id) => found,
            () = self.node.clock.sleep_until(until) => bound,
        };
        status.written = Some(self.with_image_volumes(status, found)).filter(|it| !it.is_empty());
    }

    /// Waits until the task's status no longer lists the right volumes.
    pub(super) fn image_volumes_changed(
        &self,
    ) -> impl Future<Output = Vec<SlotVolume>> + use<R, N, C> {
        let node = Arc::clone(&self.node);
        let id = self.id();
        let known = volumes_in(self.status.written());
        async move { node.runtime.wait_for_slot_volumes(&id, &known).await }
    }

    pub(super) async fn report_image_volumes(&mut self, found: Vec<SlotVolume>) {
        let written = Some(self.with_image_volumes(&self.status, found));
        self.report(TaskStatus { written, ..self.status.clone() }).await;
    }

    /// Call this when the assignment changes. The managers may have ignored the earlier report, as
    /// they do until the cluster has reached format level 8.
    pub(super) async fn repeat_image_volumes(&mut self) {
        let own = volumes_in(self.status.written());
        let bound = volumes_in(&self.bind_rules.borrow().bindings);
        if own.iter().any(|volume| !bound.contains(volume)) {
            self.report(self.status.clone()).await;
        }
    }

    fn with_image_volumes(&self, status: &TaskStatus, found: Vec<SlotVolume>) -> Arc<Vec<Binding>> {
        let mut all = status.written().to_vec();
        all.retain(|binding| !matches!(binding.data, Data::ImageVolume { .. }));
        let node = self.identity.node;
        let bind = |SlotVolume { target, name }| Binding {
            target,
            data: Data::ImageVolume { node, name },
        };
        all.extend(found.into_iter().map(bind));
        Arc::new(all)
    }
}

fn volumes_in(bindings: &[Binding]) -> Vec<SlotVolume> {
    let volume = |binding: &Binding| match &binding.data {
        Data::ImageVolume { name, .. } => {
            Some(SlotVolume { target: binding.target.clone(), name: name.clone() })
        }
        _ => None,
    };
    bindings.iter().filter_map(volume).collect()
}
