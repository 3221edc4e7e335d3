//! Plans the rollback of a deploy that has failed, with the steps that are safe without the user.
//!
//! The leader undoes only what that deploy has done, and any failed ones just before it. So a
//! secret that was rotated since the last release stays rotated. It runs no job again, and gives no
//! data back to an older program. For example, if `web` fails after `db` has started a new image on
//! its volume, then `web` and `worker` return, and `db` stays.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::Timestamp;
use state::Snapshot;
use types::stack::{DeployEntry, DeployedService, Release, ServiceMark, StackDeploy, StackRecord};
use types::writable_data::DataName;
use types::{
    FileRevisions, Service, ServiceId, ServiceSpec, ServiceVersion, Task, TaskState, VersionCause,
    labels,
};

use super::{
    ReleaseStep, RestoredService, kept_version, last_good_deploy, migration_note, plan_release,
};

#[derive(Debug, Default)]
pub struct AutomaticRollback {
    /// The deploy that the stack returns to, unless its history has none.
    pub deploy: Option<StackDeploy>,
    pub steps: Vec<ReleaseStep>,
    /// Why the stack won't be on one release, with one sentence for each service.
    pub obstacles: Vec<String>,
    /// The migrations that stay.
    pub notes: Vec<String>,
}

/// Plans the rollback of the record's latest deploy, in which the service `failed` has failed.
/// Returns `None` if there is nothing to return to.
#[must_use]
pub fn plan_automatic_rollback(
    view: &Snapshot,
    record: &StackRecord,
    failed: ServiceId,
    now: Timestamp,
) -> Option<AutomaticRollback> {
    let latest = record.deploys().next()?.entry.as_deref()?;
    let found = last_good_deploy(view, record, latest.number, now);
    let good = found.map(|(_, entry)| entry);
    let history = record.history().into_iter().map(|(_, entry)| entry);
    let undone =
        Vec::from_iter(history.filter(|it| good.is_none_or(|good| it.number > good.number)));
    // A stack that Docker's CLI has deployed so far has services, but no entry.
    if good.is_none() && undone.first()?.services.values().all(|it| it.before.is_none()) {
        return None;
    }
    let (entry, left_on_failed) = &state_before(view, &undone, good);
    entry.services.first_key_value()?;

    let deploy = found.map(|(deploy, _)| deploy.clone());
    let mut plan = AutomaticRollback { deploy, ..AutomaticRollback::default() };
    let mut changed = BTreeSet::from_iter(entry.services.values().map(|it| it.name.as_str()));
    changed.retain(|name| {
        let obstacle = obstacle_for(view, entry, name);
        let is_free = obstacle.is_none();
        plan.obstacles.extend(obstacle);
        is_free
    });

    plan.obstacles.extend(changed.iter().filter(|name| left_on_failed.contains(**name)).map(
        |name| {
            format!(
                "service {name} keeps part of an earlier deploy that failed, because a command has \
                 updated it since"
            )
        },
    ));

    let steps = plan_release(view, &record.name, entry, |name| changed.contains(name)).ok()?;
    let mut upgraded_data = BTreeSet::new();
    for mut step in steps {
        let mut note = None;
        match &mut step {
            ReleaseStep::Create(target) => keep_rotations(view, &record.name, &mut target.files),
            ReleaseStep::Restore { service, target } => {
                note = keep_edits(view, latest, service, target);
            }
            ReleaseStep::Keep { .. } | ReleaseStep::Remove(_) => {}
        }
        let count = plan.steps.len();
        plan.add(view, step, failed, &mut upgraded_data);
        plan.notes.extend(note.filter(|_| plan.steps.len() > count));
    }
    Some(plan)
}

