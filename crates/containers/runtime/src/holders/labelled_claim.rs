//! Makes a container's claim from its labels. A task only has this one until the managers send
//! theirs, which those of release 0.5 never do.

use types::labels::STACK;
use types::writable_data::{Audience, Claim, Sharing, SharingOrigin, Writer, WriterGroup};

use super::DataMount;
use crate::container::Container;

pub(super) fn labelled_claim(container: &Container, mounts: &[DataMount]) -> Claim {
    let record = &container.record;
    let labels = &record.shown.labels;
    let for_all_mounts = |origin, audience| {
        let sharing = Sharing { origin, audience, ..Sharing::default() };
        mounts.iter().map(|mount| (mount.source.clone(), sharing.clone())).collect()
    };

    if record.standalone().is_some() {
        let data = mounts.iter().map(|it| (it.source.as_str(), &it.name, &it.volume_labels));
        let shares_all = Writer::has_label(labels);
        return Claim::of_compose_container(labels, data).unwrap_or_else(|| Claim {
            owner: record.id.clone(),
            writer: Writer { name: container.name(), group: None, shares_all },
            sharing: for_all_mounts(SharingOrigin::Command, Audience::Outsiders),
            ..Claim::default()
        });
    }

    let name = labels.get("com.docker.swarm.service.name").unwrap_or(&record.name).clone();
    let group = labels.get(STACK).cloned().map(WriterGroup::Stack);
    let audience = if group.is_some() { Audience::Peers } else { Audience::Outsiders };
    Claim {
        owner: labels.get("com.docker.swarm.service.id").unwrap_or(&record.id).clone(),
        writer: Writer { name, group, shares_all: false },
        // A task's container is named `SERVICE.SLOT.TASK`.
        slot: record.name.rsplit('.').nth(1).and_then(|slot| slot.parse().ok()).unwrap_or(0),
        sharing: for_all_mounts(SharingOrigin::Unstated, audience),
        ..Claim::default()
    }
}
