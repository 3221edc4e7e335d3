//! Describes the holders of writable data that only their node knows: unknown tasks, and the
//! containers of Compose projects.

use super::{Audience, Claim, DataName, Sharing, Writer, WriterGroup};
use crate::slot_data::DirectoryId;
use crate::{Mount, ServiceSpec, TaskId};

/// Data that a container writes to, although it is no task that the managers have a record of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownWriter {
    pub container: String,
    /// `None` for a standalone container.
    pub task: Option<TaskId>,
    pub writer: Writer,
    pub data: DataName,
    pub sharing: Sharing,
    pub is_leaving: bool,
    /// Set if the data is a host directory on a local disk.
    pub local_directory: Option<DirectoryId>,
}

/// A standalone container that is about to write to data which other nodes may reach too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartingWriter {
    pub writer: UnknownWriter,
    /// The data isn't on one of the node's disks. If it is, the node may still export it.
    pub is_on_share: bool,
}

impl UnknownWriter {
    /// Describes the container with this claim, which has `data` through the mount `source`.
    /// Returns `None` for a standalone container that shares the data with every task.
    #[must_use]
    pub fn of_claim(
        claim: &Claim,
        (container, task): (&str, Option<TaskId>),
        source: &str,
        data: DataName,
    ) -> Option<Self> {
        let sharing = claim.sharing.get(source).cloned().unwrap_or_default();
        let is_open = claim.writer.shares_all || sharing.audience == Audience::Outsiders;
        (task.is_some() || !is_open).then(|| Self {
            container: container.to_owned(),
            task,
            writer: claim.writer.clone(),
            data,
            sharing,
            is_leaving: claim.is_leaving,
            local_directory: None,
        })
    }

    #[must_use]
    pub fn project(&self) -> Option<&str> {
        match &self.writer.group {
            Some(WriterGroup::Project(project)) => Some(project),
            Some(WriterGroup::Stack(_)) | None => None,
        }
    }

    /// `true` if it is declared to share the data with another service, which has it as `mount`.
    #[must_use]
    pub fn shares_with(&self, spec: &ServiceSpec, mount: &Mount) -> bool {
        Writer::of_service(spec).may_share(&spec.sharing_of(mount), &self.writer, &self.sharing)
    }
}
