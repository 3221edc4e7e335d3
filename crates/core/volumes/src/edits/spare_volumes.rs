//! Keeps a service from being scaled up onto an empty volume, while its data is on another node.
//!
//! For example, a user creates `pg` on one node and deploys with no replicas. They then put the
//! database into a volume `pg` on another node, and scale up.

use types::{Fault, Feature, Service};

use super::data::ServiceData;
use crate::VolumeInput;
use crate::found_directories::{is_dormant, nodes_with_unused_data, spare_volume};

/// `true` if the edit scales the service up from no replicas.
pub(super) fn is_woken(old: Option<&Service>, new: &Service) -> bool {
    old.is_some_and(|old| is_dormant(&old.spec)) && !is_dormant(&new.spec)
}

pub(super) fn check(
    input: VolumeInput<'_>,
    old: Option<&Service>,
    new: &ServiceData<'_>,
) -> Result<(), Fault> {
    let view = input.view;
    let spec = &new.service.spec;
    if !is_woken(old, new.service) || !view.supports(Feature::SlotData) {
        return Ok(());
    }

    for mounted in new.volumes.iter().filter(|it| !spec.may_leave(&it.name)) {
        let name = &mounted.name;
        let Some(own) = mounted.record.and_then(|record| record.primary) else { continue };
        let is_empty = input.local(name, Some(own)).is_some_and(|local| local.is_empty);
        if let Some(other) = nodes_with_unused_data(input, name).next().filter(|_| is_empty) {
            return Err(spare_volume(view, &spec.name, name, [own, other]));
        }
    }
    Ok(())
}
