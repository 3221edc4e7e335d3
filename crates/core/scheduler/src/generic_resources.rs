//! Counts the generic resources, such as GPUs, that are taken on each node, including those of the
//! current plan.
//!
//! They are only counted for templates that reserve some. The store picks which named resource a
//! task gets.

use std::collections::BTreeMap;

use state::Snapshot;
use types::Revision;

use crate::nodes::NodeTable;

/// Usage by kind and node.
#[derive(Default)]
pub(crate) struct GenericResourceUsage {
    taken: Option<BTreeMap<(String, usize), u64>>,
}

impl GenericResourceUsage {
    /// `true` if the node has the generic resources that a task of this template reserves.
    pub(crate) fn has_room(
        &mut self,
        view: &Snapshot,
        nodes: &NodeTable<'_>,
        revision: &Revision,
        at: usize,
    ) -> bool {
        let wanted = &revision.spec.resources.reservations.generic;
        if wanted.is_empty() {
            return true;
        }
        let taken = self.taken.get_or_insert_with(|| read(view, nodes));
        let has = &nodes.list[at].node.description.resources.generic;
        wanted.iter().all(|(kind, count)| {
            let used = taken.get(&(kind.clone(), at)).copied().unwrap_or(0);
            has.get(kind).copied().unwrap_or(0) >= used.saturating_add(*count)
        })
    }

    /// Counts one more task on the node.
    pub(crate) fn take(&mut self, revision: &Revision, at: usize) {
        // As with ports: nothing that is asked about was placed before the first question.
        let Some(taken) = &mut self.taken else { return };
        for (kind, count) in &revision.spec.resources.reservations.generic {
            *taken.entry((kind.clone(), at)).or_default() += count;
        }
    }
}

fn read(view: &Snapshot, nodes: &NodeTable<'_>) -> BTreeMap<(String, usize), u64> {
    let mut taken = BTreeMap::new();
    for revision in view.revisions() {
        let wanted = &revision.spec.resources.reservations.generic;
        if wanted.is_empty() {
            continue;
        }
        let tasks = view.tasks_of_service(revision.service);
        let tasks = tasks.filter(|task| task.revision == revision.number && task.holds_resources());
        for at in tasks.filter_map(|task| nodes.index_of(task.node?)) {
            for (kind, count) in wanted {
                *taken.entry((kind.clone(), at)).or_default() += *count;
            }
        }
    }
    taken
}
