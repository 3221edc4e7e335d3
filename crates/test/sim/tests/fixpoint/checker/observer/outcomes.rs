//! Checks that exit statuses are true, and that everything ends as the user has asked.

use std::collections::BTreeSet;

use base::{Millis, Timestamp};
use types::{SlotKey, TaskState, UpdateState};

use super::{Observer, others_in_slot, status};
use crate::checker::cluster::Cluster;
use crate::checker::command::{Command, Exit};
use crate::checker::event::Request;
use crate::checker::host::{Assignment, Host, LocalTask, Power};
use crate::checker::setup::{Behavior, Port, Version};

const RETRY_DELAY: Millis = Millis::from_secs(5);

impl Observer {
    pub(crate) fn see_exit(&mut self, cluster: &Cluster, command: &Command, exit: &Exit) {
        if command.is_superseded {
            return self.check_superseded(cluster, command, exit);
        }
        if !exit.is_success {
            return self.check_failure(cluster, command, exit);
        }

        // Scaling and starting leave an update paused, and promise only the number of tasks.
        let stays_paused = matches!(command.request, Request::Scale(_) | Request::Start)
            && cluster.update_state().is_some_and(UpdateState::is_paused);
        let version = (!stays_paused).then_some(self.version);
        let falsehood = match cluster.setup.is_job() {
            _ if cluster.is_stopped() => remaining_process(cluster),
            true if cluster.setup.is_scheduled && self.has_later_success(cluster, command) => None,
            true => command.run.and_then(|run| self.unsuccessful_slot(cluster, Some(run))),
            false => self.unconverged(cluster, version),
        };
        match falsehood {
            Some((summary, detail)) => {
                let detail = format!("`{}` has succeeded, but {detail}", command.request.name());
                self.report(cluster, 2, &format!("exit status 0 {summary}"), detail);
            }
            None if self.version.behavior.is_sound() && cluster.processes().next().is_some() => {
                self.proven.extend(version);
            }
            None => {}
        }
    }

    /// A later command or the schedule may have run the job again, and its success is as good.
    fn has_later_success(&self, cluster: &Cluster, command: &Command) -> bool {
        let runs = self.job_slots.keys().map(|(run, _)| Some(*run));
        let mut later = runs.filter(|run| command.run.is_some() && *run >= command.run);
        later.any(|run| self.unsuccessful_slot(cluster, run).is_none())
    }

    fn check_superseded(&mut self, cluster: &Cluster, command: &Command, exit: &Exit) {
        if exit.is_success && command.run.is_some() && !self.has_later_success(cluster, command) {
            let detail = format!("`{}` has succeeded, but no run has", command.request.name());
            self.report(cluster, 2, "exit status 0 for a run that another command ended", detail);
        }
    }

    /// Without this check, a product that fails every command would pass.
    fn check_failure(&mut self, cluster: &Cluster, command: &Command, exit: &Exit) {
        let is_undisturbed = |host: &Host| {
            host.last_away.max(host.last_drained).max(host.last_fault) == Timestamp::ZERO
        };
        if !self.has_seen_flaw && cluster.hosts.iter().all(is_undisturbed) && fits(cluster) {
            let detail = format!("`{}` says: {}", command.request.name(), exit.message);
            self.report(cluster, 1, "a command fails although nothing went wrong", detail);
        }
    }

    fn unsuccessful_slot(&self, cluster: &Cluster, run: Option<u64>) -> Option<Falsehood> {
        let succeeded = self.slots_of_run(run).filter(|(_, slot)| slot.has_succeeded).count();
        let mut started = self.slots_of_run(run).filter(|(_, slot)| slot.starts > 0);
        let detail = match started.find(|(_, slot)| !slot.has_succeeded) {
            Some((key, _)) => format!("{} hasn't", cluster.slot_name(key)),
            None if (succeeded as u64) < cluster.replicas().unwrap_or(1) => {
                format!("only {succeeded} slots have run")
            }
            None => return None,
        };
        Some(("although a slot hasn't succeeded", detail))
    }

    /// Without a `version`, any will do.
    fn unconverged(&self, cluster: &Cluster, version: Option<Version>) -> Option<Falsehood> {
        for (host, task) in awaited_processes(cluster).filter(|(host, _)| host.is_well()) {
            let name = cluster.slot_name(task.assignment.slot);
            let detail = format!("{name} ({}) is on {}", task.assignment.version, host.name);
            if task.is_exiting() {
                // `check_overlap` judges a task that exits beside its successor.
                let has_successor = others_in_slot(cluster, task.assignment)
                    .any(|(_, it)| !it.is_exiting())
                    || self.finished.contains_key(&task.assignment.slot)
                    || is_loss_unnoticed(cluster, task.assignment.slot);
                if !has_successor {
                    return Some(("while a task is exiting", detail));
                }
            } else if version.is_some_and(|it| it != task.assignment.version) {
                return Some(("while another version runs", detail));
            }
        }

        // The managers need time to notice that a node is gone.
        let is_known = cluster.hosts.iter().all(|host| host.is_well());
        let filled = self.filled_slots(cluster, version);
        let wanted = wanted_slots(cluster);
        let detail = format!("{filled} of {wanted} slots run {}", self.version);
        (is_known && filled < wanted).then_some(("although tasks are missing", detail))
    }

