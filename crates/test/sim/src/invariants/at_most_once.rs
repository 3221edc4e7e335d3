//! Checks that a task which must never run twice doesn't, even on nodes that are cut off.

use std::collections::BTreeMap;

use state::Snapshot;
use types::{ServiceId, SlotKey, TaskId};

/// Remembers the slots of such tasks, because the store forgets them before their containers are
/// gone.
#[derive(Default)]
pub(crate) struct AtMostOnceCheck(BTreeMap<TaskId, (ServiceId, SlotKey)>);

impl AtMostOnceCheck {
    pub(crate) fn check(
        &mut self,
        view: &Snapshot,
        running: &[(usize, String)],
    ) -> Result<(), String> {
        for task in view.tasks().filter(|task| !self.0.contains_key(&task.id)).collect::<Vec<_>>() {
            let revision = view.revision(task.service, task.revision);
            let fenced = revision.is_some_and(|r| r.spec.container.isolation_stop().is_some());
            if let Some(slot) = task.slot_key().filter(|_| fenced) {
                self.0.insert(task.id, (task.service, slot));
            }
        }
        let mut slots: BTreeMap<(ServiceId, SlotKey), &str> = BTreeMap::new();
        for (_, id) in running {
            let slot = id.parse().ok().and_then(|id: TaskId| self.0.get(&id));
            if let Some(other) = slot.and_then(|slot| slots.insert(*slot, id)) {
                return Err(format!(
                    "{other} and {id} are both running, but must not run at the same time"
                ));
            }
        }
        Ok(())
    }
}
