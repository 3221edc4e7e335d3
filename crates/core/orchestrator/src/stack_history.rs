//! Starts the entries of a stack's history, and works out what each one changed and whether it
//! worked. Apart from a success that the leader has stored, both follow from the histories of the
//! stack's services.

use std::sync::Arc;

use base::Timestamp;
use rollout::Wait;
use state::Snapshot;
use types::delivery::{ProgressState, VersionOutcome};
use types::stack::{
    ALL_SOURCES_BYTES_MAX, DeployEntry, DeployResult, DeployState, DeployedService,
    SOURCE_BYTES_MAX, ServiceMark, StackDeploy, StackRecord,
};
use types::{
    FileRevisions, Service, ServiceId, ServiceMode, ServiceSpec, ServiceVersion, VersionCause,
    describe_version_changes,
};

use crate::{StackRollbackPlan, StackRollbackStep};

/// Every deploy writes the whole record to the Raft log, so it has to stay small.
const EARLIER_BYTES_MAX: usize = 2 * SOURCE_BYTES_MAX;
/// As many digits of a digest as Docker shows of an image's ID.
const DIGEST_CHARS: usize = 12;

/// Returns the record with its history up to date, and otherwise as it is stored.
#[must_use]
pub fn updated(view: &Snapshot, stored: &StackRecord, now: Timestamp) -> StackRecord {
    let mut record = stored.clone();
    let number = record.next_number();
    let Some(current) = record.current.as_mut() else {
        return record;
    };

    let mut entry = match &current.entry {
        Some(entry) => DeployEntry::clone(entry),
        None => DeployEntry { number, ..entry_of_older_release(view, &stored.name, current) },
    };
    // The leader stores a success in the deploy's own record, which the next deploy replaces.
    let run = view.deploy_run(&stored.name).filter(|_| entry.release.is_some());
    entry.has_succeeded |= run.is_some_and(|run| run.outcome.state == DeployState::Succeeded);
    entry.has_failed |= has_failed(view, current, &entry, now);
    current.entry = Some(Arc::new(entry));
    record
}

/// The entry for a deploy or rollback that begins now, if the cluster keeps histories.
#[must_use]
pub fn next_entry(
    view: &Snapshot,
    record: &StackRecord,
    caller: &str,
    now: Timestamp,
) -> DeployEntry {
    let unchanged = |service: &Arc<Service>| {
        let mark = Some(view.mark_of(service));
        (service.id, DeployedService { name: service.spec.name.clone(), before: mark, after: mark })
    };
    DeployEntry {
        number: record.next_number(),
        created: now,
        caller: caller.to_owned(),
        services: view.members_of_stack(&record.name).map(unchanged).collect(),
        ..DeployEntry::default()
    }
}

/// Drops the oldest entries that exceed the limits of this stack, or of all stacks together.
pub fn trim(view: &Snapshot, record: &mut StackRecord) {
    let others = view.stacks().filter(|other| other.name != record.name);
    let used: usize = others.map(StackRecord::earlier_size).sum();
    record.trim_history(ALL_SOURCES_BYTES_MAX.saturating_sub(used).min(EARLIER_BYTES_MAX));
}

#[must_use]
pub fn result(
    view: &Snapshot,
    deploy: &StackDeploy,
    entry: &DeployEntry,
    now: Timestamp,
) -> DeployResult {
    if has_failed(view, deploy, entry, now) {
        return DeployResult::Failed;
    }
    if entry.has_succeeded {
        return DeployResult::Succeeded;
    }

    let is_underway = |(service, version): (&Service, u64)| {
        let state = || rollout::progress(view, service, &[], Wait::default(), now).state;
        // Once a version has passed its update, a wait has another cause.
        let is_on_trial = service.baseline().is_some()
            || service.hold().is_some()
            || rollout::is_rolling_out(view, service);
        view.mark_of(service).version == version
            && (is_on_trial || !deploy.is_finished)
            && !matches!(state(), ProgressState::Done | ProgressState::Failed)
    };
    let is_superseded = |(service, version): (&Service, u64)| {
        let last = last_edit_of(view, service, version);
        view.version_outcome(service, last) == VersionOutcome::Superseded
    };
    if judged_versions(view, deploy, entry).any(is_underway) {
        DeployResult::Running
    } else if !deploy.is_finished || judged_versions(view, deploy, entry).any(is_superseded) {
        DeployResult::Unknown
    } else {
        DeployResult::Succeeded
    }
}

