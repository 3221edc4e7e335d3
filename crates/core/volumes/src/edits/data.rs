//! Says which data a service gets in a given state of the cluster.

use std::collections::BTreeSet;

use state::Snapshot;
use types::{ImageName, Mount, NodeId, Service, ServiceSpec, Slot, Volume};

use crate::VolumeInput;
use crate::records::{allowed_nodes, tasks};

pub(super) struct ServiceData<'a> {
    pub service: &'a Service,
    /// The named volumes of its first replica.
    pub volumes: Vec<MountedVolume<'a>>,
}

pub(super) struct MountedVolume<'a> {
    pub mount: &'a Mount,
    pub name: String,
    /// The spec asks to follow the volume. Its own labels or driver may still prevent that.
    pub may_follow: bool,
    /// The record that the service follows.
    pub record: Option<&'a Volume>,
    /// The nodes on which the service finds an existing volume.
    pub nodes: Vec<NodeId>,
    /// The number of nodes that it may run on.
    pub allowed_nodes: usize,
}

impl<'a> ServiceData<'a> {
    pub(super) fn of(input: VolumeInput<'a>, service: &'a Service) -> Self {
        let named = service.spec.task.container.mounts.iter().filter(|it| it.is_named_volume());
        let volumes = named.filter_map(|mount| MountedVolume::of(input, service, mount)).collect();
        Self { service, volumes }
    }

    pub(super) fn at_target_of(&self, other: &Mount) -> Option<&MountedVolume<'a>> {
        self.volumes.iter().find(|it| has_same_target(it.mount, other))
    }
}

impl<'a> MountedVolume<'a> {
    /// `None` if the name differs from task to task, or from node to node.
    fn of(input: VolumeInput<'a>, service: &'a Service, mount: &'a Mount) -> Option<Self> {
        let view = input.view;
        let name = service.spec.volume_name(mount, 1)?;
        let may_follow = service.spec.followed_volumes(Slot::Replica(1)).any(|it| it.0 == name);
        let record = view.followed_volume(service.id, &name).filter(|_| may_follow);

        // A node reports a new volume only a moment after the task has created it.
        let used = BTreeSet::from_iter(tasks(view, service, &name).filter_map(|task| task.node));
        let has_volume =
            |node: &NodeId| used.contains(node) || input.local(&name, Some(*node)).is_some();
        let allowed = || allowed_nodes(view, service);
        let nodes = match record {
            // A primary that is down keeps its data.
            Some(volume) => Vec::from_iter(
                volume.primary.filter(|node| has_volume(node) || input.report(*node).is_none()),
            ),
            None => allowed().filter(has_volume).collect(),
        };

        let record = record.map(|it| &**it);
        Some(Self { mount, may_follow, record, nodes, allowed_nodes: allowed().count(), name })
    }

    /// `true` if both are the same directory, or may be.
    pub(super) fn has_data_of(&self, other: &Self) -> bool {
        let ids = self.record.zip(other.record).map(|(own, other)| own.id == other.id);
        self.name == other.name && ids != Some(false)
    }

    pub(super) fn subpath(&self) -> &str {
        self.mount.subpath()
    }

    /// Such as `volume data on node1`.
    pub(super) fn describe(&self, view: &Snapshot) -> String {
        let name = &self.name;
        match self.nodes[..] {
            _ if self.mount.is_external() => format!("volume {name}"),
            [] => format!("the new, empty volume {name}"),
            [node] => format!("volume {name} on {}", view.node_name(node)),
            [node, ..] => format!("volume {name} on {} and other nodes", view.node_name(node)),
        }
    }
}

/// The names of the first replica's volumes.
pub(super) fn volume_names(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let named = spec.task.container.mounts.iter().filter(|mount| mount.is_named_volume());
    named.filter_map(|mount| spec.volume_name(mount, 1))
}

pub(super) fn has_same_target(a: &Mount, b: &Mount) -> bool {
    a.target.trim_end_matches('/') == b.target.trim_end_matches('/')
}

/// `true` if the service runs that image, in any version.
pub(super) fn runs_repository_of(service: &Service, image: &str) -> bool {
    let [own, other] = [service.spec.task.container.image.as_str(), image].map(|image| {
        ImageName::parse(image).map_or_else(|_| image.to_owned(), |name| name.repository())
    });
    own == other
}
