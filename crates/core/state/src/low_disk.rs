//! Decides which proposals are still accepted when a manager's disk is nearly full.
//!
//! Anything that a user can do to free space is always accepted, as are the changes that the
//! managers make as a result.

use types::{Availability, ServiceMode};

use crate::{Author, Change, Proposal, Snapshot};

impl Proposal {
    /// `true` if the proposal may be stored when little disk space is left. Changes by deciders and
    /// nodes always may, since they are small or lead to a removal.
    #[must_use]
    pub fn needs_little_room(&self, view: &Snapshot) -> bool {
        self.atoms.iter().all(|atom| {
            atom.author != Author::Api || atom.changes.iter().all(|change| is_remedy(view, change))
        })
    }
}

fn is_remedy(view: &Snapshot, change: &Change) -> bool {
    match change {
        Change::RemoveService(_)
        | Change::RemoveNetwork(_)
        | Change::RemoveNode(_)
        | Change::SetVolume(_)
        | Change::DesireTasks { .. }
        | Change::DisconnectTask { .. } => true,
        Change::SetImage(image) => !image.is_current,
        Change::UpdateNode { spec, .. } => spec.availability == Availability::Drain,
        Change::UpdateService { id, spec, .. } => {
            let known = view.service(*id).map(|service| &service.spec.mode);
            matches!(
                (known, &spec.mode),
                (Some(ServiceMode::Replicated(old)), ServiceMode::Replicated(new)) if new < old
            )
        }
        _ => false,
    }
}
