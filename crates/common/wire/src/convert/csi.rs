//! Converts the records, orders and reports of cluster volumes.

use base::{Millis, Timestamp};
use types::csi::{
    CsiAccessMode, CsiAttachment, CsiAttachmentState, CsiBlockOptions, CsiCapacity, CsiClaim,
    CsiDisk, CsiDriverInfo, CsiMountOptions, CsiMountReport, CsiMountRequest, CsiMountState,
    CsiOrder, CsiOrders, CsiPhase, CsiReport, CsiScope, CsiSecret, CsiSharing, CsiSpec,
    CsiTopology, CsiTopologyRequirement, CsiVolume, CsiVolumeRequest,
};
use types::{Availability, Fault, NodeId, RedactedString};

use super::{all, id, malformed, required};
use crate::{id_bytes, v1};

impl From<CsiVolume> for v1::CsiVolume {
    fn from(volume: CsiVolume) -> Self {
        let CsiVolumeRequest { name, driver, options, labels, spec } = volume.request;
        let disk = |disk: CsiDisk| v1::CsiDisk {
            handle: disk.handle,
            capacity_bytes: disk.capacity_bytes,
            context: disk.context,
            topology: topologies_to_wire(disk.topology),
            detachable: disk.is_detachable,
        };
        let claim = |claim: CsiClaim| v1::CsiClaim {
            task: id_bytes(claim.task.0),
            node: id_bytes(claim.node.0),
            mount: claim.mount,
            writer: claim.is_writer,
            lease_ms: claim.lease.map(|lease| lease.0),
        };

        Self {
            id: id_bytes(volume.id.0),
            version: volume.version,
            spec_version: volume.spec_version,
            created: volume.created.0,
            updated: volume.updated.0,
            name,
            driver,
            options,
            labels,
            spec: Some(spec.into()),
            phase: volume.phase as u32,
            disk: volume.disk.map(disk),
            error: volume.error,
            claims: volume.claims.into_iter().map(claim).collect(),
            attachments: volume.attachments.into_iter().map(attachment_to_wire).collect(),
        }
    }
}

impl TryFrom<v1::CsiVolume> for CsiVolume {
    type Error = Fault;

    fn try_from(form: v1::CsiVolume) -> Result<Self, Fault> {
        let disk = |disk: v1::CsiDisk| CsiDisk {
            handle: disk.handle,
            capacity_bytes: disk.capacity_bytes,
            context: disk.context,
            topology: topologies_from_wire(disk.topology),
            is_detachable: disk.detachable,
        };
        let phase = CsiPhase::ALL.into_iter().find(|phase| *phase as u32 == form.phase);
        let attachments = form.attachments.into_iter().map(attachment_from_wire);

        Ok(Self {
            id: id(&form.id, "csi_volume.id")?,
            version: form.version,
            spec_version: form.spec_version,
            created: Timestamp(form.created),
            updated: Timestamp(form.updated),
            request: CsiVolumeRequest {
                name: form.name,
                driver: form.driver,
                options: form.options,
                labels: form.labels,
                spec: required(form.spec, "csi_volume.spec")?.try_into()?,
            },
            phase: known(phase, "csi_volume.phase")?,
            disk: form.disk.map(disk),
            error: form.error,
            claims: all(form.claims)?,
            attachments: attachments.collect::<Result<_, _>>()?,
        })
    }
}

impl TryFrom<v1::CsiClaim> for CsiClaim {
    type Error = Fault;

    fn try_from(form: v1::CsiClaim) -> Result<Self, Fault> {
        Ok(Self {
            task: id(&form.task, "csi_claim.task")?,
            node: id(&form.node, "csi_claim.node")?,
            mount: form.mount,
            is_writer: form.writer,
            lease: form.lease_ms.map(Millis),
        })
    }
}

impl From<CsiSpec> for v1::CsiSpec {
    fn from(spec: CsiSpec) -> Self {
        let secret = |CsiSecret { key, secret }| v1::CsiSecret { key, secret };
        Self {
            group: spec.group,
            access_mode: Some(spec.access_mode.into()),
            requisite: topologies_to_wire(spec.topology.requisite),
            preferred: topologies_to_wire(spec.topology.preferred),
            required_bytes: spec.capacity.required_bytes,
            limit_bytes: spec.capacity.limit_bytes,
            secrets: spec.secrets.into_iter().map(secret).collect(),
            availability: spec.availability.name().to_owned(),
        }
    }
}

