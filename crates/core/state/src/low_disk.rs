//! Decides which proposals are still accepted when a manager's disk is nearly full.
//!
//! Anything that a user can do to free space is always accepted, as are the changes that the
//! managers make as a result.

use types::{Availability, ServiceMode};

use crate::{Change, ChangeAuthor, Proposal, Snapshot};

impl Proposal {
    /// `true` if the proposal may be stored when little disk space is left. Changes by deciders and
    /// nodes always may, since they are small or lead to a removal.
    #[must_use]
    pub fn is_allowed_on_low_disk(&self, view: &Snapshot) -> bool {
        self.change_sets.iter().all(|atom| {
            atom.author != ChangeAuthor::Api
                || atom.changes.iter().all(|change| frees_space(view, change))
        })
    }
}

fn frees_space(view: &Snapshot, change: &Change) -> bool {
    match change {
        Change::RemoveService(_)
        | Change::RemoveNetwork(_)
        | Change::RemoveNode(_)
        | Change::SetVolume(_)
        | Change::RemoveRecord(_)
        | Change::Alert(crate::AlertChange::Remove(_))
        | Change::SetDesiredState { .. }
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
