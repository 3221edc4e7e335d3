//! The guarantees, in terms of what a user can see: processes, exit statuses, `service inspect`,
//! `service ps` and `status`. It must not use the product's own judgement of a task or a slot.
//!
//! This module watches processes and updates. `outcomes` judges exit statuses and final states,
//! `slot_data` where a task starts, and `writers` compares the processes of all services and
//! containers.

mod outcomes;
mod slot_data;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use base::{Millis, Timestamp};
use problems::{LiveFacts, Problem, find_problems};
use types::{SlotKey, Task, TaskState, UpdateState};

use self::writers::Declarations;
use super::cluster::Cluster;
use super::event::Request;
use super::host::{Assignment, Happening, Host, LocalTask};
use super::setup::{Data, Mode, Port, VOLUME, Version};

/// A replacement that takes longer may have missed the update's deadline, and then makes way.
const REPLACEMENT_TIME_MAX: Millis = Millis::from_secs(45);

/// Violations of the same kind are reported once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    pub guarantee: u8,
    pub summary: String,
}

#[derive(Clone, Debug)]
pub(super) struct Violation {
    pub kind: Kind,
    pub detail: String,
    /// The number of lines that the world's story had by then.
    pub story_length: usize,
}

#[derive(Clone)]
pub(super) struct Observer {
    pub violations: Vec<Violation>,
    pub story_length: usize,
    declarations: Declarations,
    /// Where the first replica's host directory is.
    home: Option<slot_data::Home>,
    /// The service's version at the last look.
    version: Version,
    is_paused: bool,
    /// A rollback has paused, and no update has completed since.
    has_paused_rollback: bool,
    /// The versions whose update was paused or rolled back, and hasn't completed since.
    failed: BTreeSet<Version>,
    /// The sound versions that a command has brought up successfully.
    proven: BTreeSet<Version>,
    /// The slots that were given a version while its update wasn't paused.
    reached: BTreeSet<(Version, SlotKey)>,
    /// The working tasks that the current update has begun to replace, oldest first.
    replacements: Vec<Replacement>,
    /// The slots that have had a task, by the job's run.
    job_slots: BTreeMap<(u64, SlotKey), JobSlot>,
    /// The slots whose latest process has exited with 0.
    finished: BTreeMap<SlotKey, Version>,
    /// The job's latest run, and how many have begun since the last event or outage.
    run: Option<u64>,
    calm_runs: u32,
    last_stopped: Timestamp,
    /// Some version so far had a flaw, or the service couldn't run as it was told to.
    has_seen_flaw: bool,
}

#[derive(Clone)]
struct Replacement {
    slot: SlotKey,
    began: Timestamp,
    /// The new task has come up or failed.
    has_result: bool,
}

#[derive(Clone, Copy, Default, Hash)]
struct JobSlot {
    starts: u32,
    has_succeeded: bool,
    /// Its process was told to stop, so an exit with 0 doesn't show that it has done its work.
    was_interrupted: bool,
}

impl Observer {
    pub(super) fn new(version: Version) -> Self {
        Self {
            violations: Vec::new(),
            story_length: 0,
            declarations: Declarations::default(),
            home: None,
            version,
            is_paused: false,
            has_paused_rollback: false,
            failed: BTreeSet::new(),
            proven: BTreeSet::new(),
            reached: BTreeSet::new(),
            replacements: Vec::new(),
            job_slots: BTreeMap::new(),
            finished: BTreeMap::new(),
            run: None,
            calm_runs: 0,
            last_stopped: Timestamp::ZERO,
            has_seen_flaw: false,
        }
    }

    /// Forgets what only concerns the previous main service.
    pub(super) fn see_new_service(&mut self, cluster: &Cluster) {
        let old = std::mem::replace(self, Self::new(cluster.version()));
        self.violations = old.violations;
        self.story_length = old.story_length;
        self.declarations = old.declarations;
    }

