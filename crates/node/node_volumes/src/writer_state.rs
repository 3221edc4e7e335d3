//! Tells the standby whether its copy has every write, so that a failover which loses nothing isn't
//! reported as a loss.
//!
//! The state is the byte of each lease request. A standby of an earlier release just echoes it.

use base::Millis;
use types::WriterState;

use crate::now;
use crate::worker::VolumeWorker;

/// What the primary knows about the containers that use a volume.
#[derive(Default)]
pub(crate) struct WriterHistory {
    /// Since when they have been paused for a stop of the daemon.
    pub(crate) held_since: Option<Millis>,
    /// Since when none has been seen running.
    idle_since: Option<Millis>,
    /// The state in the last request that the standby responded to.
    pub(crate) confirmed: WriterState,
}

impl VolumeWorker {
    pub(crate) fn observe_writers(&self) -> WriterState {
        let is_idle = self.host.runtime.check_volume_idle(&self.shared.name).is_ok();
        let is_held = self.host.runtime.are_writers_held(&self.shared.name);

        let mut status = self.shared.status();
        let synced_at = status.synced_at;
        let history = &mut status.writers;
        history.held_since = history.held_since.filter(|_| is_held);
        history.idle_since = is_idle.then(|| history.idle_since.unwrap_or_else(now));

        let has_synced = |since: Option<Millis>| since.is_some() && synced_at > since;
        if has_synced(history.held_since) {
            WriterState::Held
        } else if has_synced(history.idle_since) {
            WriterState::Idle
        } else {
            WriterState::Active
        }
    }
}

pub(crate) fn to_request(state: WriterState) -> u8 {
    match state {
        WriterState::Active => b'?',
        WriterState::Idle => b'.',
        WriterState::Held => b'!',
    }
}

pub(crate) fn from_request(request: u8) -> WriterState {
    let quiet = [WriterState::Idle, WriterState::Held];
    quiet.into_iter().find(|state| to_request(*state) == request).unwrap_or_default()
}