impl TryFrom<v1::CsiSpec> for CsiSpec {
    type Error = Fault;

    fn try_from(form: v1::CsiSpec) -> Result<Self, Fault> {
        let secret = |v1::CsiSecret { key, secret }| CsiSecret { key, secret };
        Ok(Self {
            group: form.group,
            access_mode: required(form.access_mode, "csi_spec.access_mode")?.try_into()?,
            topology: CsiTopologyRequirement {
                requisite: topologies_from_wire(form.requisite),
                preferred: topologies_from_wire(form.preferred),
            },
            capacity: CsiCapacity {
                required_bytes: form.required_bytes,
                limit_bytes: form.limit_bytes,
            },
            secrets: form.secrets.into_iter().map(secret).collect(),
            availability: known(Availability::from_name(&form.availability), "availability")?,
        })
    }
}

impl From<CsiAccessMode> for v1::CsiAccessMode {
    fn from(mode: CsiAccessMode) -> Self {
        let CsiMountOptions { fs_type, mount_flags } = mode.mount.unwrap_or_default();
        Self {
            scope: mode.scope.name().to_owned(),
            sharing: mode.sharing.name().to_owned(),
            block: mode.block.is_some(),
            fs_type,
            mount_flags,
        }
    }
}

impl TryFrom<v1::CsiAccessMode> for CsiAccessMode {
    type Error = Fault;

    fn try_from(form: v1::CsiAccessMode) -> Result<Self, Fault> {
        let options = CsiMountOptions { fs_type: form.fs_type, mount_flags: form.mount_flags };
        Ok(Self {
            scope: known(CsiScope::from_name(&form.scope), "access_mode.scope")?,
            sharing: known(CsiSharing::from_name(&form.sharing), "access_mode.sharing")?,
            mount: (!form.block).then_some(options),
            block: form.block.then_some(CsiBlockOptions {}),
        })
    }
}

impl From<CsiOrders> for v1::CsiOrders {
    fn from(orders: CsiOrders) -> Self {
        let request = |request: CsiMountRequest| v1::CsiMountRequest {
            driver: request.driver,
            handle: request.handle,
            access_mode: Some(request.access_mode.into()),
            read_only: request.is_read_only,
            volume_context: request.volume_context,
            publish_context: request.publish_context,
            secrets: request.secrets.into_iter().map(|(key, value)| (key, value.0)).collect(),
        };
        let order = |order: CsiOrder| v1::CsiOrder {
            volume: id_bytes(order.volume.0),
            name: order.name,
            serial: order.serial,
            wanted: order.is_wanted,
            claims: (order.claims.into_iter())
                .map(|(task, mount)| v1::CsiTaskMount { task: id_bytes(task.0), mount })
                .collect(),
            request: order.request.map(request),
        };

        Self { restore: orders.restore, volumes: orders.volumes.into_iter().map(order).collect() }
    }
}

impl TryFrom<v1::CsiOrders> for CsiOrders {
    type Error = Fault;

    fn try_from(form: v1::CsiOrders) -> Result<Self, Fault> {
        Ok(Self { restore: form.restore, volumes: all(form.volumes)? })
    }
}

impl TryFrom<v1::CsiOrder> for CsiOrder {
    type Error = Fault;

    fn try_from(form: v1::CsiOrder) -> Result<Self, Fault> {
        let claim = |it: &v1::CsiTaskMount| Ok((id(&it.task, "csi_order.task")?, it.mount));
        Ok(Self {
            volume: id(&form.volume, "csi_order.volume")?,
            name: form.name,
            serial: form.serial,
            is_wanted: form.wanted,
            claims: form.claims.iter().map(claim).collect::<Result<_, Fault>>()?,
            request: form.request.map(TryInto::try_into).transpose()?,
        })
    }
}