    pub(super) fn report(
        &mut self,
        cluster: &Cluster,
        guarantee: u8,
        summary: &str,
        detail: String,
    ) {
        let subject = match cluster.setup.mode {
            Mode::Replicated | Mode::Global => "service",
            Mode::Job => "job",
            Mode::GlobalJob => "global job",
        };
        let kind = Kind { guarantee, summary: format!("{subject}: {summary}") };
        self.violations.push(Violation { kind, detail, story_length: self.story_length });
    }

    pub(super) fn hash_memory(&self, cluster: &Cluster, hasher: &mut impl Hasher) {
        self.declarations.hash(cluster, hasher);
        self.home.map(|home| home.node).hash(hasher);
        (&self.failed, &self.proven, self.replacements.len(), self.has_seen_flaw).hash(hasher);
        self.slots_of_run(self.run).for_each(|(_, slot)| slot.hash(hasher));
    }

    pub(super) fn see_request(&mut self, cluster: &Cluster, request: Request) {
        if request == Request::StackRollback {
            self.check_return(cluster, "`stack rollback` returns to a version that failed");
        }
        let only_scales = matches!(request, Request::Scale(_) | Request::Stop | Request::Start);
        if only_scales && self.is_paused && cluster.update_state() != Some(UpdateState::Paused) {
            self.report(cluster, 4, "scaling resumes a paused update", request.name().to_owned());
        }
        if request == Request::Stop || request == Request::Start {
            self.last_stopped = cluster.now();
        }

        self.see_replicas(cluster);
        self.run = cluster.run();
        self.version = cluster.version();
        let behavior = self.version.behavior;
        self.has_seen_flaw |= !behavior.is_sound() && !outcomes::finishes(cluster, behavior);

        // After scaling, a restart in a slot that the update has reached is still no replacement.
        self.replacements.retain(|_| matches!(request, Request::Scale(_)));
        for earlier in &mut self.replacements {
            *earlier = Replacement { began: Timestamp::ZERO, has_result: true, ..*earlier };
        }
    }

    /// Looks at the service after the managers have made their decisions.
    pub(super) fn see_service(&mut self, cluster: &Cluster) {
        if !cluster.has_service() {
            return;
        }
        self.see_data(cluster);
        self.has_seen_flaw |= self.has_rival(cluster, cluster.main) || !outcomes::fits(cluster);
        if cluster.is_stopped() {
            self.last_stopped = cluster.now();
        }
        if cluster.version() != self.version {
            self.failed.insert(self.version);
            self.check_return(cluster, "an automatic rollback returns to a version that failed");
            self.version = cluster.version();
            self.replacements.clear();
        }

        if cluster.run() != self.run {
            self.see_scheduled_run(cluster);
        }
        if cluster.hosts.iter().any(|host| !host.is_well()) {
            self.see_event();
        }

        let state = cluster.update_state();
        let was_paused = std::mem::replace(&mut self.is_paused, state == Some(UpdateState::Paused));
        for task in cluster.tasks() {
            let slot = task.slot_key().unwrap();
            if cluster.setup.is_job() {
                self.job_slots.entry((task.revision, slot)).or_default();
            } else if has_taken_over(cluster, task, was_paused && self.is_paused) {
                self.reached.insert((cluster.version_of(task), slot));
            }
        }

        match state {
            Some(UpdateState::Paused) if !was_paused => {
                self.failed.insert(self.version);
                self.check_hints(cluster);
            }
            Some(UpdateState::RollbackPaused) => self.has_paused_rollback = true,
            Some(UpdateState::Completed | UpdateState::RollbackCompleted) => {
                self.has_paused_rollback = false;
                self.failed.remove(&self.version);
                self.reached.retain(|(version, _)| *version == self.version);
            }
            _ => {}
        }
    }

    pub(super) fn see_event(&mut self) {
        self.calm_runs = 0;
    }

