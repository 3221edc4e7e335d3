//! Applies the autoscaler's decisions.

use types::ServiceId;
use types::delivery::ScaleState;

use crate::apply::EntryStamp;
use crate::{ApplyError, Snapshot, StateEvent};

impl Snapshot {
    pub(super) fn set_scale(
        &mut self,
        stamp: EntryStamp,
        (id, expect): (ServiceId, u64),
        scale: ScaleState,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let service = self.service_at_version(id, expect)?;
        let spec = &service.spec;
        let may_sleep =
            spec.sleep_after().is_some() && !spec.is_stopped() && service.hold().is_none();
        if scale.is_asleep && !may_sleep {
            return Err(ApplyError::OutOfDate { what: format!("service {}", spec.name) });
        }

        let policy = spec.scale_policy();
        let replicas = policy.map(|it| scale.replicas.unwrap_or(it.min).clamp(it.min, it.max));
        self.with_service(stamp, id, events, |service| {
            service.delivery.scale = Some(ScaleState { replicas, ..scale });
        })?;
        self.note_survivor(id, events);
        Ok(())
    }
}
