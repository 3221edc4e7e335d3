//! The record of which data a slot has, and the rules that say which mounts get such a record.
//!
//! A record belongs to a service's name, so it outlives the service and its nodes. It is stored
//! from format level 8 on.

use std::fmt;

use base::{Timestamp, path};
use serde::{Deserialize, Serialize};

use crate::labels::{FOLLOW_MOUNT_PREFIX, FOLLOW_VOLUME, LEAVE_DATA};
use crate::volume_mounts::expand_source;
use crate::writable_data::DataName;
use crate::{ContainerSpec, Mount, MountKind, NodeId, ServiceSpec, VolumeId};

/// The most data that a node can bind one slot to.
pub const WRITTEN_BINDINGS_MAX: usize = 64;
/// A slot remembers this much data that its service no longer mounts.
pub const FORMER_BINDINGS_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotData {
    pub service: String,
    /// Data that isn't named after a slot belongs to slot 1.
    pub slot: u32,
    /// The data that the service's latest spec mounts.
    pub bindings: Vec<Binding>,
    /// Data that it has left, the oldest first. A rollback returns to it.
    pub former: Vec<Binding>,
    /// When the cluster was upgraded, if the service is older and no deploy has changed it since.
    pub upgraded: Option<Timestamp>,
    /// Set while no service has the name.
    pub removed: Option<RemovedOwner>,
    /// The services of its stack whose data a new service mounts without sharing it. The first
    /// slot has this list until one of the service's tasks has reported.
    pub predecessors: Vec<String>,
    /// The number of the replica that has the first slot's data, unless that is 1. The replica that
    /// is left after scaling down may have any number, and keeps the data if the service grows.
    pub survivor: Option<u32>,
}

/// The facts about a removed service that identify its successor under another name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemovedOwner {
    /// Empty if it was in no stack.
    pub stack: String,
    pub image: String,
    /// The volumes and directories that the slot mounted, whether or not it wrote to them.
    pub sources: Vec<String>,
}

/// The data at one writable target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    /// The path in the container, in its shortest form.
    pub target: String,
    pub data: Data,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Data {
    /// The volume's record says which node has it.
    Volume { id: VolumeId, name: String, subpath: String },
    /// Without an identity, the next task takes whichever directory is at the path. For a volume
    /// that was created as a bind, `path` starts with its name, because only the node knows its
    /// directory.
    Directory { node: NodeId, path: String, identity: Option<DirectoryId> },
    /// The anonymous volume of an image's `VOLUME`, next to a mount that misses the data.
    ImageVolume { node: NodeId, name: String },
    /// Whatever a source such as `data-{{.Node.Hostname}}` means on the node where a task has run.
    Template { node: NodeId, source: String },
}

/// Tells a directory from another one at its path. A value is zero if the file system doesn't keep
/// it stable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryId {
    pub file_system_type: u64,
    pub file_system_id: u64,
    pub inode: u64,
    pub born_ns: u64,
}

/// A node's volumes that have data or options, but no record of their own. It is stored from format
/// level 8 on, so that a new leader knows them while the node is down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusedVolumes {
    pub node: NodeId,
    /// Each has only its name and `is_external`.
    pub volumes: Vec<crate::LocalVolume>,
}

impl crate::LocalVolume {
    /// The form in which [`UnusedVolumes`] has a volume.
    #[must_use]
    pub fn unused(name: String, is_external: bool) -> Self {
        Self { name, is_external, ..Self::default() }
    }
}

/// What a node has at a host path that no task has written to, unless it is an empty directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FoundDirectory {
    /// The node hasn't responded, or can't read the path.
    Unknown,
    /// It can't become a slot's data, as a socket or one of Shoal's own directories can't.
    NoData,
    /// It has files, but isn't on a known local file system.
    Share,
    #[serde(rename_all = "PascalCase")]
    Local {
        /// In seconds since 1970.
        changed: i64,
        /// A checksum of the names in it. Copies of one directory usually have the same.
        names: u64,
    },
}