    fn see_scheduled_run(&mut self, cluster: &Cluster) {
        let previous = std::mem::replace(&mut self.run, cluster.run());
        self.calm_runs += 1;

        let tried = self.slots_of_run(previous).count() as u64;
        let wanted = cluster.replicas().unwrap_or_default();
        // A run that is failing gives way to the next one.
        let was_going_well = self
            .slots_of_run(previous)
            .all(|(_, slot)| slot.has_succeeded && slot.starts == 1 && !slot.was_interrupted);
        if (1..wanted).contains(&tried) && was_going_well && self.last_stopped == Timestamp::ZERO {
            let detail = format!("only {tried} of {wanted} slots have had a task");
            self.report(cluster, 1, "a scheduled run cuts the previous one short", detail);
        }
    }

    fn slots_of_run(&self, run: Option<u64>) -> impl Iterator<Item = (SlotKey, JobSlot)> {
        let slots = self.job_slots.iter().filter(move |((other, _), _)| Some(*other) == run);
        slots.map(|((_, key), slot)| (*key, *slot))
    }

    /// `true` if there is a version that has worked, and never failed.
    fn has_good_version(&self) -> bool {
        self.proven.difference(&self.failed).next().is_some()
    }

    /// `true` if a paused update must keep its other slots on a good version. After a failed
    /// rollback, that needs a task of the version in `service ps`.
    fn can_fall_back(&self, cluster: &Cluster) -> bool {
        let good = self.proven.difference(&self.failed).max();
        let mut listed = cluster.tasks().map(|task| cluster.version_of(task));
        good.is_some_and(|good| !self.has_paused_rollback || listed.any(|it| it == *good))
    }

    fn check_return(&mut self, cluster: &Cluster, summary: &str) {
        let target = cluster.version();
        if self.failed.contains(&target) && self.has_good_version() {
            self.report(cluster, 6, summary, format!("it returns to {target}"));
        }
    }

    fn check_hints(&mut self, cluster: &Cluster) {
        let previous = cluster.service().previous.as_ref().map(|spec| Version::of(&spec.task));
        let Some(previous) = previous.filter(|it| self.failed.contains(it)) else { return };

        let command = format!("`shoal service rollback {}`", cluster.name(cluster.main));
        if let Some(problem) = status(cluster).iter().find(|it| it.hint.contains(&command)) {
            let detail = format!("it would return to {previous}: {}", problem.hint);
            self.report(cluster, 6, "`status` suggests a rollback to a failed version", detail);
        }
    }

    pub(super) fn see_process(
        &mut self,
        cluster: &Cluster,
        host: &Host,
        task: Assignment,
        happening: Happening,
    ) {
        match happening {
            Happening::Started => self.check_writers(cluster, host, task),
            Happening::Signalled { was_unhealthy: false, .. } | Happening::Killed => {
                self.check_order(cluster, host, task);
            }
            _ => {}
        }
        if task.service != cluster.main || !cluster.has_service() {
            return;
        }

        match happening {
            Happening::Started => {
                // A node that returns may start a task before it learns that this was replaced.
                if cluster.view().task(task.id).is_some_and(|it| it.desired <= TaskState::Running) {
                    self.finished.remove(&task.slot);
                }
                self.check_overlap(cluster, host, task);
                self.check_data(cluster, host, task);
                match task.run {
                    Some(run) => self.count_start(cluster, run, task.slot),
                    None => self.see_replica_start(cluster, host, task),
                }
            }
            Happening::Signalled { was_working: true, .. } if task.run.is_none() => {
                self.see_working_replica_stop(cluster, host, task);
            }
            Happening::Signalled { .. } => {
                if let Some(run) = task.run {
                    self.job_slots.entry((run, task.slot)).or_default().was_interrupted = true;
                }
            }
            Happening::Exited(0) => {
                self.finished.insert(task.slot, task.version);
                if let Some(run) = task.run {
                    self.job_slots.entry((run, task.slot)).or_default().has_succeeded = true;
                }
            }
            _ => {}
        }

        let is_result = !matches!(
            happening,
            Happening::Started | Happening::Signalled { was_working: true, .. }
        );
        for replacement in self.replacements.iter_mut().filter(|it| it.slot == task.slot) {
            replacement.has_result |= is_result && task.version == self.version;
        }
    }

