//! Remembers the stacks that have left volumes behind.
//!
//! A deploy token may use every name that starts with its stack's and an underscore. Without this,
//! a token for `shop` could mount `shop_prod_db` once the stack `shop_prod` has been removed.

use std::sync::Arc;

use base::Timestamp;
use types::replay::Gate;
use types::stack::RemovedStack;
use types::{Record, RecordKind, ServiceSpec};

use crate::Snapshot;

/// Beyond this, the oldest is forgotten.
const REMOVED_STACKS_MAX: usize = 10_000;

impl Snapshot {
    /// `true` if a service of this stack was removed while it had named volumes.
    #[must_use]
    pub fn has_left_volumes(&self, stack: &str) -> bool {
        self.record(RecordKind::RemovedStack, stack).is_some()
    }

    /// `spec` is that of a service that has just been removed.
    pub(crate) fn remember_removed_stack(&mut self, at: Timestamp, spec: &ServiceSpec) {
        // Only a name with an underscore can start with another stack's prefix.
        let Some(name) = spec.stack().filter(|name| name.contains('_')) else { return };
        let mut mounts = spec.task.container.mounts.iter();
        if !self.follows(Gate::RemovedStacks) || !mounts.any(|mount| mount.is_named_volume()) {
            return;
        }

        let record = Record::RemovedStack(RemovedStack { name: name.to_owned(), at });
        self.records.insert(record.key(), Arc::new(record));

        if self.removed_stacks().count() > REMOVED_STACKS_MAX
            && let Some(oldest) = self.removed_stacks().min_by_key(|stack| stack.at)
        {
            let key = (RecordKind::RemovedStack, oldest.name.clone());
            self.records.remove(&key);
        }
    }

    fn removed_stacks(&self) -> impl Iterator<Item = &RemovedStack> {
        self.records_of(RecordKind::RemovedStack).filter_map(|record| match record {
            Record::RemovedStack(stack) => Some(stack),
            _ => None,
        })
    }
}