impl DirectoryId {
    /// A newer kernel may report a birth time where an older one had none.
    #[must_use]
    pub fn matches(self, other: Self) -> bool {
        match self.born_ns.min(other.born_ns) {
            0 => Self { born_ns: 0, ..self } == Self { born_ns: 0, ..other },
            _ => self == other,
        }
    }
}

impl SlotData {
    /// The records of one service have keys with this prefix. No name contains a slash.
    #[must_use]
    pub fn key_prefix(service: &str) -> String {
        format!("{}/", service.to_lowercase())
    }

    #[must_use]
    pub fn key_of(service: &str, slot: u32) -> String {
        format!("{}{slot}", Self::key_prefix(service))
    }

    /// The current bindings, and then the former ones.
    pub fn all(&self) -> impl Iterator<Item = &Binding> {
        self.bindings.iter().chain(&self.former)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all().next().is_none() && self.upgraded.is_none() && self.predecessors.is_empty()
    }
}

impl Data {
    /// The volume's name or the directory's path, as a user writes it.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Volume { name, .. } | Self::ImageVolume { name, .. } => name,
            Self::Directory { path, .. } => path,
            Self::Template { source, .. } => source,
        }
    }

    /// The node of data that can't move.
    #[must_use]
    pub fn fixed_node(&self) -> Option<NodeId> {
        match self {
            Self::Volume { .. } => None,
            Self::Directory { node, .. }
            | Self::ImageVolume { node, .. }
            | Self::Template { node, .. } => Some(*node),
        }
    }

    /// `true` if the mount leads to this data in that slot of the service.
    #[must_use]
    pub fn is_source_of(&self, mount: &Mount, service: &str, slot: u32) -> bool {
        match self {
            Self::Volume { name, .. } => mount.plain_volume(service, slot).as_ref() == Some(name),
            Self::Directory { path, .. } => {
                mount.possible_directory(service, slot).as_ref() == Some(path)
            }
            Self::Template { source, .. } => mount.source == *source,
            Self::ImageVolume { .. } => false,
        }
    }

    /// `true` if the service's mounts have the data only for one slot number, as in
    /// `data-{{.Task.Slot}}`. A global service's task has its node's ID there.
    #[must_use]
    pub fn is_for_a_slot_of(&self, spec: &ServiceSpec) -> bool {
        let is_for_any = |mount: &Mount| self.is_source_of(mount, &spec.name, u32::MAX);
        match self {
            Self::ImageVolume { .. } => false,
            Self::Template { source, .. } => source.contains(".Task.Slot"),
            _ => !spec.task.container.mounts.iter().any(is_for_any),
        }
    }

    /// `true` if only a task with a slot number finds the data.
    #[must_use]
    pub fn needs_slot_numbers(&self, spec: &ServiceSpec) -> bool {
        matches!(self, Self::ImageVolume { .. }) || self.is_for_a_slot_of(spec)
    }
}

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume { name, .. } => write!(f, "volume {name}"),
            Self::Directory { path, .. } if volume_in(path).is_some() => write!(f, "volume {path}"),
            Self::Directory { path, .. } => write!(f, "directory {path}"),
            Self::ImageVolume { name, .. } => write!(f, "anonymous volume {name}"),
            Self::Template { source, .. } => f.write_str(source),
        }
    }
}

impl Binding {
    /// `true` if the container gets the data, at any target.
    #[must_use]
    pub fn is_used_by(&self, container: &ContainerSpec, service: &str, slot: u32) -> bool {
        match self.data {
            Data::ImageVolume { .. } => self.is_kept_by(container, service, slot),
            _ => container.mounts.iter().any(|it| self.data.is_source_of(it, service, slot)),
        }
    }