/// An edit that replaces no tasks, such as a new label, continues the version's update.
fn last_edit_of(view: &Snapshot, service: &Service, number: u64) -> u64 {
    let history = view.history(service);
    let Some(first) = history.version(number) else { return number };
    let edits = history.versions.iter().filter(|it| it.number > number).take_while(|it| {
        it.cause == VersionCause::Update && rollout::has_tasks_of(&first.spec, &first.files, it)
    });
    edits.last().map_or(number, |version| version.number)
}

/// One line for each service that the deploy has changed.
#[must_use]
pub fn changes(view: &Snapshot, entry: &DeployEntry) -> Vec<String> {
    let line = |(id, service): (&ServiceId, &DeployedService)| {
        let changes = match (service.before, service.after) {
            (None, None) => Vec::new(),
            (None, Some(_)) => vec!["created".to_owned()],
            (Some(_), None) => vec!["removed".to_owned()],
            (Some(before), Some(after)) => describe_step(view, *id, before, after),
        };
        (!changes.is_empty()).then(|| format!("{}: {}", service.name, changes.join(", ")))
    };

    let mut lines = Vec::from_iter(entry.services.iter().filter_map(line));
    lines.sort();
    lines
}

/// Describes how a service gets from one version or scale to another, without the values of its
/// variables.
#[must_use]
pub fn describe_step(
    view: &Snapshot,
    id: ServiceId,
    before: ServiceMark,
    after: ServiceMark,
) -> Vec<String> {
    let mut changes = Vec::new();
    if before.version != after.version {
        let [old, new] = [before, after].map(|mark| view.version_of(id, mark.version));
        if let Some((old, new)) = old.zip(new) {
            changes = describe_versions((&old.spec, &old.files), (&new.spec, &new.files));
        }
        if changes.is_empty() {
            changes.push("updated".to_owned());
        }
    }
    if before.replicas != after.replicas {
        changes.push(format!("replicas {} -> {}", before.replicas, after.replicas));
    }
    changes
}

/// The newest earlier deploy that left the versions which `plan` returns to. Its files describe the
/// stack after that rollback.
#[must_use]
pub fn deploy_restored_by<'a>(
    view: &Snapshot,
    record: &'a StackRecord,
    plan: &StackRollbackPlan<'_>,
    now: Timestamp,
) -> Option<&'a StackDeploy> {
    let agrees = |entry: &DeployEntry, service: &Service, step: &StackRollbackStep| {
        let left = entry.services.get(&service.id).and_then(|it| it.after);
        let (StackRollbackStep::Restore { version } | StackRollbackStep::AlreadyAt { version }) =
            step
        else {
            return left.is_none();
        };
        let history = view.history(service);
        let versions =
            left.and_then(|it| history.version(it.version)).zip(history.version(*version));
        versions.is_some_and(|(left, target)| left.matches(&target.spec, &target.files))
    };

    let earlier = record.history().into_iter().rev().skip(1);
    let matching = earlier.filter(|(deploy, entry)| {
        plan.iter().all(|(service, step)| agrees(entry, service, step))
            && !has_failed(view, deploy, entry, now)
    });
    // A command that gave up waiting may still have left versions that worked.
    matching.map(|(deploy, _)| deploy).min_by_key(|deploy| !deploy.is_finished)
}

