//! The actions that follow a change to a service: starting, retrying and ending its update.

use std::collections::BTreeSet;

use state::{KeptTasks, Transition};
use types::delivery::{
    Baseline, Hold, HoldCause, HoldPhase, StableVersion, Verdict, VersionOutcome,
};
use types::{Service, Task, TaskState, UpdateState};

use super::{Draft, is_rolled_back};
use crate::event::{Event, SpecChange};
use crate::table::Action;
use crate::tasks::{monitor_period, runs_version};

impl Draft<'_> {
    pub(super) fn act_on_change(&mut self, action: Action, event: &Event, change: &SpecChange<'_>) {
        let held = change.before.number;
        match action {
            Action::Cancel => self.cancel(held),
            Action::Start => self.start(change),
            Action::Supersede => {
                self.record(held, Verdict::new(HoldCause::Ready));
                // It has passed its trial, and its tasks already have all the traffic.
                let outcome =
                    if change.has_failed { VersionOutcome::Failed } else { VersionOutcome::Worked };
                self.set_outcome(held, outcome);
                self.end_update();
                self.kept = KeptTasks::New;
                if *event == Event::Deploy {
                    self.start(change);
                }
            }
            Action::Release(winners, verdict) => {
                self.close_version(held);
                self.release(winners, verdict);
            }
            Action::Retry => {
                self.close_version(held);
                self.kept = KeptTasks::Stable;
                if let Some(hold) = change.old.hold() {
                    self.begin(hold.stable.clone(), hold.first_revision);
                }
            }
            Action::Interrupt => {
                self.close_version(held);
                self.kept = KeptTasks::Stable;
                self.enter(HoldPhase::Waiting);
            }
            _ => self.stay(change),
        }
    }

    fn stay(&mut self, change: &SpecChange<'_>) {
        let held = change.before.number;
        let Some(phase) = self.phase() else {
            if self.has_proven_itself(change) {
                self.service.delivery.baseline = None;
            }
            if self.keeps_failed_update(change) {
                self.service.update.clone_from(&change.old.update);
            } else if self.resumes_update(change) {
                self.start_rolling();
            }
            return;
        };

        self.close_version(held);
        // The new version has the same tasks, so it is paused for the same reason.
        if phase == HoldPhase::Paused
            && held != self.version()
            && let Some(pause) = change.old.delivery.decision_about(held)
        {
            self.record(self.version(), pause.verdict.clone());
        }
        self.service.update.clone_from(&change.old.update);
    }

    /// `true` if the change is no new try for an update that has failed. Resuming that for a mere
    /// scaling would give the failed version to every slot that is added.
    fn keeps_failed_update(&self, change: &SpecChange<'_>) -> bool {
        let Some(update) = &change.old.update else { return false };
        let has_same_tasks = self.service.revision == change.old.revision;
        update.state.is_paused() && change.only_scales()
            || update.has_completed_with_failure() && has_same_tasks
    }

    /// The orchestrator would only start an update for outdated tasks, but the slots that have
    /// failed must be tried and judged again even if they are the only ones.
    fn resumes_update(&self, change: &SpecChange<'_>) -> bool {
        change.old.update.as_ref().is_some_and(|update| update.state == UpdateState::Paused)
            && self.service.update.is_none()
            && self.tasks().any(|task| task.desired <= TaskState::Running)
    }

    /// Records that another version has taken over the hold. A paused one keeps its verdict.
    fn close_version(&mut self, held: u64) {
        if held != self.version() && self.phase() != Some(HoldPhase::Paused) {
            self.record(held, Verdict::new(HoldCause::Superseded));
        }
    }

    fn start(&mut self, change: &SpecChange<'_>) {
        let old = change.old;
        let baseline = self.choose_baseline(change);
        let history = self.view.history(&self.service);
        let running = baseline.as_ref().and_then(|it| history.version(it.version));
        // If the baseline is deployed again, there is nothing to compare it with.
        let is_return = running.is_some_and(|version| !change.replaces(version));
        self.service.delivery.baseline = baseline.filter(|_| !is_return);
        self.supersede_versions_since_baseline();

        let spec = change.spec;
        let has_command = spec.pre_deploy().is_some();
        let wants_hold = has_command
            || spec.canary().is_some()
            || spec.blue_green().is_some()
            || self.view.awaits_missing_job(spec)
            || !self.view.update_prerequisites(spec).is_empty();

        match running {
            Some(_) if is_return => {}
            Some(version) if wants_hold => {
                let stable = StableVersion {
                    version: version.number,
                    revision: old.revision,
                    pinned: Vec::new(),
                };
                return self.begin(Some(stable), self.service.revision);
            }
            None if has_command => return self.begin(None, self.service.revision),
            _ => {}
        }

        // The orchestrator only starts an update if it finds outdated tasks.
        if self.is_dormant(old) {
            self.start_rolling();
        }
    }

    pub(super) fn begin(&mut self, stable: Option<StableVersion>, first_revision: u64) {
        self.service.delivery.hold = Some(Hold {
            phase: HoldPhase::Waiting,
            since: self.now,
            index: Transition::THIS_ENTRY,
            started: self.now,
            first_revision,
            stable,
            command: None,
            is_prepared: false,
        });
        self.enter(HoldPhase::Waiting);
    }

    /// Returns the version to compare a new one with, or `None` if the service is not running.
    fn choose_baseline(&self, change: &SpecChange<'_>) -> Option<Baseline> {
        let old = change.old;
        let state = old.update.as_ref().map(|update| update.state);
        let is_running = self.is_dormant(old)
            || state.is_some_and(UpdateState::is_in_progress)
            || self.tasks().any(|task| task.desired <= TaskState::Running);
        if !is_running {
            return None;
        }

        let history = self.view.history(&self.service);
        let earlier = self.service.delivery.baseline.clone();
        let earlier = earlier.filter(|it| history.version(it.version).is_some());
        // A deploy may change a config first. The version in between was never meant to run.
        let is_continued = change.before.number == self.version();
        if earlier.is_some() && (is_continued || !self.has_proven_itself(change)) {
            return earlier;
        }

        let mut service = self.service.clone();
        service.delivery.baseline = None;
        let limit = if change.has_failed { change.before.number } else { self.version() };
        // If no version has worked, a failure returns to the last one, as in Docker.
        let version = self.view.last_good_version(&service, limit);
        let version =
            version.or_else(|| self.view.live_version_before(&service, self.version()))?;

        let idle_ports = self.idle_ports(old, &self.view.served_ports(&version.spec));
        Some(Baseline {
            version: version.number,
            revision: old.revision,
            was_listening: idle_ports.is_some(),
            idle_ports: idle_ports.unwrap_or_default(),
        })
    }

    /// Returns the ports that the best task doesn't listen on, or `None` if it listens on none.
    fn idle_ports(&self, old: &Service, served: &BTreeSet<u16>) -> Option<Vec<u16>> {
        let ready = Vec::from_iter(self.tasks().filter(|task| self.view.is_ready(task)));
        let observed = ready.iter().filter_map(|task| match task.status.is_not_listening() {
            true => task.status.silent_ports.as_deref().cloned(),
            false => Some(Vec::new()),
        });
        let observed = observed.filter(|idle| served.iter().any(|port| !idle.contains(port)));

        // Tasks that are still starting show nothing, but a restored version has served before.
        let restored = old.delivery.baseline.as_ref().filter(|it| it.was_listening);
        let restored = restored.filter(|_| is_rolled_back(old)).map(|it| it.idle_ports.clone());
        // So has a service that fell asleep, although any of its ports may have been idle.
        let has_slept = old.spec.sleep_after().is_some() && ready.is_empty();
        let asleep = has_slept.then(|| served.iter().copied().collect());

        observed.chain(restored).chain(asleep).min_by_key(Vec::len).filter(|_| !served.is_empty())
    }

    /// `true` if the version before the change can take the place of its own baseline.
    fn has_proven_itself(&self, change: &SpecChange<'_>) -> bool {
        let old = change.old;
        let Some(baseline) = &self.service.delivery.baseline else { return true };
        let has_served = |task: &Task| {
            self.view.is_ready(task)
                && !(baseline.was_listening && self.view.misses_port(task))
                && self.now.since(task.meta.updated) >= monitor_period(&old.spec)
                && runs_version(self.view, task, old)
        };

        match old.update.as_ref().map(|update| update.state) {
            _ if change.has_failed => false,
            // Without tasks, the version had no update to pass.
            None if self.tasks().all(|task| task.desired > TaskState::Running) => {
                !self.is_dormant(old)
            }
            // The rest of a rolling update may still fail, and needs its baseline until then.
            _ if !change.replaces(change.before) => false,
            _ => self.tasks().any(has_served),
        }
    }

    /// `true` if the service is asleep, or has been woken so recently that it has no tasks yet.
    fn is_dormant(&self, old: &Service) -> bool {
        old.is_asleep()
            || old.spec.sleep_after().is_some()
                && old.wanted_replicas().is_some_and(|count| count > 0)
                && self.tasks().all(|task| task.desired > TaskState::Running)
    }
}
