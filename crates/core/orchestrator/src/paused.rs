//! Keeps a paused update from spreading. The slots that it hasn't reached get their new tasks from
//! the last good version, whether they restart, move or are added.

use std::collections::BTreeSet;

use base::Timestamp;
use rollout::SlotView;
use state::{RollbackTarget, Snapshot};
use types::{Revision, Service, SlotKey, Task, TaskSpec, TaskState, UpdateState};

use crate::decision::ServiceDecision;
use crate::job::Slots;

pub(crate) struct PausedUpdate<'a> {
    /// The template of the last good version.
    pub good: &'a Revision,
    /// The slots whose task belongs to the update. They never go back by themselves, because the
    /// new version may have converted their data.
    reached: BTreeSet<SlotKey>,
}

impl<'a> PausedUpdate<'a> {
    /// Returns `None` unless an update or a rollback is paused, and the last good version can still
    /// be started.
    pub(crate) fn of(view: &'a Snapshot, service: &Service, slots: &Slots<'_>) -> Option<Self> {
        let (version, last) = match service.update.as_ref()?.state {
            UpdateState::Paused => service.baseline().map(|it| (it.version, Some(it.revision)))?,
            // A rollback has no baseline, but the version that it was leaving may be good.
            UpdateState::RollbackPaused => {
                let current = view.history(service).current()?.number;
                (view.last_good_version(service, current)?.number, None)
            }
            _ => return None,
        };
        let good = revision_of(view, service, version, last)?;
        // Tasks of later revisions belong to the update.
        let last = last.unwrap_or(good.number);

        // This fails if one of its networks, secrets or configs has been removed.
        let (spec, _) = view.resolve_rollback(service, RollbackTarget::Version(version)).ok()?;
        if state::dropped_volume(&spec, &service.spec).is_some() {
            return None;
        }

        let is_reached = |slot: &&SlotView<'_>| {
            let ran = slot.tasks.iter().copied().filter(|it| it.status.ran_since > Timestamp::ZERO);
            let last_to_run = ran.max_by_key(|it| (it.holds_resources(), it.status.at));
            slot.current().or(last_to_run).is_some_and(|task| task.revision > last)
        };
        let reached = slots.values().filter(is_reached).map(|slot| slot.key).collect();
        Some(Self { good, reached })
    }

    /// Returns the last good template, if the update hasn't reached the slot.
    pub(crate) fn template(&self, slot: SlotKey) -> Option<&'a Revision> {
        (!self.reached.contains(&slot)).then_some(self.good)
    }
}

/// Finds the newest revision of an earlier version, up to `last`. A revision only lasts as long as
/// it has tasks, or is the baseline's or the last good one.
fn revision_of<'a>(
    view: &'a Snapshot,
    service: &Service,
    version: u64,
    last: Option<u64>,
) -> Option<&'a Revision> {
    let mut wanted = view.history(service).version(version)?.spec.task.clone();
    let of_tasks = view.tasks_of_service(service.id).map(|task| task.revision);
    let numbers: BTreeSet<u64> =
        of_tasks.chain(last).chain(service.delivery.good_revision).collect();
    let earlier = numbers.range(..=last.unwrap_or(service.revision - 1));

    // A revision refers to an old content by another ID.
    let files_of = |spec: &TaskSpec| {
        let own_id = |id| view.content(id).map_or(id, |object| object.id);
        BTreeSet::from_iter(spec.container.files().map(|file| own_id(file.id)))
    };
    let files = files_of(&wanted);

    let mut revisions = earlier.filter_map(|number| view.revision(service.id, *number));
    let found = revisions.rfind(|revision| {
        // Restarts don't create a version, and a revision may refer to older contents.
        let TaskSpec { force_update, container, .. } = &*revision.spec;
        wanted.force_update = *force_update;
        wanted.container.secrets.clone_from(&container.secrets);
        wanted.container.configs.clone_from(&container.configs);
        revision.spec.satisfies(&wanted) && files_of(&revision.spec) == files
    });
    found.map(|revision| &**revision)
}

/// `true` if the update's task has not taken over from the old one. Nobody judges it during the
/// pause, so it must not get another try. Once it is withdrawn, the old task is current again.
pub(crate) fn must_withdraw(
    decision: &ServiceDecision<'_>,
    slot: &SlotView<'_>,
    current: &Task,
) -> bool {
    let Some(paused) = &decision.paused else { return false };
    // The old task may be of an update that the paused one has superseded. If it has to leave its
    // node, its replacement would be of the paused update again.
    let may_stay = |task: &Task| {
        let node = decision.view.node_of(task).filter(|node| node.is_available());
        let revision = decision.view.revision(task.service, task.revision);
        node.zip(revision).is_some_and(|(node, revision)| revision.allows(node))
    };
    let is_old = |task: &Task| {
        let has_run = task.status.state >= TaskState::Running;
        // A task of the good version may still be waiting for its data.
        task.revision <= paused.good.number && (has_run || may_stay(task))
            || has_run && task.revision < current.revision && may_stay(task)
    };
    current.revision > paused.good.number
        && !slot.is_running()
        && slot.surplus().any(|task| is_old(task))
}
