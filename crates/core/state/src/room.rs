//! What may still be stored when the managers' disk is nearly full.
//!
//! Owns: telling changes that take room for good from those that end something.
//! Does not know: how much room there is. Invariant: whatever a user can do to get room is never
//! refused for the want of it, nor what the managers do in its course.

use types::{Availability, ServiceMode};

use crate::{Author, Change, Proposal, Snapshot};

impl Proposal {
    /// `true` if the proposal may be stored when little disk space is left. Changes of deciders and
    /// nodes always may: they end in something that is removed, or are small.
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
