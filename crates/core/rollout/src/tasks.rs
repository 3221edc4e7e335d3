//! Questions about a service's tasks that the orchestrator, the problems and the verdict share.

use std::sync::Arc;

use base::{Millis, Timestamp};
use state::{Snapshot, TaskPhase};
use types::{
    Crashes, FileReference, RestartHistory, Revision, Service, ServiceSpec, Task, TaskState, limits,
};

/// This many short runs in a row are a crash loop, until a task has run for [`STABLE_RUN`].
const CRASH_LOOP_FAILURES: usize = 3;
/// A run this long ends a series of failures.
pub const STABLE_RUN: Millis = Millis::from_secs(60);

/// Crashes that are further apart have nothing to do with each other.
const CRASH_WINDOW: Millis = Millis::from_secs(3_600);
/// A task that has no node after this long has no suitable one.
const PLACEMENT_TIME: Millis = Millis::from_secs(2);
const RECOVERY_MAX: Millis = Millis::from_secs(600);

/// Returns the current version's crashes if they keep coming, in whichever slots. That takes two
/// for each replica within an hour, and lasts until the tasks have run twice as long as the last
/// one that crashed.
///
/// For example, three replicas that each exit after 35 s are reported at the sixth crash, and until
/// 70 s have passed without another.
#[must_use]
pub fn repeated_crashes<'a>(
    view: &'a Snapshot,
    service: &Service,
    now: Timestamp,
) -> Option<&'a Crashes> {
    let crashes = view.crashes(service)?;
    let recovery = crashes.last_run.saturating_mul(2).clamp(STABLE_RUN, RECOVERY_MAX);
    let recent = crashes.recent.iter().filter(|at| now.since(**at) < CRASH_WINDOW).count();
    let replicas = usize::try_from(state::task_counts(view, service).1).unwrap_or(usize::MAX);
    let needed = replicas.saturating_mul(2).clamp(CRASH_LOOP_FAILURES, Crashes::RECENT_MAX);
    (replicas > 0 && recent >= needed && now.since(*crashes.recent.last()?) < recovery)
        .then_some(crashes)
}

/// `true` if the task is a periodic run that has ended, or follows one and isn't stuck. Its slot
/// counts as ready.
#[must_use]
pub fn is_periodic(view: &Snapshot, service: &Service, task: &Task, now: Timestamp) -> bool {
    let history = || view.restart_history(task.service, task.slot_key()?);
    let is_on_time = |history: &RestartHistory| match view.phase(task) {
        TaskPhase::Ready => true,
        TaskPhase::Starting => now < history.resume_at + STABLE_RUN,
        TaskPhase::Unplaced => now < task.meta.created + PLACEMENT_TIME,
        _ => false,
    };
    service.spec.is_periodic_run(&task.status)
        || history()
            .is_some_and(|it| it.is_periodic && it.revision == task.revision && is_on_time(it))
}

pub(crate) fn monitor_period(spec: &ServiceSpec) -> Millis {
    spec.update.clone().unwrap_or_default().monitor.as_millis()
}

/// Returns the current task of each slot whose tasks keep exiting. Only exits after `since` count.
pub fn crash_loops<'a>(
    view: &'a Snapshot,
    service: &'a Service,
    since: Timestamp,
    now: Timestamp,
) -> impl Iterator<Item = &'a Task> {
    // Without a restart, no task can be in a loop.
    let has_restarted = view.restart_histories_of(service.id).next().is_some();

    let tasks = view.tasks_of_service(service.id).take_while(move |_| has_restarted);
    tasks.map(|task| &**task).filter(move |task| {
        task.desired <= TaskState::Running
            && is_crash_looping(view, task, since, now)
            && view.is_replica(service, task)
    })
}

/// `true` if the tasks keep exiting in the slot whose current task this is.
#[must_use]
pub fn is_crash_looping(view: &Snapshot, task: &Task, since: Timestamp, now: Timestamp) -> bool {
    let history = task.slot_key().and_then(|key| view.restart_history(task.service, key));
    let Some(history) = history.filter(|it| it.revision == task.revision) else { return false };

    let restarts = history.times.iter().filter(|at| **at >= since).count();
    // The last failure only enters the history once its delay has passed.
    let has_failed = task.status.is_failing();
    let failures = restarts.min(history.attempts as usize) + usize::from(has_failed);
    let is_stable = match task.status.state {
        _ if has_failed => false,
        TaskState::Running => now.since(task.status.at) >= STABLE_RUN,
        state => state == TaskState::Complete,
    };
    failures >= CRASH_LOOP_FAILURES && !is_stable
}