impl TryFrom<v1::CsiMountRequest> for CsiMountRequest {
    type Error = Fault;

    fn try_from(form: v1::CsiMountRequest) -> Result<Self, Fault> {
        let secrets = form.secrets.into_iter().map(|(key, value)| (key, RedactedString(value)));
        Ok(Self {
            driver: form.driver,
            handle: form.handle,
            access_mode: required(form.access_mode, "csi_order.access_mode")?.try_into()?,
            is_read_only: form.read_only,
            volume_context: form.volume_context,
            publish_context: form.publish_context,
            secrets: secrets.collect(),
        })
    }
}

/// An empty report is left out, because managers below format level 5 don't know the field.
pub(super) fn report_to_wire(report: &CsiReport) -> Option<v1::CsiReport> {
    let driver = |driver: &CsiDriverInfo| v1::CsiDriverInfo {
        plugin: driver.plugin.clone(),
        node_id: driver.node_id.clone(),
        volumes_max: driver.volumes_max,
        topology: driver.topology.segments.clone(),
        stopped: driver.is_stopped,
        since: driver.since,
    };
    let mount = |mount: &CsiMountReport| v1::CsiMountReport {
        volume: id_bytes(mount.volume.0),
        serial: mount.serial,
        state: mount.state as u32,
        error: mount.error.clone(),
    };

    (*report != CsiReport::default()).then(|| v1::CsiReport {
        drivers: report.drivers.iter().map(driver).collect(),
        mounts: report.mounts.iter().map(mount).collect(),
        restore: report.restore,
    })
}

pub(super) fn report_from_wire(form: v1::CsiReport) -> CsiReport {
    let driver = |form: v1::CsiDriverInfo| CsiDriverInfo {
        plugin: form.plugin,
        node_id: form.node_id,
        volumes_max: form.volumes_max,
        topology: CsiTopology { segments: form.topology },
        is_stopped: form.stopped,
        since: form.since,
    };
    let mount = |form: v1::CsiMountReport| {
        let state = CsiMountState::ALL.into_iter().find(|state| *state as u32 == form.state);
        Some(CsiMountReport {
            volume: id(&form.volume, "volume").ok()?,
            serial: form.serial,
            // A state from a later release must never count as proof of an unmount.
            state: state.unwrap_or(CsiMountState::Mounted),
            error: form.error,
        })
    };

    CsiReport {
        drivers: form.drivers.into_iter().map(driver).collect(),
        mounts: form.mounts.into_iter().filter_map(mount).collect(),
        restore: form.restore,
    }
}

fn attachment_to_wire((node, attachment): (NodeId, CsiAttachment)) -> v1::CsiAttachment {
    v1::CsiAttachment {
        node: id_bytes(node.0),
        serial: attachment.serial,
        driver_node: attachment.driver_node,
        state: attachment.state as u32,
        read_only: attachment.is_read_only,
        context: attachment.context,
        lease_ms: attachment.lease.map(|lease| lease.0),
        error: attachment.error,
    }
}

fn attachment_from_wire(form: v1::CsiAttachment) -> Result<(NodeId, CsiAttachment), Fault> {
    let state = CsiAttachmentState::ALL.into_iter().find(|state| *state as u32 == form.state);
    let attachment = CsiAttachment {
        serial: form.serial,
        driver_node: form.driver_node,
        state: known(state, "csi_attachment.state")?,
        is_read_only: form.read_only,
        context: form.context,
        lease: form.lease_ms.map(Millis),
        error: form.error,
    };
    Ok((id(&form.node, "csi_attachment.node")?, attachment))
}

fn topologies_to_wire(list: Vec<CsiTopology>) -> Vec<v1::CsiTopology> {
    list.into_iter().map(|CsiTopology { segments }| v1::CsiTopology { segments }).collect()
}

fn topologies_from_wire(list: Vec<v1::CsiTopology>) -> Vec<CsiTopology> {
    list.into_iter().map(|v1::CsiTopology { segments }| CsiTopology { segments }).collect()
}

fn known<T>(value: Option<T>, field: &str) -> Result<T, Fault> {
    value.ok_or_else(|| malformed(field, "has a value that is not known to this version"))
}
