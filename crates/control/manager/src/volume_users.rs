//! Tells a node which of its volumes belong to a service, so that a prune spares them.

use state::Snapshot;
use types::Fault;
use types::limits::VOLUME_USERS_ASKED_MAX;
use wire::v1;

/// Keeps the volumes that a service mounts, and the services that exist.
pub(crate) fn find(view: &Snapshot, mut asked: v1::VolumeUsers) -> Result<v1::VolumeUsers, Fault> {
    if asked.volumes.len().max(asked.services.len()) > VOLUME_USERS_ASKED_MAX {
        return Err(Fault::invalid("volumes", format!("at most {VOLUME_USERS_ASKED_MAX} names")));
    }
    asked.volumes.retain(|name| access::is_volume_mounted(view, name));
    asked.services.retain(|name| view.services().any(|service| service.spec.name == *name));
    Ok(asked)
}