/// When a task that was told to stop is overdue. Its node has killed it long before, so only a
/// process that is stuck in the kernel can still be there.
#[must_use]
pub fn exit_deadline(view: &Snapshot, task: &Task) -> Timestamp {
    // A node whose release is refused keeps running the task until it has been upgraded.
    if view.node_of(task).is_some_and(|node| node.is_too_old()) {
        return Timestamp(u64::MAX);
    }

    let revision = view.revision(task.service, task.revision);
    let grace = revision.map_or(Millis::ZERO, |it| it.spec.container.stop_grace());
    // A node that was down only gets the order when it returns.
    let returned = view.node_of(task).map_or(Timestamp::ZERO, |node| node.status.since);
    task.meta.updated.max(returned) + grace + limits::EXIT_WAIT_MAX
}

/// Returns the newest task in the slot of `task` that has exited by itself or never started.
#[must_use]
pub fn last_exit<'a>(view: &'a Snapshot, task: &Task) -> Option<&'a Task> {
    let of_slot = view.tasks_of_service(task.service).filter(|it| it.slot_key() == task.slot_key());
    let ended = of_slot.filter(|it| it.status.ends_by_itself());
    ended.max_by_key(|it| it.meta.spec_version).map(|it| &**it)
}

/// `true` if the task is up to date for this state of its service.
pub(crate) fn runs_version(view: &Snapshot, task: &Task, service: &Service) -> bool {
    view.revision(service.id, service.revision).is_some_and(|it| is_up_to_date(view, task, it))
}

/// `true` if the task is what `new` asks for, even if it was created from an earlier revision.
#[must_use]
pub fn is_up_to_date(view: &Snapshot, task: &Task, new: &Revision) -> bool {
    if task.revision == new.number {
        return true;
    }
    let node = view.node_of(task).map(|node| &**node);
    let Some(old) = view.revision(task.service, task.revision) else { return false };
    if exceeds_lowered_limit(view, task, old, new) {
        return false;
    }
    let mut files = old.spec.container.sorted_files().zip(new.spec.container.sorted_files());
    if !files.all(|(had, wanted)| has_content(view, task, had, wanted)) {
        return false;
    }
    match with_file_ids_of(old, new) {
        Some(old) => old.satisfies(new, node),
        None => old.satisfies(new, node),
    }
}

/// `true` if `new` allows fewer replicas per node than `old`, and older tasks on the task's node
/// already take all of them.
fn exceeds_lowered_limit(view: &Snapshot, task: &Task, old: &Revision, new: &Revision) -> bool {
    let limit = new.spec.placement.max_replicas;
    let before = old.spec.placement.max_replicas;
    let is_lowered = limit > 0 && (before == 0 || before > limit);
    let Some(node) = task.node.filter(|_| is_lowered) else { return false };

    let order = |task: &Task| (task.meta.spec_version, task.id);
    let older = view.tasks_on_node(node).filter(|other| {
        other.service == task.service
            && other.slot != task.slot
            && other.is_active()
            && order(other) < order(task)
    });
    older.count() as u64 >= limit
}

/// `true` if the file that the task was given has the wanted content. New content creates a
/// revision with the same template.
fn has_content(view: &Snapshot, task: &Task, had: &FileReference, wanted: &FileReference) -> bool {
    let Some(content) = view.content(wanted.id).filter(|_| !wanted.in_place) else {
        return had.id == wanted.id;
    };
    view.content_at(had.id, task.revision).is_some_and(|given| {
        // A task that started after the content was replaced may have received the new one.
        let was_replaced =
            view.content(had.id).is_none_or(|now| now.revision() != given.revision());
        let started = task.status.ran_since;
        let is_certain =
            !was_replaced || started > Timestamp::ZERO && started <= given.meta.updated;
        is_certain && given.id == content.id && given.has_same_content(content)
    })
}

/// Returns `old` with the IDs by which `new` refers to its files, or `None` if they are the same.
/// An old content has an ID of its own.
fn with_file_ids_of(old: &Revision, new: &Revision) -> Option<Revision> {
    let wanted = || new.spec.container.sorted_files().map(|file| file.id);
    if old.spec.container.sorted_files().map(|file| file.id).eq(wanted()) {
        return None;
    }
    let mut old = old.clone();
    let container = &mut Arc::make_mut(&mut old.spec).container;
    container.sort_files();
    for (file, id) in container.secrets.iter_mut().chain(&mut container.configs).zip(wanted()) {
        file.id = id;
    }
    Some(old)
}
