//! Conversions of volume records and reports.

use base::{Millis, Timestamp};
use bytes::Bytes;
use types::lineage::Lineage;
use types::retained::RetainReason;
use types::{
    Fault, HandoverKind, LocalVolume, LossCause, LossGuard, NodeId, NodeVolumes, ReplicaReport,
    ReplicaState, RetainCause, ScrubStatus, Volume, VolumeHandover, VolumePhase, WriteLoss,
    WriterState,
};

use super::volume_job::{backups, backups_to_wire, job, job_to_wire, outcome, outcome_to_wire};
use super::{all, id, ids, optional_id, unknown};
use crate::{id_bytes, v1};

fn node(node: Option<NodeId>) -> Bytes {
    node.map(|node| id_bytes(node.0)).unwrap_or_default()
}

impl From<&Volume> for v1::Volume {
    fn from(volume: &Volume) -> Self {
        Self {
            id: id_bytes(volume.id.0),
            name: volume.name.clone(),
            version: volume.version,
            generation: volume.generation,
            home: node(volume.primary),
            holder: node(volume.standby),
            holder_is_whole: volume.standby_is_complete,
            former_standby: node(volume.former_standby),
            successor: node(volume.successor),
            was_copied: volume.was_replicated,
            phase: volume.phase as i32,
            labels: volume.labels.clone(),
            services: volume.services.iter().map(|id| id_bytes(id.0)).collect(),
            apart: volume.unrelated_services.iter().map(|id| id_bytes(id.0)).collect(),
            target: node(volume.target),
            accepts_loss: volume.accepts_loss,
            arrival: volume.handover.map(|arrival| v1::VolumeArrival {
                from: id_bytes(arrival.from.0),
                at: arrival.at.0,
                kind: arrival.kind as i32,
                copy_of: arrival.copy_of.map(|at| at.0),
                loss_ms: arrival.loss.map(|loss| loss.0),
                reverted: arrival.is_reverted,
            }),
            job: volume.job.clone().map(job_to_wire),
            outcome: volume.outcome.clone().map(outcome_to_wire),
            backup_tried: volume.backup_tried.0,
            backup_done: volume.backup_done.map(|at| at.0),
            backups: backups_to_wire(&volume.backups),
            loss_guard: volume.loss_guard as i32,
            losses: volume.losses.iter().map(Into::into).collect(),
            copied_to: volume.copied_to.iter().map(|id| id_bytes(id.0)).collect(),
            kept: volume.retained.as_ref().map(|reason| reason.text.clone()),
            kept_cause: volume.retained.as_ref().map_or(0, |reason| reason.cause as u32),
            qualifier: volume.qualifier.clone(),
            owners: volume.owners.clone(),
            has_data: volume.has_data,
            unprotected_until: volume.unprotected_until.map(|at| at.0),
        }
    }
}

impl TryFrom<v1::Volume> for Volume {
    type Error = Fault;

    fn try_from(form: v1::Volume) -> Result<Self, Fault> {
        let phase = VolumePhase::ALL.into_iter().find(|phase| *phase as i32 == form.phase);
        Ok(Self {
            id: id(&form.id, "id")?,
            name: form.name,
            version: form.version,
            generation: form.generation,
            primary: optional_id(&form.home, "home")?,
            standby: optional_id(&form.holder, "holder")?,
            standby_is_complete: form.holder_is_whole,
            former_standby: optional_id(&form.former_standby, "former_standby")?,
            successor: optional_id(&form.successor, "successor")?,
            was_replicated: form.was_copied,
            phase: phase.ok_or_else(|| unknown("phase", form.phase))?,
            labels: form.labels,
            services: ids(&form.services, "services")?,
            unrelated_services: ids(&form.apart, "apart")?,
            target: optional_id(&form.target, "target")?,
            accepts_loss: form.accepts_loss,
            handover: form.arrival.as_ref().map(handover).transpose()?,
            job: form.job.map(job).transpose()?,
            outcome: form.outcome.map(outcome),
            backup_tried: Timestamp(form.backup_tried),
            backup_done: form.backup_done.map(Timestamp),
            backups: form.backups.map(backups).unwrap_or_default(),
            losses: all(form.losses)?,
            copied_to: ids(&form.copied_to, "copied_to")?,
            retained: form.kept.map(|text| {
                RetainReason::from_parts(text, RetainCause::from_number(form.kept_cause))
            }),
            qualifier: form.qualifier,
            owners: form.owners,
            has_data: form.has_data,
            unprotected_until: form.unprotected_until.map(Timestamp),
            loss_guard: match form.loss_guard {
                0 => LossGuard::Off,
                1 => LossGuard::Requested,
                2 => LossGuard::Enforced,
                other => return Err(unknown("loss_guard", other)),
            },
        })
    }
}

