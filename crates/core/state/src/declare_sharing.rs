//! Completes a submitted spec's declarations of who shares its data.
//!
//! The leader does this before it proposes the spec, so the result is stored and replayed as it is.

use std::collections::BTreeMap;
use std::sync::Arc;

use types::writable_data::{Audience, DataSharing, Sharing, SharingOrigin, Writer};
use types::{Mount, ServiceSpec};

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
                    Some(self.with_present_sharers(&known.spec, mount, new))
                }
                (Some(_), _) => stored.cloned(),
                (None, Some(new)) => Some(new.clone()),
                (None, None) => Some(self.declared_by_command(spec, mount)),
            };
            declared.extend(sharing.map(|sharing| (mount.source.clone(), sharing)));
        }
        spec.data_sharing = declared;
    }

    /// Like [`Self::declare_sharing`], for a deploy that sends its services one by one, and began
    /// at the index `began`. Within the stack, only the services that it sends share data.
    ///
    /// For example, `cron` is added beside `app`, and whichever is sent second names the other.
    /// But if `db` is renamed to `pg`, the deploy never sends `db`, so `pg` waits for its removal.
    pub fn declare_sharing_in_deploy(&self, spec: &mut ServiceSpec, began: u64) {
        self.declare_sharing(spec);
        let known = self.service_by_name(&spec.name);
        let is_sent = |other: &ServiceSpec| {
            self.service_by_name(&other.name).is_some_and(|it| it.meta.spec_version > began)
        };

        let mut declared = DataSharing::new();
        for mount in spec.task.container.mounts.iter().filter(|it| it.may_be_writable_data()) {
            let mut own = spec.sharing_of(mount);
            if known.is_none_or(|known| !writes_to_source(&known.spec, mount)) {
                own.peers.clear();
                declared.insert(mount.source.clone(), own.clone());
            }

            let in_stack = self.unnamed_writers(spec, mount, Audience::Outsiders);
            for (other, theirs) in in_stack.filter(|(other, _)| is_sent(other)) {
                let [writer, peer] = [&*spec, other]
                    .map(|spec| Writer { shares_all: false, ..Writer::of_service(spec) });
                if !writer.may_share(&own, &peer, &other.sharing_of(theirs)) {
                    own.peers.insert(other.name.clone());
                    declared.insert(mount.source.clone(), own.clone());
                }
            }
        }
        spec.data_sharing.extend(declared);
    }

    /// A command shares the data with everyone, so it names those whom the audience leaves out.
    fn declared_by_command(&self, spec: &ServiceSpec, mount: &Mount) -> Sharing {
        let writers = self.unnamed_writers(spec, mount, Audience::Outsiders);
        Sharing {
            origin: SharingOrigin::Command,
            audience: Audience::Outsiders,
            peers: writers.map(|(other, _)| other.name.clone()).collect(),
        }
    }

    fn with_present_sharers(&self, known: &ServiceSpec, mount: &Mount, new: &Sharing) -> Sharing {
        // Removing the label is meant to end the sharing that only it allowed.
        let writer = |spec: &ServiceSpec| Writer { shares_all: false, ..Writer::of_service(spec) };
        let old = known.sharing_of(mount);
        let is_idle = known.is_only_listed_with_peers(&old);
        let sharers = self.unnamed_writers(known, mount, new.audience).filter(|(other, theirs)| {
            !(is_idle && other.stack() == known.stack())
                && writer(known).may_share(&old, &writer(other), &other.sharing_of(theirs))
        });

        let mut sharing = new.clone();
        sharing.peers.extend(sharers.map(|(other, _)| other.name.clone()));
        sharing
    }

    /// The other services that have the mount's data and are outside `audience`, with their mounts.
    fn unnamed_writers(
        &self,
        spec: &ServiceSpec,
        mount: &Mount,
        audience: Audience,
    ) -> impl Iterator<Item = (&ServiceSpec, &Mount)> {
        let is_outside = move |other: &ServiceSpec| match audience {
            Audience::Peers => true,
            Audience::Outsiders => spec.stack().is_some() && other.stack() == spec.stack(),
        };

        let mut found = BTreeMap::new();
        for name in spec.data_names(mount) {
            for service in self.services_mounting(&name).iter().filter_map(|id| self.service(*id)) {
                let other = &*service.spec;
                if other.name != spec.name && !other.is_one_off() && is_outside(other) {
                    let theirs = || Some((other, other.mount_writing_to(&name)?));
                    let entry = found.entry(service.id).or_insert(None);
                    *entry = entry.or_else(theirs);
                }
            }
        }
        found.into_values().flatten()
    }
}

/// A rollback keeps the peers that the service has named since, because they may not name it.
#[must_use]
pub fn with_present_peers(
    mut restored: Arc<ServiceSpec>,
    current: &ServiceSpec,
) -> Arc<ServiceSpec> {
    let mounts = current.task.container.mounts.iter();
    for mount in Vec::from_iter(mounts.filter(|it| writes_to_source(&restored, it))) {
        let peers = current.sharing_of(mount).peers;
        let mut sharing = restored.sharing_of(mount);
        if !peers.is_subset(&sharing.peers) {
            sharing.peers.extend(peers);
            Arc::make_mut(&mut restored).data_sharing.insert(mount.source.clone(), sharing);
        }
    }
    restored
}

fn writes_to_source(spec: &ServiceSpec, mount: &Mount) -> bool {
    let mut mounts = spec.task.container.mounts.iter();
    mounts.any(|it| it.source == mount.source && it.may_be_writable_data())
}
