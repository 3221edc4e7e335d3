//! Converts the declarations that share writable data, and the claims that nodes get.

use std::collections::BTreeMap;

use types::Fault;
use types::writable_data::{
    Audience, Claim, DataName, DataSharing, OwnTasks, ProjectData, Sharing, SharingOrigin, Writer,
    WriterGroup,
};

use super::{required, unknown};
use crate::v1;
use crate::v1::project_data::Data;

pub(super) fn sharing_to_wire(all: &DataSharing) -> BTreeMap<String, v1::Sharing> {
    let form = |sharing: &Sharing| v1::Sharing {
        origin: sharing.origin as u32,
        audience: sharing.audience as u32,
        peers: sharing.peers.iter().cloned().collect(),
    };
    all.iter().map(|(source, sharing)| (source.clone(), form(sharing))).collect()
}

pub(super) fn sharing_from_wire(all: BTreeMap<String, v1::Sharing>) -> Result<DataSharing, Fault> {
    all.into_iter().map(|(source, form)| Ok((source, form.try_into()?))).collect()
}

impl TryFrom<v1::Sharing> for Sharing {
    type Error = Fault;

    fn try_from(form: v1::Sharing) -> Result<Self, Fault> {
        let origin = match form.origin {
            0 => SharingOrigin::Unstated,
            1 => SharingOrigin::Command,
            2 => SharingOrigin::Files,
            other => return Err(unknown("sharing.origin", other as i32)),
        };
        let audience = match form.audience {
            0 => Audience::Peers,
            1 => Audience::Outsiders,
            other => return Err(unknown("sharing.audience", other as i32)),
        };
        Ok(Self { origin, audience, peers: form.peers.into_iter().collect() })
    }
}

impl From<&Claim> for v1::DataClaim {
    fn from(claim: &Claim) -> Self {
        let stack = match &claim.writer.group {
            Some(WriterGroup::Stack(name)) => name.clone(),
            Some(WriterGroup::Project(_)) | None => String::new(),
        };
        Self {
            owner: claim.owner.clone(),
            name: claim.writer.name.clone(),
            stack,
            shares_all: claim.writer.shares_all,
            slot: claim.slot,
            own_tasks: claim.own_tasks as u32,
            sharing: sharing_to_wire(&claim.sharing),
        }
    }
}

impl TryFrom<v1::DataClaim> for Claim {
    type Error = Fault;

    fn try_from(form: v1::DataClaim) -> Result<Self, Fault> {
        let own_tasks = match form.own_tasks {
            0 => OwnTasks::Replicas,
            1 => OwnTasks::One,
            2 => OwnTasks::Overlapping,
            other => return Err(unknown("data_claim.own_tasks", other as i32)),
        };
        let group = (!form.stack.is_empty()).then_some(WriterGroup::Stack(form.stack));
        Ok(Self {
            owner: form.owner,
            writer: Writer { name: form.name, group, shares_all: form.shares_all },
            slot: form.slot,
            own_tasks,
            sharing: sharing_from_wire(form.sharing)?,
            is_leaving: false,
        })
    }
}

impl From<ProjectData> for v1::ProjectData {
    fn from(ProjectData { data, project, container }: ProjectData) -> Self {
        let data = match data {
            DataName::Volume(name) => Data::Volume(name),
            DataName::Directory(path) => Data::Directory(path),
            DataName::Share(location) => Data::Share(location),
        };
        Self { data: Some(data), project, container }
    }
}

impl TryFrom<v1::ProjectData> for ProjectData {
    type Error = Fault;

    fn try_from(form: v1::ProjectData) -> Result<Self, Fault> {
        let data = match required(form.data, "project_data.data")? {
            Data::Volume(name) => DataName::Volume(name),
            Data::Directory(path) => DataName::Directory(path),
            Data::Share(location) => DataName::Share(location),
        };
        Ok(Self { data, project: form.project, container: form.container })
    }
}
