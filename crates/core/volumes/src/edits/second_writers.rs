//! Finds the services that an edit would have write to one volume, although that may not be meant.
//!
//! Services that the same files define share their volumes on purpose.

use std::collections::{BTreeMap, BTreeSet};

use state::ServiceClass;
use types::{ErrorCode, Fault, Mount, MountKind, Service, ServiceMode, Task};

use super::ServiceEdit;
use super::data::{MountedVolume, ServiceData, has_same_target, volume_names};
use crate::VolumeInput;
use crate::records::allows;

/// The services outside an edit that mount one of its volumes.
pub(super) struct OtherWriters<'a> {
    by_volume: BTreeMap<String, Vec<ServiceData<'a>>>,
    orphans: BTreeSet<&'a String>,
}

impl<'a> OtherWriters<'a> {
    /// `input` has the edit, whose volumes have these names.
    pub(super) fn find(
        input: VolumeInput<'a>,
        edit: ServiceEdit<'a>,
        names: &BTreeSet<String>,
    ) -> Self {
        let edited = BTreeSet::from_iter(edit.services);
        let all = input.view.services_in(ServiceClass::HasMounts);
        let mut by_volume = BTreeMap::<_, Vec<_>>::new();
        for service in all.filter(|it| !it.spec.mode.is_job() && !edited.contains(&it.spec.name)) {
            for name in &BTreeSet::from_iter(volume_names(&service.spec)) & names {
                by_volume.entry(name).or_default().push(ServiceData::of(input, service));
            }
        }
        Self { by_volume, orphans: edit.orphans.iter().collect() }
    }

    /// Checks the volumes that the service didn't write to before.
    pub(super) fn check(
        &self,
        input: VolumeInput<'_>,
        old: Option<&ServiceData<'_>>,
        new: &ServiceData<'_>,
    ) -> Result<Vec<String>, Fault> {
        let name = &new.service.spec.name;
        let written = new.volumes.iter().filter(|it| !it.mount.read_only && has_tasks(new.service));
        let was_written = |volume: &MountedVolume<'_>| {
            let running = old.iter().filter(|old| has_tasks(old.service));
            let mut had = running.flat_map(|old| &old.volumes);
            had.any(|it| it.name == volume.name && !it.mount.read_only)
        };

        let mut warnings = Vec::new();
        for own in written.filter(|it| !was_written(it)) {
            let volume = &own.name;
            for other in self.by_volume.get(volume).into_iter().flatten() {
                let is_shared = |it: &&MountedVolume<'_>| {
                    !it.mount.read_only && may_meet(input, (new.service, own), (other.service, it))
                };
                let Some(theirs) = other.volumes.iter().find(is_shared) else { continue };
                let other_name = &other.service.spec.name;
                let is_orphan = self.orphans.contains(other_name);
                let is_twin =
                    new.has_repository_of(other) && has_same_target(own.mount, theirs.mount);

                if is_orphan && is_twin && is_only_writer(other.service, theirs) {
                    return Err(rejection(name, other_name, volume));
                }
                if is_orphan || is_twin {
                    warnings.push(warning(name, other_name, &format!("volume {volume}")));
                }
            }
        }
        Ok(warnings)
    }
}

/// A host's directory may be a database's, but also something like a socket, so this only warns.
pub(super) fn shared_bind(orphan: &ServiceData<'_>, new: &ServiceData<'_>) -> Option<String> {
    let [theirs, own] = [orphan, new].map(|it| {
        let mounts = it.service.spec.task.container.mounts.iter();
        mounts.filter(|mount| mount.kind == MountKind::Bind && !mount.read_only)
    });
    let is_shared = |mount: &&Mount| {
        theirs.clone().any(|it| it.source == mount.source && has_same_target(it, mount))
    };
    let shared = own.clone().find(is_shared).filter(|_| new.has_repository_of(orphan))?;
    Some(warning(&new.service.spec.name, &orphan.service.spec.name, &shared.source))
}

fn warning(name: &str, other: &str, data: &str) -> String {
    format!(
        "services {name} and {other} can write to {data} at the same time: if {name} replaces \
         {other}, remove that first"
    )
}

fn rejection(name: &str, orphan: &str, volume: &str) -> Fault {
    let message = format!(
        "service {name} would write to volume {volume} beside {orphan}, which is not in this \
         version of the stack"
    );
    let hint = format!(
        "if it was renamed, deploy with --prune or run `shoal service rm {orphan}` first; to run \
         both, deploy their files together"
    );
    Fault::new(ErrorCode::Conflict, message).hint(hint)
}

/// `true` if tasks of the two services can get the same directory.
fn may_meet(
    input: VolumeInput<'_>,
    (service, own): (&Service, &MountedVolume<'_>),
    (other, theirs): (&Service, &MountedVolume<'_>),
) -> bool {
    let can_run_beside = |task: &Task| {
        let node = task.node.filter(|_| task.is_active());
        match own.record.and_then(|volume| volume.primary) {
            Some(primary) => node == Some(primary),
            None => node.is_some_and(|node| allows(input.view, service, node)),
        }
    };
    own.has_data_of(theirs)
        && (own.mount.is_external()
            || own.record.is_some() && theirs.record.is_some()
            || input.view.tasks_of_service(other.id).any(|task| can_run_beside(task)))
}

/// `true` if the service runs, and has never had to share the volume with itself.
fn is_only_writer(service: &Service, volume: &MountedVolume<'_>) -> bool {
    let is_alone = match service.spec.mode {
        ServiceMode::Replicated(1) => true,
        ServiceMode::Replicated(_) => volume.mount.source.contains(".Task.Slot"),
        _ => !volume.mount.is_external(),
    };
    is_alone && has_tasks(service)
}

/// A service that sleeps counts too, since any request wakes it.
fn has_tasks(service: &Service) -> bool {
    !service.spec.is_stopped() && service.spec.mode != ServiceMode::Replicated(0)
}