impl AutomaticRollback {
    /// `upgraded_data` belongs to the services that have had to stay so far.
    fn add(
        &mut self,
        view: &Snapshot,
        step: ReleaseStep,
        failed: ServiceId,
        upgraded_data: &mut BTreeSet<DataName>,
    ) {
        let name = step.name();
        let target = step.target().map(|target| &*target.spec);
        let service = view.service_by_name(name);
        let data_of = |spec: &ServiceSpec| spec.all_writable_data().into_iter().map(|it| it.name);

        if let ReleaseStep::Keep { service, version } = &step {
            self.notes.extend(migration_note(view, service, *version));
        } else if service.map(|it| &*it.spec).into_iter().chain(target).any(runs_once) {
            let has_run =
                service.is_some_and(|job| view.tasks_of_service(job.id).any(|it| has_started(it)));
            self.notes.extend(has_run.then(|| format!("job {name} has run, and wasn't undone")));
        } else if let Some(service) = service.filter(|it| has_returned(view, it, &step)) {
            self.notes
                .extend(step.target().and_then(|it| migration_note(view, service, it.version)));
        } else if let Some(service) =
            service.filter(|it| it.id != failed && has_upgraded_data(view, it, target))
        {
            upgraded_data.extend(data_of(&service.spec));
            self.obstacles.push(format!(
                "service {name} wasn't rolled back, because its new version has started on its data"
            ));
        } else if target.is_some_and(|spec| spec.labels.contains_key(labels::IMPORT)) {
            let text = format!("service {name} wasn't rolled back into its import from Swarm");
            self.obstacles.push(text);
        } else if matches!(step, ReleaseStep::Create(_))
            && target.is_some_and(|spec| data_of(spec).any(|it| upgraded_data.contains(&it)))
        {
            let text = format!("service {name} wasn't restored, because another one has its data");
            self.obstacles.push(text);
        } else {
            self.steps.push(step);
        }
    }
}

/// Returns an entry with the services that the `undone` deploys have changed, as they were before.
/// If a command has updated a service between two of those deploys, it returns to that update,
/// and its name is in the second value.
fn state_before(
    view: &Snapshot,
    undone: &[&DeployEntry],
    good: Option<&DeployEntry>,
) -> (DeployEntry, BTreeSet<String>) {
    let stored = |id, mark: Option<ServiceMark>| view.version_of(id, mark?.version);
    let mut left_on_failed = BTreeSet::new();
    let version = |mark: Option<ServiceMark>| mark.map(|it| it.version);
    let mut release = Release::default();
    let mut found = BTreeMap::<&str, (ServiceId, Option<ServiceMark>)>::new();
    for entry in undone.iter().rev() {
        let mut changed =
            Vec::from_iter(entry.services.iter().filter(|(_, it)| it.before != it.after));
        // One entry may remove a service, and then create another with its name.
        changed.sort_by_key(|(_, it)| it.before.is_some());
        for (id, DeployedService { name, before, after }) in changed {
            let is_continued = |(later, mark): &(ServiceId, Option<ServiceMark>)| {
                version(*mark) == version(*after) && (later == id || mark.is_none())
            };
            if found.get(name.as_str()).is_none_or(is_continued) {
                found.insert(name, (*id, *before));
                let is_scaled =
                    before.zip(*after).is_some_and(|(old, new)| old.replicas != new.replicas);
                release.scaled.extend(is_scaled.then(|| name.clone()));
            } else if let Some(kept) =
                found.get(name.as_str()).and_then(|(id, mark)| stored(*id, *mark))
                && stored(*id, *before)
                    .is_none_or(|it| !rollout::has_tasks_of(&kept.spec, &kept.files, &it))
            {
                left_on_failed.insert(name.clone());
            }
        }
    }

    let releases = undone.iter().copied().chain(good).filter_map(|entry| entry.release.as_ref());
    release.files.extend(releases.flat_map(|it| &it.files));
    let services = found.into_iter().map(|(name, (id, mark))| {
        let after = mark.map(|mark| without_failure(view, id, mark));
        (id, DeployedService { name: name.to_owned(), before: None, after })
    });
    let number = good.map_or(0, |entry| entry.number);
    let services = services.collect();
    (
        DeployEntry { number, services, release: Some(release), ..DeployEntry::default() },
        left_on_failed,
    )
}

/// A command may have left the service on a failed version before the deploy. It then returns to
/// its last good one, as it would in a rollback of its own.
fn without_failure(view: &Snapshot, id: ServiceId, mark: ServiceMark) -> ServiceMark {
    let service = view.service(id).filter(|it| view.is_recorded_as_failed(it, mark.version));
    let good = service.and_then(|service| view.last_good_version(service, mark.version));
    ServiceMark { version: good.map_or(mark.version, |version| version.number), ..mark }
}

