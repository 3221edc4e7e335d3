//! Runs the steps of one decision about a service, and collects their changes into one change set.
//!
//! A plan has a size limit. When it is reached, the plan asks to be continued at once.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::{IdGenerator, Timestamp};
use rollout::{SlotOutcome, SlotRules, SlotView, slots_of};
use state::{Change, ChangeAuthor, ChangeSet, DecisionContext, Plan, Snapshot};
use types::delivery::ScaleCause;
use types::writable_data::DataName;
use types::{
    JobRun, NodeId, Rebalance, RestartHistory, Revision, Service, ServiceReason, SlotKey, Task,
    TaskId, TaskState, UpdateStatus,
};

use crate::paused::PausedUpdate;
use crate::single_writer::Rivals;
use crate::start::{Candidate, Start, start_blocker};
use crate::wait::{Wait, WaitEnd};
use crate::{drain_and_rebalance, hold, job, preparation, reap, reason, restart, scaling, update};

/// Tasks that one plan touches at most: one log entry stays small and is applied in milliseconds.
pub(crate) const TASKS_PER_PLAN_MAX: usize = 5_000;

/// The inputs that all steps share, and the changes they have asked for so far.
pub(crate) struct ServiceDecision<'a> {
    pub view: &'a Snapshot,
    pub now: Timestamp,
    pub silent: &'a BTreeMap<NodeId, Timestamp>,
    pub unheard: &'a BTreeSet<NodeId>,
    pub disconnected: &'a BTreeSet<NodeId>,
    pub service: &'a Service,
    pub revision: &'a Revision,
    pub history_limit: i64,
    pub paused: Option<PausedUpdate<'a>>,
    /// The replacements that can't be placed until their predecessors have exited.
    pub needs_old_place: BTreeSet<TaskId>,
    /// Filled only for the data of tasks that are about to start.
    pub rivals: RefCell<BTreeMap<DataName, Rc<Rivals<'a>>>>,
    budget: usize,
    /// The desired state of the new task in each slot.
    create: BTreeMap<SlotKey, TaskState>,
    desire: BTreeMap<TaskState, BTreeSet<TaskId>>,
    delete: BTreeSet<TaskId>,
    restart_histories: BTreeMap<SlotKey, Option<RestartHistory>>,
    update: Option<Option<UpdateStatus>>,
    reason: Option<Option<ServiceReason>>,
    balance: Option<Option<Rebalance>>,
    job_run: Option<JobRun>,
    /// Replaces all other changes, because they were decided for another spec.
    overriding_change: Option<Change>,
    /// The wait that becomes the service's reason.
    pub wait: Option<Wait<'a>>,
    /// No replica may run, because a pre-deploy command needs exclusive access.
    pub yields_to_command: bool,
    pub plan: Plan,
}

pub(crate) fn decide_service(ctx: &mut DecisionContext<'_>, service: &Service) -> Plan {
    let Some(rules) = SlotRules::of(ctx.view, service, ctx.now) else {
        return Plan::default(); // cannot be: a service holds its revision
    };
    let revision = rules.template;
    if service.is_asleep() && ctx.view.backup_needs_task(service) {
        let scale = service.woken(ScaleCause::Backup, ctx.now);
        let expect = service.meta.spec_version;
        return hold::plan_of(Change::SetScale { id: service.id, expect, scale });
    }
    // Even a task that is only prepared would create an empty volume on its node.
    if let Some(awaited) = ctx.view.awaited_data(service) {
        let mut decision = ServiceDecision::new(ctx, service, revision);
        if service.wanted_replicas() != Some(0) && !service.spec.is_stopped() {
            decision.wait_for(Wait::Data(awaited));
        }
        reason::decide_reason(&mut decision, &KeptSlots::new());
        return decision.finish(ctx.ids);
    }
    if let Some(held) = service.hold() {
        return hold::decide_held(ctx, service, revision, held);
    }

    let mut decision = ServiceDecision::new(ctx, service, revision);
    let slots = slots_of(ctx.view, service, |_| true);
    if service.spec.mode.is_job() {
        job::decide_job(&mut decision, &slots);
        job::decide_finished(&mut decision, &slots);
        reap::decide_history(&mut decision, &slots);
        let kept: KeptSlots<'_> = slots.values().filter(|slot| slot.current().is_some()).collect();
        reason::decide_reason(&mut decision, &kept);
        return decision.finish(ctx.ids);
    }

    decision.paused = PausedUpdate::of(ctx.view, service, &slots);
    hold::command::decide_commands(&mut decision);
    let kept = scaling::decide_slots(&mut decision, &slots);
    // Replicas that slept or made way for a command have to return before an update can be judged.
    let is_returning = decision.yields_to_command
        || kept.is_empty() && (!decision.create.is_empty() || decision.wait.is_some());
    preparation::decide_places(&mut decision, &kept);
    for slot in &kept {
        restart::decide_slot(&mut decision, slot);
    }
    if !is_returning {
        update::decide_update(&mut decision, &kept);
    }
    drain_and_rebalance::decide_drains(&mut decision, &kept);
    drain_and_rebalance::decide_rebalance(&mut decision, &kept);
    reap::decide_history(&mut decision, &slots);
    reason::decide_reason(&mut decision, &kept);
    decision.finish(ctx.ids)
}

