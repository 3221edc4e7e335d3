//! Adds to a deploy what its files declare about sharing data.

use std::collections::BTreeMap;

use compose::Project;
use types::writable_data::Writer;
use types::{Mount, ServiceSpec};

use super::plan::ServiceChange;

pub(super) fn declare(project: &Project, specs: &mut [(&str, ServiceSpec)]) {
    let mut declared = project.data_sharing(&format!("{}_", project.name));
    for (key, spec) in specs {
        let mut sharing = declared.remove(key).unwrap_or_default();
        sharing.retain(|source, _| data_mounts(spec).any(|mount| mount.source == *source));
        spec.data_sharing = sharing;
    }
}

/// Updates a service whose files newly share data that it has already. A peer that gets the data
/// in this deploy declares that itself, which spares the others an update. A service without
/// replicas is also updated if a peer has left the data, so that it can't be scaled up beside that.
///
/// How a path is written is no difference, because `stack config` makes every path absolute.
pub(super) fn add_differences(changes: &mut [ServiceChange]) {
    let stored = changes.iter().filter_map(|change| change.old.as_ref());
    let stored = BTreeMap::from_iter(stored.map(|old| (old.spec.name.clone(), old.spec.clone())));
    for ServiceChange { spec, differences, .. } in changes {
        let Some(old) = stored.get(&spec.name) else { continue };
        for mount in data_mounts(old) {
            let source = &mount.source;
            let had = old.sharing_of(mount);
            let Some(new) = spec.data_sharing.get(source) else { continue };
            let is_kept_apart = |peer: &&String| {
                let Some(peer) = stored.get(*peer) else { return false };
                let [writer, other] = [old, peer].map(|spec| Writer::of_service(spec));
                let mut theirs = data_mounts(peer).filter(|it| it.source == *source);
                theirs.any(|it| !writer.may_share(&had, &other, &peer.sharing_of(it)))
            };
            let added = new.peers.iter().filter(is_kept_apart);
            differences.extend(added.map(|peer| format!("DataSharing: {source}: + {peer}")));

            let prefix = format!("{}_", old.stack().unwrap_or_default());
            let left = had.peers.difference(&new.peers).filter(|peer| peer.starts_with(&prefix));
            let left = left.filter(|_| old.is_only_listed_with_peers(&had));
            differences.extend(left.map(|peer| format!("DataSharing: {source}: - {peer}")));
        }
    }
}

fn data_mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task.container.mounts.iter().filter(|mount| mount.may_be_writable_data())
}