/// Keeps the labels that commands have changed since the `latest` deploy, as a service's own
/// rollback does. Returns a note if an edit is lost.
fn keep_edits(
    view: &Snapshot,
    latest: &DeployEntry,
    service: &Service,
    target: &mut RestoredService,
) -> Option<String> {
    let history = view.history(service);
    let deployed = history.version(latest.services.get(&service.id)?.after?.version)?;
    let mut later = history.versions.iter().filter(|it| it.number > deployed.number).peekable();
    if later.peek().is_none() || later.any(|it| it.cause != VersionCause::Update) {
        return None;
    }

    let edited = rollout::with_edits_since(view, service, &deployed.spec, &target.spec);
    let is_added =
        |port| !deployed.spec.ports().contains(port) && !target.spec.ports().contains(port);
    let lost = match &edited {
        None => Some("labels"),
        Some(_) => service.spec.ports().iter().any(is_added).then_some("ports"),
    };
    if let Some(edited) = edited {
        target.spec = Arc::new(edited);
    }
    let name = &service.spec.name;
    lost.map(|what| format!("service {name} has lost {what} that a command set during the deploy"))
}

/// A removed service has missed the contents that commands have given its files since.
fn keep_rotations(view: &Snapshot, stack: &str, files: &mut FileRevisions) {
    for service in view.members_of_stack(stack) {
        let history = view.history(service);
        let is_by_command =
            |it: &&Arc<ServiceVersion>| it.deploy.is_empty() && it.cause == VersionCause::Update;
        for version in history.versions.iter().filter(is_by_command) {
            let Some(before) = history.before(version.number) else { continue };
            for (id, revision) in files.iter_mut() {
                let rotated = version.files.get(id).filter(|it| before.files.get(id) != Some(it));
                *revision = rotated.copied().unwrap_or_default().max(*revision);
            }
        }
    }
}

/// Says why the service with this name has to stay as it is, whatever its step would be.
fn obstacle_for(view: &Snapshot, entry: &DeployEntry, name: &str) -> Option<String> {
    if view.service_by_name(name).is_some_and(|service| is_updated_by_hand(view, service)) {
        return Some(format!(
            "service {name} wasn't rolled back, because a command has updated it"
        ));
    }
    let (id, mark) = entry.outcome().find(|(id, _)| entry.services[id].name == name)?;
    kept_version(view, entry, id, mark).err().map(|fault| fault.message)
}

/// `true` if a command has given the service other tasks than its last deploy. A new label doesn't
/// count.
fn is_updated_by_hand(view: &Snapshot, service: &Service) -> bool {
    let history = view.history(service);
    let mut versions = history.versions.iter();
    let last =
        versions.rfind(|it| !it.deploy.is_empty() || it.cause == VersionCause::AutomaticRollback);
    last.is_none_or(|it| !rollout::has_tasks_of(&service.spec, &history.files(), it))
}

fn runs_once(spec: &ServiceSpec) -> bool {
    spec.mode.is_job() && !spec.is_scheduled()
}

fn has_started(task: &Task) -> bool {
    task.status.ran_since > Timestamp::ZERO || task.status.state == TaskState::Complete
}

/// `true` if the service's own rollback has already restored the tasks of the release. That
/// rollback knows better which labels to keep, and its status explains the failure.
fn has_returned(view: &Snapshot, service: &Service, step: &ReleaseStep) -> bool {
    let history = view.history(service);
    let is_automatic =
        history.current().is_some_and(|it| it.cause == VersionCause::AutomaticRollback);
    step.target().is_some_and(|target| {
        is_automatic
            && target.files == history.files()
            && target.spec.task.satisfies(&service.spec.task)
    })
}

/// `true` if the service may have converted its slots' data, with an image that
/// `target` doesn't have.
fn has_upgraded_data(view: &Snapshot, service: &Service, target: Option<&ServiceSpec>) -> bool {
    let image = &service.spec.task.container.image;
    let may_have_run = |task: &Task| {
        let revision = view.revision(task.service, task.revision);
        let is_released = task.node.is_some() && task.desired == TaskState::Running;
        revision.is_some_and(|it| it.spec.container.image == *image)
            && !view.is_pre_deploy(task)
            && (is_released || has_started(task))
    };
    target.is_none_or(|target| target.task.container.image != *image)
        && view.slot_records_of(&service.spec.name).any(|record| !record.bindings.is_empty())
        && view.tasks_of_service(service.id).any(|task| may_have_run(task))
}
