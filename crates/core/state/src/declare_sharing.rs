//! Completes a submitted spec's declarations of who shares its data.
//!
//! The leader does this before it proposes the spec, so the result is stored and replayed as it is.

use std::collections::BTreeSet;
use std::sync::Arc;

use types::writable_data::{Audience, DataName, DataSharing, Sharing, SharingOrigin, Writer};
use types::{Mount, Service, ServiceSpec};

use crate::Snapshot;

impl Snapshot {
    /// Leaves one entry for each writable mount, except for data from before format level 8.
    ///
    /// Only a deploy's files change the declaration for data that the service has already, and
    /// never at the expense of those who share it now. For example, a stack that stops marking a
    /// volume `external` keeps sharing it with the same services, but with no further ones.
    pub fn declare_sharing(&self, spec: &mut ServiceSpec) {
        let requested = std::mem::take(&mut spec.data_sharing);
        let known = self.service_by_name(&Writer::of_service(spec).name);
        let known = known.filter(|it| it.spec.stack() == spec.stack());

        let mut declared = DataSharing::new();
        for mount in spec.task.container.mounts.iter().filter(|it| it.may_be_writable_data()) {
            let in_files = requested.get(&mount.source);
            let in_files = in_files.filter(|it| it.origin == SharingOrigin::Files);
            let had = known.filter(|known| writes_to_source(&known.spec, mount));
            let stored = had.and_then(|known| known.spec.data_sharing.get(&mount.source));

            let sharing = match (had, in_files) {
                (Some(known), Some(new)) if stored != Some(new) => {
                    Some(self.with_present_sharers(known, mount, new))
                }
                (Some(_), _) => stored.cloned(),
                (None, Some(new)) => Some(new.clone()),
                (None, None) => Some(self.declared_by_command(spec, mount)),
            };
            declared.extend(sharing.map(|sharing| (mount.source.clone(), sharing)));
        }
        spec.data_sharing = declared;
    }

    /// A command shares the data with everyone, so it names those whom the audience leaves out.
    fn declared_by_command(&self, spec: &ServiceSpec, mount: &Mount) -> Sharing {
        let names = names_of(spec, mount);
        let stack = spec.stack().into_iter().flat_map(|stack| self.services_of_stack(stack));
        let writers = stack.filter(|it| it.spec.name != spec.name && writes_to(it, &names));
        Sharing {
            origin: SharingOrigin::Command,
            audience: Audience::Outsiders,
            peers: writers.map(|it| it.spec.name.clone()).collect(),
        }
    }

    fn with_present_sharers(&self, known: &Service, mount: &Mount, new: &Sharing) -> Sharing {
        let old = known.spec.sharing_of(mount);
        let names = names_of(&known.spec, mount);
        let mounting =
            || BTreeSet::from_iter(names.iter().flat_map(|it| self.services_mounting(it)));
        let candidates: Vec<&Arc<Service>> = match (new.audience, known.spec.stack()) {
            (Audience::Outsiders, Some(stack)) => self.services_of_stack(stack).collect(),
            _ => mounting().into_iter().filter_map(|id| self.service(id)).collect(),
        };

        // Removing the label is meant to end the sharing that only it allowed.
        let writer = |spec: &ServiceSpec| Writer { shares_all: false, ..Writer::of_service(spec) };
        let is_sharer = |other: &&Arc<Service>| {
            let mut mounts = names.iter().filter_map(|name| other.spec.mount_writing_to(name));
            mounts.any(|theirs| {
                let theirs = other.spec.sharing_of(theirs);
                writer(&known.spec).may_share(&old, &writer(&other.spec), &theirs)
            })
        };
        let others = candidates.into_iter().filter(|it| it.id != known.id && !it.spec.is_one_off());

        let mut sharing = new.clone();
        sharing.peers.extend(others.filter(is_sharer).map(|it| it.spec.name.clone()));
        sharing
    }
}

fn writes_to_source(spec: &ServiceSpec, mount: &Mount) -> bool {
    let mut mounts = spec.task.container.mounts.iter();
    mounts.any(|it| it.source == mount.source && it.may_be_writable_data())
}

fn names_of(spec: &ServiceSpec, mount: &Mount) -> Vec<DataName> {
    let mounts = &spec.task.container.mounts;
    let all = spec.all_writable_data().into_iter();
    all.filter(|it| mounts[it.mount as usize].source == mount.source).map(|it| it.name).collect()
}

fn writes_to(service: &Service, names: &[DataName]) -> bool {
    !service.spec.is_one_off()
        && service.spec.all_writable_data().iter().any(|data| names.contains(&data.name))
}