    fn count_start(&mut self, cluster: &Cluster, run: u64, slot: SlotKey) {
        let record = self.job_slots.entry((run, slot)).or_default();
        record.starts += 1;
        if record.starts > 1 && cluster.setup.restart == "none" {
            let detail = format!("{} starts again in the same run", cluster.slot_name(slot));
            self.report(cluster, 8, "a slot runs twice with restart condition none", detail);
        }
    }

    fn check_overlap(&mut self, cluster: &Cluster, host: &Host, task: Assignment) {
        let setup = &cluster.setup;
        let released = host.tasks[&task.id].released.unwrap_or(cluster.now());
        // A node that can't hear the managers doesn't know that its task has been replaced.
        if setup.starts_first() || host.last_away >= released {
            return;
        }

        for (other_host, other) in others_in_slot(cluster, task) {
            let since = other.assignment.received;
            let was_unreachable = other_host.last_unreachable >= released;
            // A task that is slow to start may do so after its successor.
            let is_moving = other_host.last_drained >= since
                || other_host.last_unreachable >= since
                || host.last_drained >= task.received;
            // The order `auto` replaces such tasks start-first. If that gives their data a second
            // writer, `check_writers` reports it.
            let is_unhealthy = other.is_unhealthy(cluster.now());
            let may_start_first = !setup.is_job()
                && setup.order.is_none()
                && (is_moving || is_unhealthy && setup.data == Data::None);
            if was_unreachable || may_start_first {
                continue;
            }

            let predecessor = match other.is_exiting() {
                true if is_unhealthy => "an unhealthy one that is exiting",
                true => "one that is exiting",
                false => "one that is running",
            };
            let slot = cluster.slot_name(task.slot);
            let detail = format!("{slot} runs on {} and on {}", other_host.name, host.name);
            self.report(cluster, 3, &format!("a task starts beside {predecessor}"), detail);
        }
    }

    fn see_replica_start(&mut self, cluster: &Cluster, host: &Host, task: Assignment) {
        // Nor does a slot go back once a failed or replaced version has reached it.
        let newest_proven = self.proven.iter().map(|it| it.number).max();
        let is_reached = self.reached.iter().any(|(version, slot)| {
            *slot == task.slot
                && (self.failed.contains(version) || Some(version.number) > newest_proven)
        });
        // A node may start a task before it learns that this was withdrawn.
        let is_wanted = cluster.view().task(task.id).is_some_and(|it| it.is_active());
        let is_spreading =
            self.is_paused && is_wanted && self.failed.contains(&task.version) && !is_reached;
        if is_spreading && self.can_fall_back(cluster) {
            let detail = format!("{} starts {}", cluster.slot_name(task.slot), task.version);
            self.report(cluster, 4, "a failed version spreads while its update is paused", detail);
        }

        let replaces_working_task = others_in_slot(cluster, task).any(|(host, other)| {
            other.is_working(cluster.now())
                && self.is_only_outdated(cluster, host, other.assignment)
        });
        let is_current = task.version == self.version && host.last_away < task.received;
        if is_current && replaces_working_task {
            self.begin_replacement(cluster, task.slot, task.received);
        }
    }

    fn see_working_replica_stop(&mut self, cluster: &Cluster, host: &Host, task: Assignment) {
        let has_successor = others_in_slot(cluster, task).any(|(_, other)| !other.is_exiting())
            || outcomes::is_loss_unnoticed(cluster, task.slot);
        if has_successor || !self.is_only_outdated(cluster, host, task) {
            return;
        }
        self.begin_replacement(cluster, task.slot, cluster.now());

        let is_prepared_on = |host: &Host| match cluster.setup.port {
            // The old task holds the port, so its successor may not have a node yet.
            Port::Host => host.images.contains(&self.version),
            _ => host.tasks.values().any(|other| {
                let Assignment { slot, version, .. } = other.assignment;
                slot == task.slot && other.is_wanted() && host.images.contains(&version)
            }),
        };
        if !cluster.hosts.iter().any(is_prepared_on) {
            let summary = match cluster.setup.port {
                Port::Host => "a working task with a host port stops before any node has the image",
                _ => "a working task stops before its successor has its image",
            };
            let detail = format!("{} stops for {}", cluster.slot_name(task.slot), self.version);
            self.report(cluster, 5, summary, detail);
        }
    }

