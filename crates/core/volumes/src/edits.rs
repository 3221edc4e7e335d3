//! Works out what a deploy or an update does to the services' data, before it changes anything.
//!
//! The real records are decided on a copy of the state that has the edit. Each service's data is
//! then compared with what it has now. An edit that loses data or adds a writer is refused.

mod changes;
mod data;
mod earlier_data;
mod left_data;
mod second_writers;
mod spare_volumes;

use std::collections::BTreeSet;

use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use types::{FailoverRisk, Fault, Service};

use self::data::{MountedVolume, ServiceData};
use self::second_writers::OtherWriters;
use crate::group::VolumeGroup;
use crate::{VolumeInput, failover_risks, is_stored, records};

/// A deploy, or a change to one service.
#[derive(Clone, Copy)]
pub struct ServiceEdit<'a> {
    /// The state without the edit.
    pub before: &'a Snapshot,
    /// The names of the services that the edit defines, whether or not it changes them.
    pub services: &'a [String],
    /// The names of the stack's services that have left its files, whether or not they are pruned.
    pub orphans: &'a [String],
}

/// Returns the warnings about an edit. The view of `input` is the state with that edit.
///
/// # Errors
/// A service would write beside another one, and nothing declares that they share the data. Or
/// it would start without its data, and no label allows that.
pub fn check_edit(input: VolumeInput<'_>, edit: ServiceEdit<'_>) -> Result<Vec<String>, Fault> {
    let services = || edit.services.iter().filter_map(|name| input.view.service_by_name(name));
    let names = BTreeSet::from_iter(services().flat_map(|it| data::volume_names(&it.spec)));
    let decided = with_decided_records(input, &names);
    let after = VolumeInput { view: &decided, ..input };
    let before = VolumeInput { view: edit.before, ..input };
    let orphans = edit.orphans.iter().filter_map(|name| edit.before.service_by_name(name));
    let orphans = Vec::from_iter(orphans.map(|orphan| ServiceData::of(before, orphan)));

    let others = OtherWriters::find(&decided, edit);

    let mut warnings = Vec::new();
    for service in edit.services.iter().filter_map(|name| decided.service_by_name(name)) {
        let old = edit.before.service(service.id);
        crate::backup_key::check_service(edit.before, old.map(|old| &**old), service)?;
        warnings.extend(others.check(after, old.map(|old| &**old), service)?);
        let new = ServiceData::of(after, service);
        if service.spec.mode.is_job() {
            warnings.extend(job_warnings(after, &new));
            warnings.extend(changes::of_new_job(before, &new));
            continue;
        }

        spare_volumes::check(after, old.map(|old| &**old), service)?;
        left_data::check(after, edit, &new)?;
        warnings.extend(left_data::directory_warnings(&decided, old.map(|old| &**old), service));

        let old = old.map(|old| ServiceData::of(before, old));
        warnings.extend(match &old {
            Some(old) => changes::of_update(before, old, &new),
            None => changes::of_new_service(before, &orphans, &new),
        });
        warnings.extend(new.volumes.iter().find_map(|it| failover_warning(after, service, it)));
    }
    Ok(warnings)
}

/// The state once the leader has brought the records with these names up to date.
fn with_decided_records(input: VolumeInput<'_>, names: &BTreeSet<String>) -> Snapshot {
    let mut view = input.view.clone();
    // A job joins a record only in the turn after that was created.
    for _ in 0..2 {
        let turn = VolumeInput { view: &view, ..input };
        for volume in records::updated_records_named(turn, |name| names.contains(name)) {
            if !is_stored(&view, &volume) {
                let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
                let change = Change::SetVolume(Box::new(volume));
                // The leader would drop a rejected record too.
                let _ = view.apply(
                    stamp,
                    &ChangeSet::one(ChangeAuthor::Dispatch, change),
                    &mut Vec::new(),
                );
            }
        }
    }
    view
}

/// Only risks that won't pass by themselves are worth a warning.
fn failover_warning(
    input: VolumeInput<'_>,
    service: &Service,
    mounted: &MountedVolume<'_>,
) -> Option<String> {
    let volume = mounted.record?;
    let has_nowhere_to_go = || !VolumeGroup::of(input.view, volume).has_candidate(input);
    let reason = failover_risks(input, volume).into_iter().find_map(|risk| match risk {
        FailoverRisk::Unreplicated(name) => Some(format!(
            "it also needs volume {name}, which has no copy: add shoal.copies=1 to that volume, or \
             use a tmpfs mount for a cache"
        )),
        FailoverRisk::NoStandby | FailoverRisk::Unfit(_) if has_nowhere_to_go() => {
            Some("it can run on only one node".to_owned())
        }
        _ => None,
    })?;
    Some(format!(
        "service {} can't fail over although volume {} is replicated, because {reason}",
        service.spec.name, volume.name
    ))
}

/// Says why a job would not run on the data of the services whose volumes it mounts.
fn job_warnings(input: VolumeInput<'_>, job: &ServiceData<'_>) -> Vec<String> {
    let view = input.view;
    let name = &job.service.spec.name;
    let mut warnings = Vec::new();
    let mut first = None;
    for mounted in job.volumes.iter().filter(|it| it.may_follow) {
        let volume = &mounted.name;
        let in_use = || view.volumes_named(volume).find(|it| !it.services.is_empty());
        let record = view.volume_for_job(job.service, volume).or_else(in_use);
        let Some((record, primary)) = record.and_then(|it| Some((it, it.primary?))) else {
            continue;
        };
        let node = view.node_name(primary);

        // A volume that only jobs use moves to them.
        if view.placing_services(record).any(|it| it.id == job.service.id) {
            continue;
        }
        let problem = if view.volume_for_job(job.service, volume).is_none() {
            "its constraints exclude that node, so it gets another volume, which may be empty"
                .into()
        } else if !records::allows(view, job.service, primary) {
            "its constraints exclude that node, so it can't run".to_owned()
        } else if mounted.mount.asks_for_protection() && record.policy().protection().is_none() {
            "its labels have no effect on a service's volume: set them on that service".to_owned()
        } else if let (other, at) = *first.get_or_insert((volume, primary))
            && at != primary
        {
            format!("it also needs {other} on {}, so it can't run", view.node_name(at))
        } else {
            continue;
        };
        warnings
            .push(format!("job {name} mounts volume {volume}, which is on {node}, but {problem}"));
    }
    warnings
}