    /// Counts the slots in which the version runs, or has done its work.
    fn filled_slots(&self, cluster: &Cluster, version: Option<Version>) -> usize {
        let counts = |other: Version| version.is_none_or(|it| it == other);
        let running = cluster.processes().map(|(_, task)| task.assignment);
        let running = running.filter(|task| counts(task.version)).map(|task| task.slot);
        let finished = self.finished.iter().filter(|(_, version)| counts(**version));
        let finished = finished.map(|(slot, _)| *slot).filter(|_| cluster.setup.restart != "any");
        running.chain(finished).collect::<BTreeSet<_>>().len()
    }

    /// `true` if the restart policy keeps starting a version that keeps exiting.
    pub(crate) fn restarts_for_ever(&self, cluster: &Cluster) -> bool {
        let setup = &cluster.setup;
        let is_unlimited = setup.restart != "none" && setup.attempts == 0 && !setup.is_job();
        let mut wanted = cluster.tasks().filter(|it| it.desired <= TaskState::Running);
        is_unlimited
            && wanted.any(|task| {
                let behavior = cluster.version_of(task).behavior;
                !behavior.keeps_running() && !finishes(cluster, behavior)
            })
    }

    /// `true` until a scheduled job has begun and finished a run after the last disturbance.
    pub(crate) fn awaits_scheduled_run(&self, cluster: &Cluster) -> bool {
        if !cluster.has_service() || self.has_rival(cluster, cluster.main) {
            return false;
        }
        let is_retrying =
            cluster.board.next_wake().is_some_and(|at| at <= cluster.now() + RETRY_DELAY);
        let is_running = is_retrying
            || cluster.processes().next().is_some()
            || cluster.tasks().any(|task| task.node.is_some() && !task.status.state.is_terminal());
        // Runs that take longer than their period follow each other without a gap.
        let is_awaited = self.calm_runs == 0 && !cluster.is_stopped();
        cluster.setup.is_scheduled && (is_awaited || is_running && self.calm_runs < 2)
    }

    pub(crate) fn see_endless_command(&mut self, cluster: &Cluster, command: &Command) {
        let progress = command.progress(cluster);
        let state = cluster.update_state().map_or("none", UpdateState::name);
        let summary = format!("a command waits for ever, with update state {state}");
        let detail = format!("`{}` still says: {}", command.request.name(), progress.message);
        self.report(cluster, 1, &summary, detail);
    }

    /// Checks the state long after the last event. `is_changing` means that it is still changing.
    pub(crate) fn see_end(&mut self, cluster: &Cluster, is_changing: bool) {
        if let Some(state) = cluster.update_state().filter(|state| state.is_in_progress()) {
            let detail = format!("its state is still {}", state.name());
            return self.report(cluster, 1, "an update never ends", detail);
        }
        if self.awaits_scheduled_run(cluster) {
            return self.report(cluster, 1, "the schedule is stuck", "no run ends".to_owned());
        }
        if is_changing {
            let detail = "timers still fire long after the last event".to_owned();
            return self.report(cluster, 1, "it never settles", detail);
        }

        self.check_company(cluster);
        if !cluster.has_service() {
            return;
        }
        if self.has_rival(cluster, cluster.main) {
            return self.check_wait_for_user(cluster);
        }
        // The next run has only just begun, and the end of the last one was checked then.
        if self.calm_runs > 1 {
            return;
        }

        let unfinished = match cluster.setup.is_job() {
            _ if cluster.is_stopped() => remaining_process(cluster),
            true => self.unfinished_job(cluster),
            false => self.unfinished_service(cluster),
        };
        if let Some((summary, detail)) = unfinished {
            self.report(cluster, 1, &format!("it settles {summary}"), detail);
        }
        if cluster.setup.is_job() && !cluster.is_stopped() {
            self.check_job_status(cluster);
        }
    }

    /// A service may wait for ever for data that it can't share, but `status` has to say so.
    fn check_wait_for_user(&mut self, cluster: &Cluster) {
        let is_waiting = cluster.processes().next().is_none()
            && cluster.tasks().any(|task| task.is_active())
            && self.version.behavior.is_sound()
            && !cluster.setup.is_scheduled;
        if is_waiting && status(cluster).is_empty() {
            let detail = format!("{} has no process", cluster.name(cluster.main));
            self.report(cluster, 1, "`status` is silent about a wait for data", detail);
        }
    }