impl<'a> ServiceDecision<'a> {
    pub(crate) fn new<'c: 'a>(
        ctx: &DecisionContext<'c>,
        service: &'a Service,
        revision: &'a Revision,
    ) -> Self {
        Self {
            view: ctx.view,
            now: ctx.now,
            silent: ctx.silent,
            unheard: ctx.unheard,
            disconnected: ctx.disconnected,
            service,
            revision,
            history_limit: ctx.view.cluster().map_or(0, |c| c.spec.task_history_limit),
            paused: None,
            needs_old_place: BTreeSet::new(),
            rivals: RefCell::default(),
            budget: TASKS_PER_PLAN_MAX,
            create: BTreeMap::new(),
            desire: BTreeMap::new(),
            delete: BTreeSet::new(),
            restart_histories: BTreeMap::new(),
            update: None,
            reason: None,
            balance: None,
            job_run: None,
            overriding_change: None,
            wait: None,
            yields_to_command: false,
            plan: Plan::default(),
        }
    }

    /// Takes one task from the plan's budget; `false` when it is used up.
    fn spend(&mut self) -> bool {
        if self.budget == 0 {
            self.plan.more = true;
            return false;
        }
        self.budget -= 1;
        true
    }

    /// `true` if this plan has already decided about the task.
    pub(crate) fn is_decided(&self, task: TaskId) -> bool {
        self.desire.values().any(|tasks| tasks.contains(&task))
    }

    /// `true` if this plan tells the task to stop.
    pub(crate) fn is_stopped_now(&self, task: TaskId) -> bool {
        self.desire.range(TaskState::Shutdown..).any(|(_, tasks)| tasks.contains(&task))
    }

    /// Runs the decision again when the wait is due to end, and records it as a reason.
    pub(crate) fn wait_for(&mut self, wait: Wait<'a>) {
        if let WaitEnd::At(due) = wait.end(self.view, self.now) {
            self.plan.wake(due);
        }
        self.record(wait);
    }

