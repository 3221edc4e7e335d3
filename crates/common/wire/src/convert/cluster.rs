//! Conversions of the cluster's spec and record.

use base::Millis;
use types::{
    CaPhase, CaRotation, Cluster, ClusterSpec, ExternalCa, Fault, OutgoingCa, PortProtocol,
};

use super::encryption::ports;
use super::{id, malformed, required};
use crate::v1;

impl From<&ClusterSpec> for v1::ClusterSpec {
    fn from(spec: &ClusterSpec) -> Self {
        Self {
            labels: spec.labels.clone(),
            task_history_limit: spec.task_history_limit,
            dispatcher_heartbeat_ms: spec.dispatcher_heartbeat.0,
            certificate_expiry_ms: spec.certificate_expiry.0,
            snapshot_interval: spec.snapshot_interval,
            snapshots_kept: spec.snapshots_kept,
            down_grace_ms: spec.down_grace.0,
            autolock: spec.autolock,
            entries_kept: spec.entries_kept,
            force_rotate: spec.force_rotate,
            log_driver: spec.log_driver.as_ref().map(Into::into),
            external_cas: spec.external_cas.iter().map(Into::into).collect(),
        }
    }
}

impl From<v1::ClusterSpec> for ClusterSpec {
    fn from(spec: v1::ClusterSpec) -> Self {
        Self {
            labels: spec.labels,
            task_history_limit: spec.task_history_limit,
            dispatcher_heartbeat: Millis(spec.dispatcher_heartbeat_ms),
            certificate_expiry: Millis(spec.certificate_expiry_ms),
            snapshot_interval: spec.snapshot_interval,
            snapshots_kept: spec.snapshots_kept,
            down_grace: Millis(spec.down_grace_ms),
            autolock: spec.autolock,
            entries_kept: spec.entries_kept,
            force_rotate: spec.force_rotate,
            log_driver: spec.log_driver.map(Into::into),
            external_cas: spec.external_cas.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<&Cluster> for v1::Cluster {
    fn from(cluster: &Cluster) -> Self {
        let next_ports = cluster.next_ports.iter();
        let next_ports = next_ports.map(|(protocol, port)| (*protocol as u32, u32::from(*port)));
        Self {
            id: cluster.id.to_bytes().to_vec().into(),
            meta: Some(cluster.meta.into()),
            spec: Some((&cluster.spec).into()),
            ca_certificate: cluster.ca_certificate.clone(),
            ca_key: cluster.ca_key.clone(),
            worker_token: cluster.worker_token.clone(),
            manager_token: cluster.manager_token.clone(),
            unlock_key: cluster.unlock_key.clone(),
            trust: cluster.trust.clone(),
            succession: cluster.ca_rotation.as_deref().map(Into::into),
            format_level: cluster.format_level,
            epoch: cluster.epoch,
            data_path_port: cluster.data_path_port,
            encryption_ports: cluster.encryption_ports.map(u32::from).to_vec(),
            network_key_generation: cluster.network_key_generation,
            address_pools: cluster.address_pools.clone(),
            address_pool_mask: cluster.address_pool_mask,
            next_node_number: cluster.next_node_number,
            ula_prefix: cluster.ula_prefix.map_or_else(String::new, |net| net.to_string()),
            next_vni: cluster.next_vni,
            next_ports: next_ports.collect(),
            restored: cluster.restored.as_ref().map(|restored| v1::Restoration {
                incarnation: restored.incarnation,
                at: restored.at.0,
                index: restored.index,
                lineage: restored.lineage.clone(),
                rehearsal: restored.is_rehearsal,
                awaited: restored.awaited.iter().map(|node| crate::id_bytes(node.0)).collect(),
            }),
            forced: cluster.forced.as_ref().map(|forced| v1::ForcedCluster {
                at: forced.at.0,
                index: forced.index,
                awaited: forced.awaited.iter().map(|node| crate::id_bytes(node.0)).collect(),
            }),
            removals: removals_to_wire(&cluster.removals),
            unknown_writers: super::writable_data::unknown_writers_to_wire(
                &cluster.unknown_writers,
            ),
            backup_key: cluster.backup_key.0.clone(),
            former_backup_keys: cluster.former_backup_keys.iter().map(|it| it.0.clone()).collect(),
            backup_key_state: cluster.backup_key_state as i32,
            exported_trust: cluster.exported_trust.clone(),
            backup: cluster.backup.as_deref().map(Into::into),
            plugins: cluster.plugins.iter().map(Into::into).collect(),
            floating_ips: cluster.floating_ips.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::Cluster> for Cluster {
    type Error = Fault;

    fn try_from(cluster: v1::Cluster) -> Result<Self, Fault> {
        Ok(Self {
            id: id(&cluster.id, "cluster.id")?,
            meta: required(cluster.meta, "cluster.meta")?.into(),
            spec: required(cluster.spec, "cluster.spec")?.into(),
            ca_certificate: cluster.ca_certificate,
            ca_key: cluster.ca_key,
            worker_token: cluster.worker_token,
            manager_token: cluster.manager_token,
            unlock_key: cluster.unlock_key,
            trust: cluster.trust,
            restored: cluster.restored.map(restore_info).transpose()?,
            forced: cluster.forced.map(forced_info).transpose()?,
            removals: removals(&cluster.removals.unwrap_or_default())?.into(),
            unknown_writers: super::writable_data::unknown_writers(cluster.unknown_writers)?,
            backup_key: types::RedactedString(cluster.backup_key),
            former_backup_keys: Vec::from_iter(
                cluster.former_backup_keys.into_iter().map(types::RedactedString),
            ),
            backup_key_state: match cluster.backup_key_state {
                0 => types::BackupKeyState::Unsaved,
                1 => types::BackupKeyState::InUse,
                2 => types::BackupKeyState::Saved,
                3 => types::BackupKeyState::Imported,
                other => return Err(super::unknown("cluster.backup_key_state", other)),
            },
            exported_trust: cluster.exported_trust,
            backup: cluster.backup.map(|backup| Box::new(backup.into())),
            plugins: cluster.plugins.into_iter().map(Into::into).collect(),
            floating_ips: super::all(cluster.floating_ips)?,
            ca_rotation: cluster.succession.map(CaRotation::try_from).transpose()?.map(Box::new),
            format_level: cluster.format_level,
            epoch: cluster.epoch,
            data_path_port: cluster.data_path_port,
            encryption_ports: ports(&cluster.encryption_ports, "cluster.encryption_ports")?,
            network_key_generation: cluster.network_key_generation,
            address_pools: cluster.address_pools,
            address_pool_mask: cluster.address_pool_mask,
            next_node_number: cluster.next_node_number,
            ula_prefix: match cluster.ula_prefix.as_str() {
                "" => None,
                text => Some(
                    text.parse()
                        .map_err(|_| malformed("cluster.ula_prefix", "is not a valid prefix"))?,
                ),
            },
            next_vni: cluster.next_vni,
            next_ports: cluster.next_ports.into_iter().map(next_port).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&ExternalCa> for v1::ExternalCa {
    fn from(ca: &ExternalCa) -> Self {
        let ExternalCa { protocol, url, options, ca_certificate } = ca.clone();
        Self { protocol, url, options, ca_certificate }
    }
}

impl From<v1::ExternalCa> for ExternalCa {
    fn from(ca: v1::ExternalCa) -> Self {
        let v1::ExternalCa { protocol, url, options, ca_certificate } = ca;
        Self { protocol, url, options, ca_certificate }
    }
}

impl From<&CaRotation> for v1::Succession {
    fn from(rotation: &CaRotation) -> Self {
        let rotation = rotation.clone();
        let outgoing =
            rotation.outgoing.into_iter().map(|OutgoingCa { certificate, key, urls }| {
                v1::OutgoingCa { certificate, key: key.0, urls }
            });
        Self {
            certificate: rotation.certificate,
            key: rotation.key,
            link: rotation.cross_signed,
            worker_token: rotation.worker_token,
            manager_token: rotation.manager_token,
            trust_both: rotation.trust_both,
            trust: rotation.trust,
            phase: rotation.phase.map_or(0, |phase| phase as u32),
            outgoing: outgoing.collect(),
        }
    }
}

impl TryFrom<v1::Succession> for CaRotation {
    type Error = Fault;

    fn try_from(form: v1::Succession) -> Result<Self, Fault> {
        let phase = CaPhase::ALL.into_iter().find(|phase| *phase as u32 == form.phase);
        if phase.is_none() && form.phase != 0 {
            return Err(malformed("cluster.succession.phase", "is not known to this version"));
        }

        let outgoing =
            form.outgoing.into_iter().map(|v1::OutgoingCa { certificate, key, urls }| OutgoingCa {
                certificate,
                key: types::RedactedString(key),
                urls,
            });
        Ok(Self {
            certificate: form.certificate,
            key: form.key,
            cross_signed: form.link,
            worker_token: form.worker_token,
            manager_token: form.manager_token,
            trust_both: form.trust_both,
            trust: form.trust,
            phase,
            outgoing: outgoing.collect(),
        })
    }
}

fn next_port((protocol, port): (u32, u32)) -> Result<(PortProtocol, u16), Fault> {
    let known = i32::try_from(protocol).ok().and_then(PortProtocol::from_number);
    known
        .zip(u16::try_from(port).ok())
        .ok_or_else(|| malformed("cluster.next_ports", "is not known to this version"))
}

fn forced_info(form: v1::ForcedCluster) -> Result<types::ForcedInfo, Fault> {
    let awaited = super::ids(&form.awaited, "cluster.forced.awaited")?;
    Ok(types::ForcedInfo { at: base::Timestamp(form.at), index: form.index, awaited })
}

/// Returns `None` if there are none, because release 0.5 refuses even an empty unknown field.
fn removals_to_wire(removals: &types::Removals) -> Option<v1::Removals> {
    let node = |(id, at): &(types::NodeId, base::Timestamp)| v1::RemovedNode {
        id: crate::id_bytes(id.0),
        at: at.0,
    };
    (*removals != types::Removals::default()).then(|| v1::Removals {
        nodes: removals.nodes.iter().map(node).collect(),
        tasks: removals.tasks.iter().map(|task| crate::id_bytes(task.0)).collect(),
        services: removals.services.iter().map(|service| crate::id_bytes(service.0)).collect(),
    })
}

fn removals(form: &v1::Removals) -> Result<types::Removals, Fault> {
    let node = |form: &v1::RemovedNode| {
        Ok((crate::id(&form.id, "cluster.removals.nodes")?, base::Timestamp(form.at)))
    };
    Ok(types::Removals {
        nodes: form.nodes.iter().map(node).collect::<Result<_, Fault>>()?,
        tasks: super::ids(&form.tasks, "cluster.removals.tasks")?.into(),
        services: super::ids(&form.services, "cluster.removals.services")?.into(),
    })
}

fn restore_info(form: v1::Restoration) -> Result<types::RestoreInfo, Fault> {
    let v1::Restoration { incarnation, at, index, awaited, lineage, rehearsal } = form;
    Ok(types::RestoreInfo {
        incarnation,
        at: base::Timestamp(at),
        index,
        awaited: super::ids(&awaited, "cluster.restored.awaited")?,
        lineage,
        is_rehearsal: rehearsal,
    })
}
