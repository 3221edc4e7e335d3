//! Keeps volumes with the same name off each other's nodes.
//!
//! A node has one directory for each name, so it can be the primary of only one of them. Copies are
//! stored by the volume's ID, so it can be the standby of several.

use state::{Change, Snapshot};
use types::{NodeId, Volume};

use crate::VolumeInput;
use crate::group::tasks;

/// `true` if the node's directory with the volume's name is that volume's, or is about to be.
pub(crate) fn has_directory_on(input: VolumeInput<'_>, volume: &Volume, node: NodeId) -> bool {
    let rescuer = volume.job.as_ref().filter(|job| job.is_rescue).map(|job| job.node);
    [volume.primary, volume.target, rescuer].contains(&Some(node))
        // A former primary has the directory until it has retired it.
        || input.replica(volume, Some(node)).is_some_and(|data| !data.state.is_copy())
        || volume.primary.is_none() && tasks(input.view, volume).any(|task| task.node == Some(node))
}

/// `true` if a namesake may take the volume's node. A removed service's data stays, because that
/// service may be created again.
fn gives_way(volume: &Volume) -> bool {
    volume.is_dormant() && volume.owners.is_empty()
}

/// `true` if the volume can't open on the node, because a namesake needs the directory there.
pub(crate) fn is_occupied(input: VolumeInput<'_>, volume: &Volume, node: NodeId) -> bool {
    let mut namesakes = input.view.namesakes_of(volume);
    // A volume that a user has created with options may stand for a disk with other data.
    let is_prepared = input.local(&volume.name, Some(node)).is_some_and(|it| it.is_external);
    is_prepared && volume.primary != Some(node)
        || namesakes.any(|other| !gives_way(other) && has_directory_on(input, other, node))
}

/// Removes the record whose node the volume takes over. The node retains that data, as it
/// does with any unused volume that is in the way.
pub(crate) fn displaced_record(view: &Snapshot, volume: &Volume) -> Option<Change> {
    let primary = volume.primary?;
    let mut namesakes = view.namesakes_of(volume);
    let other = namesakes.find(|other| other.primary == Some(primary) && gives_way(other))?;
    Some(Change::RemoveVolume { key: other.key(), version: other.version })
}
