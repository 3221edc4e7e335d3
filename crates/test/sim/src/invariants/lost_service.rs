//! Checks that no service is lost once its creation has been acknowledged.

use std::collections::BTreeSet;

use state::Snapshot;
use types::ServiceId;

pub(crate) fn check_services(view: &Snapshot, known: &BTreeSet<ServiceId>) -> Result<(), String> {
    match known.iter().find(|id| view.service(**id).is_none()) {
        Some(id) => Err(format!("service {id} was acknowledged and is gone")),
        None => Ok(()),
    }
}