    /// `true` if the update is the only reason to replace the task.
    fn is_only_outdated(&self, cluster: &Cluster, host: &Host, task: Assignment) -> bool {
        let last_reason = host.last_away.max(host.last_drained).max(self.last_stopped);
        let is_scaled_away =
            cluster.view().task(task.id).is_none_or(|task| task.desired == TaskState::Remove);
        task.version != self.version
            && last_reason < task.received
            && !is_scaled_away
            && !is_away_from_data(cluster, host)
    }

    fn begin_replacement(&mut self, cluster: &Cluster, slot: SlotKey, began: Timestamp) {
        // A replacement that has lost its node no longer tells how far the update is.
        let disturbances = cluster
            .hosts
            .iter()
            .map(|host| host.last_away.max(host.last_drained).max(host.last_fault));
        let disturbed = disturbances.max().unwrap_or_default();
        for stale in self.replacements.iter_mut().filter(|it| it.began <= disturbed) {
            *stale = Replacement { began: Timestamp::ZERO, has_result: true, ..*stale };
        }
        if self.replacements.iter().any(|it| it.slot == slot) {
            return;
        }

        let parallelism = cluster.setup.parallelism as usize;
        let delay = Millis::from_secs(cluster.setup.delay_secs);
        let age = |it: &Replacement| began.since(it.began);
        let earlier = self.replacements.iter();
        let open = earlier.clone().filter(|it| !it.has_result && age(it) < REPLACEMENT_TIME_MAX);
        let recent = earlier.filter(|it| age(it) < delay);
        let summary = if open.count() >= parallelism {
            Some("an update exceeds its parallelism")
        } else {
            (recent.count() >= parallelism).then_some("an update doesn't keep its delay")
        };

        if let Some(summary) = summary {
            let summary = format!("{summary}, with failure action {}", cluster.setup.action);
            let detail = format!("it replaces {} too early", cluster.slot_name(slot));
            self.report(cluster, 4, &summary, detail);
        }
        self.replacements.push(Replacement { slot, began, has_result: false });
    }
}

/// `true` if the service has one replica, and `shoal explain` shows its data on another node.
/// A task that a scale-down has left here has other data, so guarantee 10 makes it stop.
fn is_away_from_data(cluster: &Cluster, host: &Host) -> bool {
    let mut nodes = cluster.view().volumes_named(VOLUME).filter_map(|volume| volume.primary);
    let directory = cluster.view().first_anchor(cluster.service()).map(|anchor| anchor.node);
    cluster.replicas() == Some(1) && nodes.next().or(directory).is_some_and(|node| node != host.id)
}

/// `true` if the task has been running, or is all that its slot has left. During a pause, the
/// latter is no excuse.
fn has_taken_over(cluster: &Cluster, task: &Task, is_paused: bool) -> bool {
    let is_wanted = |task: &Task| task.desired <= TaskState::Running;
    let mut others = cluster.tasks().filter(|it| it.slot_key() == task.slot_key());
    let is_alone = !others.any(|it| it.id != task.id && is_wanted(it));
    is_wanted(task) && (task.status.state == TaskState::Running || is_alone && !is_paused)
}

fn others_in_slot(
    cluster: &Cluster,
    task: Assignment,
) -> impl Iterator<Item = (&Host, &LocalTask)> {
    cluster.processes().filter(move |(_, other)| {
        other.assignment.slot == task.slot && other.assignment.id != task.id
    })
}

/// The problems that `shoal status` reports about the service.
fn status(cluster: &Cluster) -> Vec<Problem> {
    let mut problems = find_problems(cluster.view(), &LiveFacts::default(), cluster.now());
    problems.retain(|problem| problem.subject.name == cluster.name(cluster.main));
    problems
}
