//! Stores which unused volumes each node has, because a new leader only hears from those that are
//! up.
//!
//! For example, a Compose project has left its database in a volume on the leader, which then
//! fails. A service that mounts that name waits for the node, instead of starting empty elsewhere.

use std::sync::Arc;

use state::{Change, ChangeAuthor, ChangeSet};
use types::slot_data::UnusedVolumes;
use types::{Feature, LocalVolume, NodeId, Record};

use crate::VolumeInput;

/// A node can't fill the store. It is the first names in alphabetical order that are stored.
const VOLUMES_MAX: usize = 1_000;

/// The changes that bring the stored lists up to the nodes' reports.
pub fn remember_unused_volumes(input: VolumeInput<'_>) -> impl Iterator<Item = ChangeSet> {
    let nodes = input.view.nodes().filter(move |_| input.view.supports(Feature::SlotData));
    nodes.filter_map(move |node| {
        let volumes =
            reported(input, node.id).filter(|it| it != input.view.unused_volumes(node.id))?;
        let record = Record::UnusedVolumes(UnusedVolumes { node: node.id, volumes });
        Some(ChangeSet::one(ChangeAuthor::Cluster, Change::SetRecord(Arc::new(record))))
    })
}

fn reported(input: VolumeInput<'_>, node: NodeId) -> Option<Vec<LocalVolume>> {
    let is_unused = |local: &&LocalVolume| {
        (local.is_external || !local.is_empty)
            && local.retained_reason.is_none()
            && input.view.volumes_named(&local.name).all(|it| it.primary != Some(node))
            && types::validate_volume_name("name", &local.name).is_ok()
    };
    let mut all = Vec::from_iter(input.report(node)?.volumes.local.iter().filter(is_unused));
    all.sort_by_key(|local| &local.name);
    let stored = all.into_iter().take(VOLUMES_MAX);
    Some(stored.map(|it| LocalVolume::unused(it.name.clone(), it.is_external)).collect())
}