    /// `true` if the container finds the same data at the binding's target.
    #[must_use]
    pub fn is_kept_by(&self, container: &ContainerSpec, service: &str, slot: u32) -> bool {
        let mount = container.mount_at(&self.target);
        match &self.data {
            Data::ImageVolume { .. } => {
                mount.is_none() && container.mounts.iter().any(|it| self.is_nested_with(it))
            }
            Data::Volume { subpath, .. } => mount.is_some_and(|mount| {
                self.data.is_source_of(mount, service, slot) && clean_subpath(mount) == *subpath
            }),
            Data::Directory { .. } | Data::Template { .. } => {
                mount.is_some_and(|mount| self.data.is_source_of(mount, service, slot))
            }
        }
    }

    /// `true` if the mount is above or below the binding's target.
    #[must_use]
    pub fn is_nested_with(&self, mount: &Mount) -> bool {
        let [other, own] = [&mount.target, &self.target].map(std::path::Path::new);
        other.starts_with(own) || own.starts_with(other)
    }

    /// The binding of a mount to a volume.
    #[must_use]
    pub fn of_volume(mount: &Mount, id: VolumeId, name: String) -> Self {
        let data = Data::Volume { id, name, subpath: clean_subpath(mount) };
        Self { target: path::clean(&mount.target), data }
    }
}

/// Returns the name and the subpath, if the path of a [`Data::Directory`] starts with a volume.
#[must_use]
pub fn volume_in(path: &str) -> Option<(&str, &str)> {
    Some(path.split_once('/').unwrap_or((path, ""))).filter(|(name, _)| !name.is_empty())
}

fn clean_subpath(mount: &Mount) -> String {
    path::clean(&format!("/{}", mount.subpath()))
}

impl Mount {
    /// The name of the volume in that slot, if the mount asks for no driver and no options.
    #[must_use]
    pub fn plain_volume(&self, service: &str, slot: u32) -> Option<String> {
        let is_plain = self.is_named_volume() && !self.has_driver_settings();
        expand_source(&self.source, service, slot).filter(|_| is_plain)
    }

    /// The path for a [`Data::Directory`], if the mount leads to a host directory or may do so.
    #[must_use]
    pub fn possible_directory(&self, service: &str, slot: u32) -> Option<String> {
        self.host_directory(service, slot).or_else(|| self.path_in_plain_volume(service, slot))
    }

    /// For example, `data/pg` for the subpath `pg` of the volume `data`.
    fn path_in_plain_volume(&self, service: &str, slot: u32) -> Option<String> {
        let name = self.plain_volume(service, slot)?;
        Some(format!("{name}{}", clean_subpath(self).trim_end_matches('/')))
    }

    /// The path on the host of a bind mount, or of a volume whose options bind a directory. `None`
    /// if the path differs from task to task, or from node to node.
    #[must_use]
    pub fn host_directory(&self, service: &str, slot: u32) -> Option<String> {
        match (self.kind, self.data_behind_volume()) {
            (MountKind::Bind, _) => Some(path::clean(&expand_source(&self.source, service, slot)?)),
            (_, Some(DataName::Directory(path))) => expand_source(&path, service, slot),
            _ => None,
        }
    }
}

impl ContainerSpec {
    #[must_use]
    pub fn mount_at(&self, target: &str) -> Option<&Mount> {
        let target = path::clean(target);
        self.mounts.iter().find(|mount| path::clean(&mount.target) == target)
    }
}

impl ServiceSpec {
    /// `false` if a label says that the mount's data may stay behind when the task moves.
    ///
    /// The most specific label decides: `shoal.follow-volume./logs=off` frees `/logs`, although the
    /// service follows its other data.
    #[must_use]
    pub fn follows(&self, mount: &Mount) -> bool {
        let of_target = self.labels.iter().find_map(|(label, value)| {
            let target = label.strip_prefix(FOLLOW_MOUNT_PREFIX)?;
            (path::clean(target) == path::clean(&mount.target)).then_some(value)
        });
        of_target.map_or_else(|| self.follows_by_default(mount), |value| value != "off")
    }

