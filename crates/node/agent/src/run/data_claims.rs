//! Passes each task's claim to its writable data on to the runtime, which enforces it.

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::DesiredTask;
use types::TaskId;
use types::writable_data::Claim;
use wire::agent_v1::StoredTask;
use wire::v1::{ManagerMessage, NodeMessage};

use super::{Agent, desired_task};
use crate::logs::LogUplink;
use crate::task::is_wanted;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Call this for all tasks of a batch before any of their loops sees it.
    pub(super) fn update_claim(&self, id: TaskId, stored: &StoredTask) {
        let Some(assignment) = &stored.assignment else { return };
        let container = id.to_string();
        if assignment.is_leaving || !is_wanted(desired_task(assignment.desired)) {
            self.node.runtime.mark_leaving(&container);
        }

        match assignment.data_claim.clone().map(Claim::try_from) {
            None => {}
            Some(Ok(mut claim)) => {
                if claim.sharing.keys().any(|source| source.contains("{{")) {
                    self.add_expanded_sources(id, stored, &mut claim);
                }
                self.node.runtime.set_claim(&container, claim);
            }
            Some(Err(fault)) => tracing::error!(task.id = %id, %fault, "cannot read a data claim"),
        }
    }

    /// Call this before the task's loop learns of its deletion, and removes the container.
    pub(super) fn abandon_claim(&self, id: TaskId) {
        let container = id.to_string();
        self.node.runtime.mark_leaving(&container);
        if self.tasks.get(&id).is_some_and(|task| *task.wanted.borrow() != DesiredTask::Deleted) {
            self.node.runtime.set_claim(&container, Claim::abandoned());
        }
    }

    /// The runtime knows a mount by its source after the templates have been expanded.
    fn add_expanded_sources(&self, id: TaskId, stored: &StoredTask, claim: &mut Claim) {
        let Ok(Ok(setup)) = supervision::catch(|| self.read_task(id, stored)) else { return };
        let spec = stored.revision.iter().filter_map(|it| it.spec.as_ref()?.container.as_ref());
        let templates = spec.flat_map(|container| &container.mounts);
        for (template, mount) in templates.zip(setup.spec.container.mounts) {
            if let Some(sharing) = claim.sharing.get(&template.source).cloned() {
                claim.sharing.insert(mount.source, sharing);
            }
        }
    }
}
