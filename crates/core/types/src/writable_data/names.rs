//! Names the data that a spec's mounts write to, as far as the managers can tell it.
//!
//! Only a node knows that two different paths lead to one directory, or that a path is a file.

use std::fmt;

use base::path;

use crate::volume_mounts::expand_source;
use crate::{ContainerSpec, Labels, Mount, MountKind, labels};

/// Nodes put their API socket here, if the host has no Docker.
pub const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataName {
    /// A volume's name, followed by the mount's subpath if it has one.
    Volume(String),
    Directory(String),
    /// The server and path that a volume's driver options mount.
    Share(String),
}

/// One name of the data behind a mount. A volume with driver options has two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritableData {
    pub name: DataName,
    /// The mount's index in its spec.
    pub mount: u32,
    /// The same name on two nodes may be the same data, because it may be on a network share.
    pub may_span_nodes: bool,
}

impl fmt::Display for DataName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::Directory(path) => write!(f, "directory {path}"),
            Self::Share(location) => write!(f, "share {location}"),
        }
    }
}

impl DataName {
    /// The directory or share that a volume with these options of the local driver leads to.
    #[must_use]
    pub fn behind_volume(options: &Labels, subpath: &str) -> Option<Self> {
        let device = options.get("device").filter(|_| !Self::is_memory(options))?;
        let device = below(device.trim_end_matches('/'), subpath);
        let mut words = options.get("o").into_iter().flat_map(|it| it.split(','));
        if words.clone().any(|word| matches!(word, "bind" | "rbind")) {
            return Some(Self::Directory(path::clean(&device)));
        }

        // NFS takes its server from `addr=` if the device starts with a colon.
        let server = words.find_map(|word| word.strip_prefix("addr="));
        let server = server.filter(|_| device.starts_with(':')).unwrap_or_default();
        crate::is_external_volume(options).then(|| Self::Share(format!("{server}{device}")))
    }

    /// `true` if a volume with these options of the local driver is a tmpfs, and so no data.
    #[must_use]
    pub fn is_memory(options: &Labels) -> bool {
        options.get("type").is_some_and(|kind| kind == "tmpfs" || kind == "ramfs")
    }

    #[must_use]
    pub fn of_volume(name: &str, subpath: &str) -> Self {
        Self::Volume(below(name, subpath))
    }
}

impl Mount {
    /// `true` unless the spec alone shows that the mount is no writable data.
    #[must_use]
    pub fn may_be_writable_data(&self) -> bool {
        let is_data = match self.kind {
            MountKind::Bind => !DOCKER_SOCKETS.contains(&self.source.as_str()),
            _ => self.is_named_volume() && !DataName::is_memory(self.driver_options()),
        };
        is_data && !self.read_only
    }

    #[must_use]
    pub fn subpath(&self) -> &str {
        self.volume.as_ref().map_or("", |options| &options.subpath)
    }

    pub(crate) fn driver_options(&self) -> &Labels {
        static NONE: Labels = Labels::new();
        let driver = self.volume.as_ref().and_then(|options| options.driver.as_ref());
        driver.map_or(&NONE, |driver| &driver.options)
    }

    /// `true` if a stack's file defines the volume, rather than marking it `external`.
    #[must_use]
    pub fn is_stacks_own_volume(&self) -> bool {
        self.volume_labels().contains_key(labels::STACK)
    }

    /// The directory or share that the mount's driver options lead to.
    #[must_use]
    pub fn data_behind_volume(&self) -> Option<DataName> {
        let options = self.plugin().is_none().then(|| self.driver_options())?;
        DataName::behind_volume(options, self.subpath())
    }

    /// The names of the mount's data for one slot of a service.
    pub(super) fn data_names(&self, service: &str, slot: u32) -> Vec<DataName> {
        let source = expand_source(&self.source, service, slot).or_else(|| {
            let has = |placeholder| self.source.contains(placeholder);
            let owner = if has(".Service.") { service } else { "" };
            // No other task can get a directory that is named after this one.
            (!has(".Task.ID") && !has(".Task.Name")).then(|| format!("{owner}{}", self.source))
        });
        let own = source.map(|source| match self.kind {
            MountKind::Bind => DataName::Directory(path::clean(&source)),
            _ => DataName::of_volume(&source, self.subpath()),
        });
        own.into_iter().chain(self.data_behind_volume()).collect()
    }

    /// A volume that the mount doesn't define may have been created with any options.
    pub(super) fn may_span_nodes(&self) -> bool {
        let is_plain = self.plugin().is_none() && self.driver_options().is_empty();
        let is_local = is_plain && self.is_stacks_own_volume() || self.asks_for_protection();
        !is_local && !self.source.contains(".Node.")
    }
}

impl ContainerSpec {
    /// The data that the task in this slot of the service may write to.
    pub fn writable_data(&self, service: &str, slot: u32) -> impl Iterator<Item = WritableData> {
        let mounts = (0_u32..).zip(&self.mounts).filter(|(_, it)| it.may_be_writable_data());
        mounts.flat_map(move |(index, mount)| {
            let may_span_nodes = mount.may_span_nodes();
            let names = mount.data_names(service, slot).into_iter();
            names.map(move |name| WritableData { name, mount: index, may_span_nodes })
        })
    }
}

fn below(parent: &str, subpath: &str) -> String {
    match path::clean(&format!("/{subpath}")).as_str() {
        "/" => parent.to_owned(),
        subpath => format!("{parent}{subpath}"),
    }
}
