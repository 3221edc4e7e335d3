//! Keeps a service from starting on an empty volume, while its data is on another node.
//!
//! For example, a user creates `pg` on one node and deploys with no replicas. They then put the
//! database into a volume `pg` on another node, and scale up.

use types::{Fault, Feature, Service};

use super::data::volume_names;
use crate::VolumeInput;
use crate::found_directories::{is_dormant, nodes_with_unused_data, spare_volume};

/// `true` if the edit scales the service up from no replicas.
pub(super) fn is_woken(old: Option<&Service>, new: &Service) -> bool {
    old.is_some_and(|old| is_dormant(&old.spec)) && !is_dormant(&new.spec)
}

pub(super) fn check(
    input: VolumeInput<'_>,
    old: Option<&Service>,
    new: &Service,
) -> Result<(), Fault> {
    let view = input.view;
    let spec = &new.spec;
    let starts = is_woken(old, new) || old.is_none() && !is_dormant(spec);
    if !starts || !view.supports(Feature::SlotData) {
        return Ok(());
    }

    // A service with several replicas doesn't follow its volume, but returns to it later.
    for name in volume_names(spec).filter(|name| !spec.may_leave(name)) {
        let name = name.as_str();
        let record = view.volumes_named(name).find(|it| it.owners.contains(&spec.name));
        let Some(own) = record.and_then(|record| record.primary) else { continue };
        let is_empty = input.local(name, Some(own)).is_some_and(|local| local.is_empty);
        if let Some(other) = nodes_with_unused_data(input, name).next().filter(|_| is_empty) {
            return Err(spare_volume(view, &spec.name, name, [own, other]));
        }
    }
    Ok(())
}