    fn unfinished_job(&self, cluster: &Cluster) -> Option<Falsehood> {
        let tried = self.slots_of_run(cluster.run()).count();
        let wanted = cluster.replicas().unwrap_or(1);
        let detail = format!("{tried} of {wanted} slots have had a task");
        ((tried as u64) < wanted).then_some(("without having tried every slot", detail))
    }

    fn check_job_status(&mut self, cluster: &Cluster) {
        let failed =
            self.slots_of_run(cluster.run()).find(|(_, it)| it.starts > 0 && !it.has_succeeded);
        if let Some((slot, _)) = failed.filter(|_| status(cluster).is_empty()) {
            let detail = format!("{} has started, but never succeeded", cluster.slot_name(slot));
            self.report(cluster, 8, "`status` is silent about a slot without success", detail);
        }
    }

    fn unfinished_service(&self, cluster: &Cluster) -> Option<Falsehood> {
        let running = cluster.processes().filter(|(_, task)| !task.is_exiting());
        let running = Vec::from_iter(running.map(|(_, task)| task.assignment));
        let slots: BTreeSet<SlotKey> = running.iter().map(|task| task.slot).collect();
        let wanted = wanted_slots(cluster);
        let detail = format!("{} of {wanted} slots have a process", slots.len());
        if slots.len() > wanted {
            return Some(("with too many tasks", detail));
        }

        let is_restarted = cluster.setup.restart != "none" && cluster.setup.attempts == 0;
        let is_complete = is_restarted && fits(cluster) && !self.is_home_drained(cluster);
        let is_current_or_first = |task: &Assignment| {
            task.version == self.version || task.slot == SlotKey::Replica(1) || wanted == 1
        };
        match cluster.update_state() {
            Some(UpdateState::RollbackPaused) => None,
            Some(UpdateState::Paused) => {
                // Only the slots that a flawed version has reached may be down.
                let flawed = self.reached.iter().filter(|(it, _)| !it.behavior.keeps_running());
                let flawed: BTreeSet<SlotKey> = flawed.map(|(_, slot)| *slot).collect();
                let is_short = slots.union(&flawed).count() < wanted;
                (is_complete && is_short && self.can_fall_back(cluster))
                    .then_some(("paused, without the slots that it hasn't reached", detail))
            }
            // An update that continues after a failure may leave a working task alone.
            _ if !self.version.behavior.keeps_running() => None,
            // Its successor can't start, because the node with the data accepts no tasks.
            _ if self.is_home_drained(cluster)
                && slots.len() == running.len()
                && running.iter().all(is_current_or_first) =>
            {
                None
            }
            _ if running.iter().any(|task| task.version != self.version) => {
                Some(("with an old version", format!("not every process runs {}", self.version)))
            }
            _ if running.len() > slots.len() => Some(("with two tasks in a slot", detail)),
            _ => (is_complete && slots.len() < wanted).then_some(("with too few tasks", detail)),
        }
    }
}

/// The end of a violation's summary, and its details.
type Falsehood = (&'static str, String);

/// `true` if the service's tasks are meant to exit with 0 and stay that way, as migrations do.
pub(super) fn finishes(cluster: &Cluster, behavior: Behavior) -> bool {
    behavior == Behavior::ExitsZero && cluster.setup.restart != "any"
}

/// No command waits for an unreachable node.
fn awaited_processes(cluster: &Cluster) -> impl Iterator<Item = (&Host, &LocalTask)> {
    cluster.processes().filter(|(host, _)| host.is_reachable())
}

/// `true` if the slot's task is going down with its node, but `service ps` shows it as running.
pub(super) fn is_loss_unnoticed(cluster: &Cluster, slot: SlotKey) -> bool {
    let off = cluster.hosts.iter().filter(|host| host.power != Power::On);
    let mut tasks = off.flat_map(|host| cluster.view().tasks_on_node(host.id));
    tasks.any(|task| {
        task.service == cluster.main
            && task.slot_key() == Some(slot)
            && task.desired == TaskState::Running
            && task.status.state == TaskState::Running
    })
}

fn remaining_process(cluster: &Cluster) -> Option<Falsehood> {
    let (host, task) = awaited_processes(cluster).next()?;
    let detail = format!("{} still runs on {}", cluster.slot_name(task.assignment.slot), host.name);
    Some(("although it is stopped and has a process", detail))
}

fn wanted_slots(cluster: &Cluster) -> usize {
    cluster.replicas().map_or_else(|| cluster.active_hosts().count(), |count| count as usize)
}

/// `true` if the nodes have room for all replicas.
pub(super) fn fits(cluster: &Cluster) -> bool {
    cluster.setup.port != Port::Host || wanted_slots(cluster) <= cluster.active_hosts().count()
}
