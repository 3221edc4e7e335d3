//! Decides when the volume decider runs next, and keeps its timers between runs.

use base::Millis;
use state::{ChangeSet, StoredObject};
use volumes::{VolumeInput, VolumeTimers};

/// How often timeouts and schedules are checked.
const POLL_PERIOD: Millis = Millis(500);
/// Events and reports are gathered this long; a move waits for it several times.
const GATHER_PERIOD: Millis = Millis(5);

#[derive(Default)]
pub(super) struct VolumeDriver {
    next_poll: Option<Millis>,
    /// The cluster has volumes that the managers look after.
    is_in_use: bool,
    timers: VolumeTimers,
}

/// The result of one run of the decider.
pub(super) struct VolumeDecision {
    pub(super) change_sets: Vec<ChangeSet>,
    /// The cluster has got its first volume, so idle nodes may be needed as standbys.
    pub(super) is_newly_in_use: bool,
}

impl VolumeDriver {
    pub(super) fn next_poll(&self) -> Option<Millis> {
        self.next_poll
    }

    pub(super) fn is_due(&self, now: Millis) -> bool {
        self.next_poll.is_some_and(|at| at <= now)
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.is_in_use
    }

    pub(super) fn poll_now(&mut self, now: Millis) {
        self.poll_by(now);
    }

    pub(super) fn poll_soon(&mut self, now: Millis) {
        self.poll_by(Millis(now.0 + GATHER_PERIOD.0));
    }

    pub(super) fn poll_later(&mut self, now: Millis) {
        self.poll_by(Millis(now.0 + POLL_PERIOD.0));
    }

    pub(super) fn decide(&mut self, input: VolumeInput<'_>) -> VolumeDecision {
        let decide = || {
            let mut all = volumes::decide(input, &mut self.timers);
            all.extend(volumes::remember_unused_volumes(input));
            all
        };
        let change_sets = input.view.isolate("volumes", StoredObject::Cluster, decide);

        let is_in_use = has_volumes(input);
        let was_in_use = std::mem::replace(&mut self.is_in_use, is_in_use);
        self.next_poll = is_in_use.then_some(Millis(input.monotonic.0 + POLL_PERIOD.0));
        VolumeDecision {
            change_sets: change_sets.unwrap_or_default(),
            is_newly_in_use: is_in_use && !was_in_use,
        }
    }

    fn poll_by(&mut self, at: Millis) {
        self.next_poll = Some(self.next_poll.map_or(at, |earlier| earlier.min(at)));
    }
}

fn has_volumes(VolumeInput { view, facts, .. }: VolumeInput<'_>) -> bool {
    let mut services = view.services_in(state::ServiceClass::HasMounts);
    let mut local = facts.reports.values().flat_map(|report| &report.volumes.local);
    view.volumes().next().is_some()
        || services.any(|service| {
            view.isolate("volume-use", service.id, || service.spec.follows_volumes())
                .unwrap_or(true)
        })
        || local.any(|volume| !volume.labels.is_empty())
}