    pub(crate) fn follows_by_default(&self, mount: &Mount) -> bool {
        let value = mount.volume_labels().get(FOLLOW_VOLUME).or(self.labels.get(FOLLOW_VOLUME));
        value.is_none_or(|value| value != "off")
    }

    /// The writable volumes and directories of a slot, each with its mount.
    pub fn sources_of(&self, slot: u32) -> impl Iterator<Item = (String, &Mount)> {
        let mounts = self.task.container.mounts.iter().filter(|it| it.may_be_writable_data());
        mounts.filter_map(move |mount| {
            let source = mount.host_directory(&self.name, slot);
            Some((source.or_else(|| self.volume_name(mount, slot))?, mount))
        })
    }

    /// `true` if each replica keeps data of its own.
    #[must_use]
    pub fn has_data_named_after_slots(&self) -> bool {
        self.task.container.mounts.iter().any(|mount| {
            let [first, second] = [1, 2].map(|slot| {
                (
                    expand_source(&mount.source, &self.name, slot),
                    mount.host_directory(&self.name, slot),
                )
            });
            mount.may_be_writable_data() && self.follows(mount) && first != second
        })
    }

    /// The paths of the container's mounts that bind a slot to its node once they are written to.
    pub fn followed_directories<'a>(
        &'a self,
        container: &'a ContainerSpec,
        slot: u32,
    ) -> impl Iterator<Item = (String, &'a Mount)> {
        let mounts = container.mounts.iter();
        let followed = mounts.filter(|mount| mount.may_be_writable_data() && self.follows(mount));
        followed.filter_map(move |mount| Some((mount.host_directory(&self.name, slot)?, mount)))
    }

    /// Like [`Self::followed_directories`], for a service with this many replicas. If there are
    /// several, only a path such as `/srv/pg-{{.Task.Slot}}` is one slot's own.
    pub fn own_directories<'a>(
        &'a self,
        container: &'a ContainerSpec,
        slot: u32,
        replicas: u64,
    ) -> impl Iterator<Item = (String, &'a Mount)> {
        self.followed_directories(container, slot).filter(move |(path, mount)| {
            replicas <= 1 || mount.host_directory(&self.name, slot + 1).as_ref() != Some(path)
        })
    }

    /// Like [`Self::own_directories`], for the volumes that a node may have created as binds.
    pub fn own_plain_volumes<'a>(
        &'a self,
        container: &'a ContainerSpec,
        slot: u32,
        replicas: u64,
    ) -> impl Iterator<Item = (String, &'a Mount)> {
        let mounts = container.mounts.iter();
        let followed = mounts.filter(|mount| mount.may_be_writable_data() && self.follows(mount));
        followed.filter_map(move |mount| {
            let [own, next] = [slot, slot + 1].map(|it| mount.path_in_plain_volume(&self.name, it));
            Some((own.filter(|own| replicas <= 1 || Some(own) != next.as_ref())?, mount))
        })
    }

    /// The container's mounts whose data a single replica only finds again on the same node, and
    /// in the same service.
    pub fn unstable_mounts<'a>(
        &'a self,
        container: &'a ContainerSpec,
    ) -> impl Iterator<Item = &'a Mount> {
        container.mounts.iter().filter(|mount| {
            mount.may_be_writable_data()
                && !mount.is_external()
                && self.follows(mount)
                && mount.has_unstable_source()
        })
    }

    /// `true` if the service's labels allow it to go on without the volume or directory.
    #[must_use]
    pub fn may_leave(&self, name: &str) -> bool {
        let names = self.labels.get(LEAVE_DATA).into_iter().flat_map(|value| value.split(','));
        // A path may contain a comma.
        names.chain(self.labels.get(LEAVE_DATA).map(String::as_str)).any(|it| {
            let it = it.trim();
            it == name || it.starts_with('/') && path::clean(it) == name
        })
    }
}