fn has_failed(view: &Snapshot, deploy: &StackDeploy, entry: &DeployEntry, now: Timestamp) -> bool {
    let has_failed =
        |(service, version): (&Service, u64)| match view.mark_of(service).version == version {
            true => rollout::has_failed(view, service, now),
            false => view.is_recorded_as_failed(service, version),
        };

    // The services of a finished deploy may have recovered since, which only they can show.
    let is_gone = |(id, _): (ServiceId, ServiceMark)| view.service(id).is_none();
    let has_stayed_failed =
        entry.has_failed && (!deploy.is_finished || entry.outcome().any(is_gone));
    match entry.has_succeeded {
        true => untried_versions(view, entry).any(has_failed),
        false => has_stayed_failed || judged_versions(view, deploy, entry).any(has_failed),
    }
}

/// The versions that the deploy has given to services without tasks. Its success says nothing about
/// them, so it has failed if they do. For example, a stopped service may crash once it is started.
fn untried_versions<'a>(
    view: &'a Snapshot,
    entry: &'a DeployEntry,
) -> impl Iterator<Item = (&'a Service, u64)> {
    entry.services.iter().filter_map(|(id, deployed)| {
        let version = view.version_of(*id, deployed.new_version()?)?;
        let spec = &version.spec;
        let is_idle = spec.is_stopped() || spec.mode == ServiceMode::Replicated(0);
        is_idle.then_some((&**view.service(*id)?, version.number))
    })
}

/// The versions that decide a deploy's result. Until it has succeeded, that includes those which it
/// found, because it waits for them too. So does a rollback.
fn judged_versions<'a>(
    view: &'a Snapshot,
    deploy: &'a StackDeploy,
    entry: &'a DeployEntry,
) -> impl Iterator<Item = (&'a Service, u64)> {
    entry.services.iter().filter_map(|(id, deployed)| {
        let version = match deploy.is_finished && entry.restored.is_none() {
            true => deployed.new_version()?,
            false => deployed.after?.version,
        };
        Some((&**view.service(*id)?, version))
    })
}

/// Describes the changes between two versions, without the values of variables.
#[must_use]
pub fn describe_versions(
    old: (&ServiceSpec, &FileRevisions),
    new: (&ServiceSpec, &FileRevisions),
) -> Vec<String> {
    let mut changes = describe_version_changes(old, new);
    let [from, to] = [old, new].map(|(spec, _)| spec.task.container.image.as_str());
    if from != to {
        // The image comes first. Its digest only matters if the tag is the same.
        let has_same_tag = from.split('@').next() == to.split('@').next();
        let [from, to] = [from, to].map(|image| match image.split_once("@sha256:") {
            Some((name, digest)) if has_same_tag => format!("{name}@{digest:.DIGEST_CHARS$}"),
            Some((name, _)) => name.to_owned(),
            None => image.to_owned(),
        });
        changes[0] = format!("image {from} -> {to}");
    }
    changes
}

/// An older release didn't record what a deploy left, but each version names its deploy.
fn entry_of_older_release(view: &Snapshot, stack: &str, deploy: &StackDeploy) -> DeployEntry {
    let mut entry = DeployEntry { caller: deploy.caller.clone(), ..DeployEntry::default() };
    for service in view.members_of_stack(stack) {
        let history = view.history(service);
        let is_deployed = |it: &&Arc<ServiceVersion>| {
            !it.deploy.is_empty() && it.cause != VersionCause::AutomaticRollback
        };
        let Some(left) = history.versions.iter().rfind(is_deployed).or(history.current()) else {
            continue;
        };

        let mark = |version: u64| ServiceMark { version, ..view.mark_of(service) };
        let after = Some(mark(left.number));
        let mut before = after;
        if left.deploy == deploy.id {
            before = history.before(left.number).map(|version| mark(version.number));
            entry.created = entry.created.max(left.created);
        }
        let name = service.spec.name.clone();
        entry.services.insert(service.id, DeployedService { name, before, after });
    }
    entry
}
