//! Gives a task its named resources, such as GPUs, when it is assigned to a node.

use std::sync::Arc;

use types::{NodeId, ResourceClaims, Task};

use crate::{ApplyError, Snapshot};

impl Snapshot {
    /// Picks the first free named resources on the node for a task.
    pub(super) fn claim_resources(
        &self,
        task: &Task,
        node: NodeId,
    ) -> Result<Option<Box<ResourceClaims>>, ApplyError> {
        let revision = self.revisions.get(&(task.service, task.revision));
        let Some(wanted) = revision.map(|r| &r.spec.resources.reservations.generic) else {
            return Ok(None);
        };
        let named = self.nodes.get(&node).map(|node| &node.description.named);
        let mut claims = ResourceClaims::new();
        for (kind, count) in wanted {
            let Some(names) = named.and_then(|named| named.get(kind)) else { continue };
            let held = |name: &&String| {
                let has = |other: &Arc<Task>| {
                    let claims = other.claims.as_ref().and_then(|claims| claims.get(kind));
                    other.holds_resources() && claims.is_some_and(|held| held.contains(name))
                };
                self.tasks_on_node(node).any(has)
            };
            let count = usize::try_from(*count).unwrap_or(usize::MAX);
            let free: Vec<String> =
                names.iter().filter(|name| !held(name)).take(count).cloned().collect();
            if free.len() < count {
                let what = format!("{count} {kind} of node {node}");
                return Err(ApplyError::NotAllocatable {
                    what,
                    why: "some are reserved by other tasks",
                });
            }
            claims.insert(kind.clone(), free);
        }
        Ok((!claims.is_empty()).then(|| Box::new(claims)))
    }
}