    /// Keeps the wait that the user most needs to know of, and otherwise the first one.
    fn record(&mut self, wait: Wait<'a>) {
        let weight = |wait: &Wait<'_>| {
            let needs_user = wait.end(self.view, self.now) == WaitEnd::ByUser;
            (needs_user, wait.is_for_other_service(self.service.id))
        };
        if self.wait.as_ref().is_none_or(|known| weight(&wait) > weight(known))
            && wait.reason(self.view, self.now).is_some()
        {
            self.wait = Some(wait);
        }
    }

    /// The slot's restart history, as this plan leaves it.
    pub(crate) fn restart_history(&self, slot: SlotKey) -> Option<&RestartHistory> {
        match self.restart_histories.get(&slot) {
            Some(planned) => planned.as_ref(),
            None => self.view.restart_history(self.service.id, slot).map(|stored| &**stored),
        }
    }

    /// `true` if this plan creates a task in the slot.
    pub(crate) fn is_created(&self, slot: SlotKey) -> bool {
        self.create.contains_key(&slot)
    }

    /// `true` once `due` has come. Until then, the plan asks to be woken at that time.
    pub(crate) fn has_come(&mut self, due: Timestamp) -> bool {
        if due > self.now {
            self.plan.wake(due);
        }
        due <= self.now
    }

    /// The revision of the slot's next task.
    pub(crate) fn template(&self, slot: SlotKey) -> &'a Revision {
        self.paused.as_ref().and_then(|paused| paused.template(slot)).unwrap_or(self.revision)
    }

    /// The revisions that any slot's next task may have.
    fn templates(&self) -> impl Iterator<Item = &'a Revision> {
        std::iter::once(self.revision).chain(self.paused.as_ref().map(|paused| paused.good))
    }

    pub(crate) fn template_of(&self, task: &Task) -> &'a Revision {
        task.slot_key().map_or(self.revision, |slot| self.template(slot))
    }

    pub(crate) fn rules(&self, slot: SlotKey) -> SlotRules<'a> {
        let Self { view, service, now, .. } = *self;
        SlotRules { view, service, template: self.template(slot), now }
    }

    pub(crate) fn outcome<'t>(&self, slot: &SlotView<'t>) -> SlotOutcome<'t> {
        self.rules(slot.key).outcome(slot)
    }

    /// `true` if the current update or rollback created the task.
    pub(crate) fn belongs_to_update(&self, task: &Task) -> bool {
        let update = self.service.update.as_ref().filter(|update| update.state.is_in_progress());
        task.revision == self.revision.number
            && update.is_some_and(|update| task.meta.created >= update.started)
    }

    /// `true` if the service's tasks must never run twice.
    pub(crate) fn is_fenced(&self) -> bool {
        self.templates().any(|it| it.spec.container.isolation_stop().is_some())
    }

    /// `true` if a replacement can't get its address until the old task has stopped.
    pub(crate) fn has_fixed_addresses(&self) -> bool {
        self.templates().flat_map(|it| &it.spec.networks).any(|it| !it.addresses.is_empty())
    }

    /// `true` if the task is on a node that can still report, has not ended, and has not lost the
    /// lease of a volume.
    pub(crate) fn is_live(&self, task: &Task) -> bool {
        task.holds_resources()
            && self.view.node_of(task).is_some_and(|node| !node.is_lost())
            && !self.view.has_lost_volume_lease(task)
    }

    /// Gives a slot its first task, or its first since it was stopped. `slot` has its earlier ones.
    pub(crate) fn fill(&mut self, key: SlotKey, slot: Option<&SlotView<'_>>) -> bool {
        self.create_in(key, slot, Start::InTurn)
    }

    /// Gives a slot a further task, and leaves its current one running.
    pub(crate) fn create(&mut self, slot: &SlotView<'_>, start: Start) -> bool {
        self.create_in(slot.key, Some(slot), start)
    }

    fn create_in(&mut self, key: SlotKey, slot: Option<&SlotView<'_>>, start: Start) -> bool {
        if !self.spend() {
            return false;
        }

        let template = self.template(key);
        let may_overlap = start == Start::First;
        let wait = match start {
            Start::Later => Some(Wait::NextPlan),
            Start::InTurn | Start::First => {
                start_blocker(self, Candidate { key, slot, template, task: None, may_overlap })
            }
        };
        let desired = if wait.is_some() { TaskState::Ready } else { TaskState::Running };
        wait.into_iter().for_each(|wait| self.record(wait));

        let earlier = self.create.insert(key, desired);
        debug_assert!(earlier.is_none(), "a plan gives {key:?} two new tasks");
        true
    }

    /// Raises the desired state of a task.
    pub(crate) fn desire(&mut self, task: &Task, desired: TaskState) -> bool {
        if task.desired >= desired {
            return true;
        }
        let spent = self.spend();
        if spent {
            self.desire.entry(desired).or_default().insert(task.id);
        }
        spent
    }

    /// Replaces the current task of a slot: the old one stops, the new one waits for it.
    pub(crate) fn replace(&mut self, slot: &SlotView<'_>, old: &Task, start: Start) -> bool {
        if self.rules(slot.key).is_only_attempt(old) {
            return self.desire(old, TaskState::Shutdown);
        }
        if !self.can_replace() {
            return false;
        }

        // The new task's start depends on what this plan does to the old one.
        self.desire(old, TaskState::Shutdown);
        self.create(slot, start)
    }

    /// `false` if the plan is too full for both halves of a replacement. It is then continued.
    pub(crate) fn can_replace(&mut self) -> bool {
        self.plan.more |= self.budget < 2;
        self.budget >= 2
    }

    pub(crate) fn delete(&mut self, task: TaskId) {
        if self.spend() {
            self.delete.insert(task);
        }
    }

    pub(crate) fn set_restart_history(&mut self, slot: SlotKey, tally: Option<RestartHistory>) {
        self.restart_histories.insert(slot, tally);
    }

    pub(crate) fn set_update(&mut self, status: Option<UpdateStatus>) {
        if self.service.update != status {
            self.update = Some(status);
        }
    }

    pub(crate) fn set_rebalance(&mut self, balance: Option<Rebalance>) {
        self.balance = Some(balance);
    }

    pub(crate) fn set_job_run(&mut self, run: JobRun) {
        self.job_run = Some(run);
    }

    pub(crate) fn run_job(&mut self) {
        self.overriding_change = Some(Change::RunJob(self.service.id));
    }

    pub(crate) fn roll_back(&mut self, status: UpdateStatus) {
        let expect = self.service.meta.spec_version;
        self.overriding_change =
            Some(Change::RollBack { id: self.service.id, expect, status, forget: true });
    }

    pub(crate) fn set_reason(&mut self, reason: Option<ServiceReason>) {
        self.reason = Some(reason);
    }

    pub(crate) fn note(&mut self, code: &'static str, text: String) {
        self.plan.note(code, Some(self.service.id), text);
    }

    pub(crate) fn finish(mut self, ids: &mut IdGenerator) -> Plan {
        if let Some(change) = self.overriding_change {
            self.plan.change_sets.push(ChangeSet::one(ChangeAuthor::Orchestrator, change));
            return self.plan;
        }
        let mut changes = self.creations(ids);
        for (desired, tasks) in self.desire {
            changes.push(Change::SetDesiredState { desired, tasks: tasks.into_iter().collect() });
        }
        if !self.delete.is_empty() {
            changes.push(Change::RemoveTasks(self.delete.into_iter().collect()));
        }
        let service = self.service.id;
        for (slot, tally) in self.restart_histories {
            changes.push(Change::SetRestartHistory { service, slot, tally });
        }
        if let Some(status) = self.update {
            let expect = self.service.meta.spec_version;
            changes.push(Change::SetUpdateStatus { id: service, expect, status });
        }
        if let Some(balance) = self.balance {
            changes.push(Change::SetRebalance { id: service, balance });
        }
        if let Some(run) = self.job_run {
            changes.push(Change::SetJobRun { id: service, run });
        }
        if let Some(reason) = self.reason {
            let decider = ChangeAuthor::Orchestrator.name().to_owned();
            changes.push(Change::SetReason { service, decider, reason });
        }
        if !changes.is_empty() {
            self.plan.change_sets.push(ChangeSet { author: ChangeAuthor::Orchestrator, changes });
        }
        self.plan
    }

    /// Returns one change for each desired state and revision that new tasks have.
    fn creations(&self, ids: &mut IdGenerator) -> Vec<Change> {
        let mut batches: BTreeMap<(TaskState, u64), TaskBatch> = BTreeMap::new();
        for (key, desired) in &self.create {
            batches.entry((*desired, self.template(*key).number)).or_default().add(*key);
        }

        let service = self.service.id;
        let changes =
            batches.into_iter().map(|((desired, revision), TaskBatch { slots, nodes })| {
                let seed = ids.generate().as_u128();
                Change::CreateTasks { service, revision, seed, desired, slots, nodes }
            });
        changes.collect()
    }
}

#[derive(Default)]
struct TaskBatch {
    /// The first and last number of each range of slots.
    slots: Vec<(u32, u32)>,
    nodes: Vec<NodeId>,
}

impl TaskBatch {
    fn add(&mut self, key: SlotKey) {
        match key {
            SlotKey::Node(node) => self.nodes.push(node),
            SlotKey::Replica(number) => match self.slots.last_mut() {
                Some((_, last)) if *last + 1 == number => *last = number,
                _ => self.slots.push((number, number)),
            },
        }
    }
}

/// The slots that stay, for the later steps.
pub(crate) type KeptSlots<'a> = Vec<&'a SlotView<'a>>;