impl From<&WriteLoss> for v1::WriteLoss {
    fn from(loss: &WriteLoss) -> Self {
        Self {
            at: loss.at.0,
            cause: loss.cause as i32,
            node: id_bytes(loss.node.0),
            since: loss.since.map(|at| at.0),
            span_ms: loss.span.map(|span| span.0),
            retained: loss.retained.clone(),
            dismissed: loss.is_dismissed,
            unverified: loss.is_unverified,
        }
    }
}

impl TryFrom<v1::WriteLoss> for WriteLoss {
    type Error = Fault;

    fn try_from(form: v1::WriteLoss) -> Result<Self, Fault> {
        let cause = LossCause::ALL.into_iter().find(|cause| *cause as i32 == form.cause);
        Ok(Self {
            at: Timestamp(form.at),
            cause: cause.ok_or_else(|| unknown("losses.cause", form.cause))?,
            node: id(&form.node, "losses.node")?,
            since: form.since.map(Timestamp),
            span: form.span_ms.map(Millis),
            retained: form.retained,
            is_dismissed: form.dismissed,
            is_unverified: form.unverified,
        })
    }
}

fn handover(form: &v1::VolumeArrival) -> Result<VolumeHandover, Fault> {
    let kind = match form.kind {
        1 => HandoverKind::Move,
        2 => HandoverKind::Failover,
        3 => HandoverKind::Empty,
        other => return Err(unknown("arrival.kind", other)),
    };
    Ok(VolumeHandover {
        from: id(&form.from, "arrival.from")?,
        at: Timestamp(form.at),
        kind,
        copy_of: form.copy_of.map(Timestamp),
        loss: form.loss_ms.map(Millis),
        is_reverted: form.reverted,
    })
}

impl From<NodeVolumes> for v1::NodeVolumes {
    fn from(report: NodeVolumes) -> Self {
        let local = |item: LocalVolume| v1::LocalVolume {
            name: item.name,
            labels: item.labels,
            size_bytes: item.size_bytes,
            external: item.is_external,
            empty: item.is_empty,
            data_elsewhere: item.has_data_elsewhere,
            kept_cause: item.retained_reason.as_ref().map_or(0, |reason| reason.cause as u32),
            kept: item.retained_reason.map(|reason| reason.text),
        };
        Self {
            free_bytes: report.free_bytes,
            local: report.local.into_iter().map(local).collect(),
            replicas: report.replicas.into_iter().map(Into::into).collect(),
            removed: report.removed.iter().map(|id| id_bytes(id.0)).collect(),
            runs_group_jobs: report.runs_group_jobs,
            ..Self::default()
        }
    }
}

impl TryFrom<v1::NodeVolumes> for NodeVolumes {
    type Error = Fault;

    fn try_from(form: v1::NodeVolumes) -> Result<Self, Fault> {
        let local = |item: v1::LocalVolume| LocalVolume {
            name: item.name,
            labels: item.labels,
            size_bytes: item.size_bytes,
            is_external: item.external,
            is_empty: item.empty,
            has_data_elsewhere: item.data_elsewhere,
            retained_reason: item.kept.map(|text| {
                RetainReason::from_parts(text, RetainCause::from_number(item.kept_cause))
            }),
        };
        Ok(Self {
            free_bytes: form.free_bytes,
            local: form.local.into_iter().map(local).collect(),
            replicas: all(form.replicas)?,
            removed: ids(&form.removed, "removed")?,
            runs_group_jobs: form.runs_group_jobs,
        })
    }
}

