//! Pauses a container before it writes more than a failover may lose.
//!
//! The daemon moves the deadline forward with each sync. If it stops doing so, for whatever reason,
//! the container stays frozen until the deadline moves again or the container is killed.

use std::time::Instant;

use process_setup::log_line;

use super::Shim;
use super::lease::{instant_of, now};
use crate::proto::ShimReport;

#[derive(Default)]
pub(super) struct WriteLimit {
    /// Milliseconds of `CLOCK_BOOTTIME`.
    pause_at: Option<u64>,
    is_reached: bool,
    has_ended: bool,
    /// A user had paused the container before, so it stays paused afterwards.
    was_paused: bool,
    /// The state that was last reported to the daemons.
    reported: Option<ShimReport>,
}

impl WriteLimit {
    /// Zero lifts the limit.
    pub(super) fn set(&mut self, pause_ms: u64) {
        self.pause_at = (pause_ms > 0 && !self.has_ended).then_some(pause_ms);
    }

    /// Lifts the limit permanently, because the container is being killed or has exited.
    pub(super) fn end(&mut self) {
        self.has_ended = true;
        self.was_paused = false;
        self.pause_at = None;
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        // Once reached, the freeze is checked every second in case somebody has lifted it.
        self.pause_at.map(|at| instant_of(if self.is_reached { u64::MAX } else { at }))
    }

    pub(super) fn greeting(&self) -> Option<&ShimReport> {
        self.reported.as_ref()
    }
}

impl Shim {
    /// Freezes or thaws the container to match its limit.
    pub(super) fn enforce_write_limit(&mut self) {
        let group = &self.launch.cgroup;
        let limit = &mut self.write_limit;
        let is_due = limit.pause_at.is_some_and(|at| at <= now());
        let mut holds: Vec<_> = self.clients.iter_mut().filter_map(|c| c.freeze.as_mut()).collect();
        if is_due {
            if !limit.is_reached {
                log_line!(
                    "shoal shim: paused the container because its volume was not synced in time"
                );
                // A container that is frozen without a sync holding it was paused by the user.
                let is_held = holds.iter().any(|hold| !hold.was_paused);
                limit.was_paused = !is_held && self.cgroups.is_frozen(group);
            }
            // The end of a sync must not thaw a container that is over its limit.
            holds.iter_mut().for_each(|hold| hold.was_paused = true);
            if let Err(error) = self.cgroups.begin_freeze(group) {
                log_line!("shoal shim: cannot pause the container: {error}");
            }
        } else if limit.is_reached && !limit.was_paused {
            // A sync that is reading the volume thaws the container when it is done.
            holds.iter_mut().for_each(|hold| hold.was_paused = false);
            if holds.is_empty() {
                let _ = self.cgroups.thaw(group);
            }
        }
        limit.is_reached = is_due;
        let report =
            ShimReport::WriteLimit { is_set: limit.pause_at.is_some(), is_reached: is_due };
        let is_news =
            limit.reported.as_ref().map_or(limit.pause_at.is_some(), |old| *old != report);
        if is_news {
            let daemons = self.clients.iter_mut().filter(|client| !client.is_attached());
            daemons.for_each(|client| client.send(&report));
            limit.reported = Some(report);
        }
    }
}
