//! Checks that the slots' records agree with the volumes' own lists of their users, which are all
//! that a cluster has below format level 8.

use state::Snapshot;
use types::slot_data::Data;
use types::{Feature, Service, Slot};

pub(crate) fn check_slot_records(view: &Snapshot) -> Result<(), String> {
    let services = view.services().take_while(|_| view.supports(Feature::SlotData));
    services.filter(|it| !it.spec.mode.is_job()).try_for_each(|it| check_service(view, it))
}

fn check_service(view: &Snapshot, service: &Service) -> Result<(), String> {
    let spec = &service.spec;
    for (name, mount) in spec.followed_volumes(Slot::Replica(1)).filter(|it| !it.1.read_only) {
        let Some(listed) = view.followed_volume(service.id, &name) else { continue };
        let bindings = view.slot_data(&spec.name, 1).into_iter().flat_map(|it| &it.bindings);
        let recorded =
            bindings.filter(|it| it.target == mount.target).find_map(|it| match it.data {
                Data::Volume { id, .. } => Some(id),
                _ => None,
            });

        let expected = listed.has_data.then_some(listed.id);
        if recorded != expected {
            return Err(format!(
                "service {} follows {expected:?} as {name}, but its slot has {recorded:?}",
                spec.name
            ));
        }
    }
    Ok(())
}