impl From<ReplicaReport> for v1::ReplicaReport {
    fn from(report: ReplicaReport) -> Self {
        let (state, holder, version) = match report.state {
            ReplicaState::Open => (1, None, 0),
            ReplicaState::CaughtUp { holder } => (2, Some(holder), 0),
            ReplicaState::Sealed { version } => (3, None, version),
            ReplicaState::Partial => (4, None, 0),
            ReplicaState::Complete => (5, None, 0),
        };
        Self {
            id: id_bytes(report.id.0),
            name: report.name,
            generation: report.generation,
            state,
            holder: node(holder),
            version,
            copy_age_ms: report.copy_age.map(|time| time.0),
            home_silence_ms: report.primary_silence.map(|time| time.0),
            pause_ms: report.pause.map(|time| time.0),
            round_bytes: report.sync_bytes,
            problem: report.problem,
            remark: report.remark,
            copy_of: report.synced_at.map(|at| at.0),
            outcome: report.outcome.map(outcome_to_wire),
            failure: report.failure,
            writers: report.writers as i32,
            lineage: report.lineage.to_bytes().into(),
            disk_full: report.is_disk_full,
            missing_image: report.missing_image,
            fetching_image: report.is_fetching_image,
            disk: report.disk as i32,
            kept_max_loss_ms: report.kept_max_loss.map(|time| time.0),
            resuming: report.is_resuming,
            enforced_loss_ms: report.enforced_loss.map(|time| time.0),
            scrub: report.scrub.map(|scrub| v1::Scrub {
                verified_age_ms: scrub.verified_age.map(|time| time.0),
                damaged_blocks: scrub.damaged_blocks,
            }),
        }
    }
}

impl TryFrom<v1::ReplicaReport> for ReplicaReport {
    type Error = Fault;

    fn try_from(form: v1::ReplicaReport) -> Result<Self, Fault> {
        let state = match form.state {
            1 => ReplicaState::Open,
            2 => ReplicaState::CaughtUp { holder: id(&form.holder, "holder")? },
            3 => ReplicaState::Sealed { version: form.version },
            4 => ReplicaState::Partial,
            5 => ReplicaState::Complete,
            other => return Err(unknown("state", other)),
        };
        Ok(Self {
            id: id(&form.id, "id")?,
            name: form.name,
            generation: form.generation,
            state,
            copy_age: form.copy_age_ms.map(Millis),
            primary_silence: form.home_silence_ms.map(Millis),
            pause: form.pause_ms.map(Millis),
            sync_bytes: form.round_bytes,
            problem: form.problem,
            remark: form.remark,
            synced_at: form.copy_of.map(Timestamp),
            outcome: form.outcome.map(outcome),
            failure: form.failure,
            writers: match form.writers {
                1 => WriterState::Idle,
                2 => WriterState::Held,
                _ => WriterState::Active,
            },
            lineage: Lineage::from_bytes(&form.lineage),
            is_disk_full: form.disk_full,
            missing_image: form.missing_image,
            is_fetching_image: form.fetching_image,
            disk: match form.disk {
                1 => types::DiskActivity::Stalled,
                2 => types::DiskActivity::Unleased,
                3 => types::DiskActivity::Hung,
                _ => types::DiskActivity::Working,
            },
            kept_max_loss: form.kept_max_loss_ms.map(Millis),
            is_resuming: form.resuming,
            enforced_loss: form.enforced_loss_ms.map(Millis),
            scrub: form.scrub.map(|scrub| ScrubStatus {
                verified_age: scrub.verified_age_ms.map(Millis),
                damaged_blocks: scrub.damaged_blocks,
            }),
        })
    }
}
