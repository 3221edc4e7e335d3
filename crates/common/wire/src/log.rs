//! Encodes the proposals and snapshots in the managers' Raft log.
//!
//! An unknown field is an error, never skipped, so an older manager can't silently diverge. This is
//! detected by re-encoding: the result must be as long as the input.

mod alerts;
mod git_follows;
mod history;
mod network;
mod records;
mod recovery;
mod rollout;
mod sign_in;
mod snapshot;
mod stacks;

use std::net::IpAddr;
use std::sync::Arc;

use base::Timestamp;
use bytes::Bytes;
use prost::Message;
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Quarantined};
use types::limits::FORMAT_LEVEL;
use types::{ErrorCode, Fault, NodeId, PortProtocol, SlotKey, TaskId};

use crate::store_v1 as form;
use crate::store_v1::change::Change as Form;
use crate::store_v1::resting::What;
use crate::{id as identity, id_bytes};

pub use snapshot::{RECORD_BYTES_MAX, decode_snapshot, encode_snapshot};

/// The format of proposals. It is the same at higher format levels, because the entry that raises
/// the level comes first and stops any manager that doesn't support it.
pub const FORMAT: u32 = 1;

/// Why this version can't read stored data.
#[derive(Debug, thiserror::Error)]
pub enum StorageFormatError {
    /// Damaged, or not ours.
    #[error("stored message cannot be decoded")]
    Decode(#[from] prost::DecodeError),
    /// Written by a newer version: run that one.
    #[error("stored format is {found}, but this version reads only up to {FORMAT_LEVEL}")]
    Format { found: u32 },
    /// Written by a newer version: run that one.
    #[error("stored message has fields that this version does not know")]
    Unknown,
    #[error("stored message is not valid: {0}")]
    Invalid(#[from] Fault),
    #[error("snapshot is damaged: {0}")]
    Snapshot(#[from] state::RestoreError),
    #[error("snapshot is truncated")]
    Truncated,
    #[error("cannot read the snapshot")]
    Read(#[source] std::io::Error),
}

/// Decodes a message of which this version must know every field.
fn decode_exact<M: Message + Default>(bytes: &[u8]) -> Result<M, StorageFormatError> {
    let message = M::decode(bytes)?;
    if message.encoded_len() != bytes.len() {
        return Err(StorageFormatError::Unknown);
    }
    Ok(message)
}

fn stored_fault(problem: &str) -> Fault {
    Fault::new(ErrorCode::Internal, problem)
}

/// Converts a field that must be present.
fn needed<F, T: TryFrom<F, Error = Fault>>(form: Option<F>, field: &str) -> Result<T, Fault> {
    form.ok_or_else(|| Fault::invalid(field, "is missing"))?.try_into()
}

/// Like [`needed`], for a conversion that can't fail.
fn needed_plain<F, T: From<F>>(form: Option<F>, field: &str) -> Result<T, Fault> {
    form.map(T::from).ok_or_else(|| Fault::invalid(field, "is missing"))
}

/// The bytes of a proposal.
#[must_use]
pub fn encode_proposal(proposal: &Proposal) -> Vec<u8> {
    let atom = |atom: &ChangeSet| form::ChangeSet {
        changes: atom.changes.iter().filter_map(change_to_wire).collect(),
        author: atom.author as u32,
    };
    let raised = |atom: &&ChangeSet| match atom.changes.as_slice() {
        [Change::RaiseFormatLevel(level)] => Some(*level),
        _ => None,
    };
    let message = form::Proposal {
        format: FORMAT,
        time: proposal.time.0,
        raise_format_level: proposal
            .change_sets
            .iter()
            .filter_map(|atom| raised(&atom))
            .max()
            .unwrap_or(0),
        atoms: proposal
            .change_sets
            .iter()
            .filter(|atom| raised(atom).is_none())
            .map(atom)
            .collect(),
        caller: proposal.caller.clone(),
        deploy: proposal.deploy.clone(),
        client: proposal.client.clone(),
    };
    message.encode_to_vec()
}

/// A proposal from its bytes; an error means that this manager must stop.
pub fn decode_proposal(bytes: &[u8]) -> Result<Proposal, StorageFormatError> {
    let message: form::Proposal = decode_exact(bytes)?;
    if message.format != FORMAT {
        return Err(StorageFormatError::Format { found: message.format });
    }
    if message.raise_format_level > FORMAT_LEVEL {
        return Err(StorageFormatError::Format { found: message.raise_format_level });
    }
    let atom = |atom: form::ChangeSet| -> Result<ChangeSet, Fault> {
        let author = ChangeAuthor::from_number(atom.author).ok_or(stored_fault("is unknown"))?;
        let changes = atom.changes.into_iter().map(change_from_wire).collect::<Result<_, _>>()?;
        Ok(ChangeSet { author, changes })
    };
    let mut change_sets: Vec<ChangeSet> =
        message.atoms.into_iter().map(atom).collect::<Result<_, _>>()?;
    if message.raise_format_level > 0 {
        let change = Change::RaiseFormatLevel(message.raise_format_level);
        change_sets.push(ChangeSet::one(ChangeAuthor::Cluster, change));
    }
    let time = Timestamp(message.time);
    let form::Proposal { caller, deploy, client, .. } = message;
    Ok(Proposal { time, change_sets, caller, deploy, client })
}

fn pack_tasks(ids: impl Iterator<Item = TaskId>) -> Bytes {
    ids.flat_map(TaskId::to_bytes).collect::<Vec<u8>>().into()
}

fn unpack<T>(packed: &[u8], item: fn(&[u8]) -> Option<T>) -> Result<Vec<T>, Fault> {
    let (ids, []) = packed.as_chunks::<16>() else {
        return Err(stored_fault("is not a list of IDs"));
    };
    ids.iter().map(|id| item(id).ok_or(stored_fault("contains an invalid ID"))).collect()
}

/// Returns `None` for a change that the proposal itself encodes.
fn change_to_wire(change: &Change) -> Option<form::Change> {
    let form = match change {
        Change::RaiseFormatLevel(_) => return None,
        Change::CreateCluster(cluster) => Form::CreateCluster((&**cluster).into()),
        Change::UpdateCluster { expect, spec } => Form::UpdateCluster(form::UpdateClusterSpec {
            expect: *expect,
            spec: Some((&**spec).into()),
        }),
        Change::RotateNetworkKey { expect } => Form::RotateNetworkKey(*expect),
        Change::AddAddressPools(pools) => {
            Form::AddAddressPools(form::AddressPools { pools: pools.clone() })
        }
        Change::SetJoinTokens { worker, manager } => Form::SetJoinTokens(form::SetJoinTokens {
            worker: worker.clone(),
            manager: manager.clone(),
        }),
        Change::SetUnlockKey(key) => Form::SetUnlockKey(key.clone()),
        Change::BeginCaRotation(next) => Form::BeginSuccession((&**next).into()),
        Change::FinishCaRotation { trust } => Form::EndSuccession(trust.clone()),
        Change::CreateNode(node) => Form::CreateNode((&**node).into()),
        Change::UpdateNode { id, expect, spec } => Form::UpdateNode(form::UpdateNodeSpec {
            id: id_bytes(id.0),
            expect: *expect,
            spec: Some(spec.into()),
        }),
        Change::DescribeNode { id, description } => {
            let description = Some((&**description).into());
            Form::DescribeNode(form::SetNodeDescription { id: id_bytes(id.0), description })
        }
        Change::SetNodeStatus { id, status } => Form::SetNodeStatus(form::SetNodeStatus {
            id: id_bytes(id.0),
            status: Some(status.into()),
        }),
        Change::SetNodeRole { id, role } => {
            Form::SetNodeRole(form::SetNodeRole { id: id_bytes(id.0), role: *role as i32 })
        }
        Change::SetNodeManager { id, manager } => Form::SetNodeManager(form::SetNodeManager {
            id: id_bytes(id.0),
            manager: manager.as_ref().map(Into::into),
        }),
        Change::SetNodeNumber { id, number } => {
            Form::SetNodeNumber(form::SetNodeNumber { id: id_bytes(id.0), number: *number })
        }
        Change::SetNodeCertificate { id, expires } => {
            let expires_at = expires.0;
            Form::SetNodeCertificate(form::SetNodeCertificate { id: id_bytes(id.0), expires_at })
        }
        Change::RemoveNode(id) => Form::RemoveNode(id_bytes(id.0)),
        other => service_change_to_wire(other),
    };
    Some(form::Change { change: Some(form) })
}

fn service_change_to_wire(change: &Change) -> Form {
    match change {
        Change::CreateService { id, spec } => Form::CreateService(form::CreateService {
            id: id_bytes(id.0),
            spec: Some((&**spec).into()),
        }),
        Change::UpdateService { id, expect, spec } => Form::UpdateService(form::UpdateService {
            id: id_bytes(id.0),
            expect: *expect,
            spec: Some((&**spec).into()),
        }),
        Change::RemoveService(id) => Form::RemoveService(id_bytes(id.0)),
        Change::SetUpdateStatus { id, expect, status } => {
            let status = status.as_ref().map(Into::into);
            Form::SetUpdateStatus(form::SetUpdateStatus {
                id: id_bytes(id.0),
                expect: *expect,
                status,
            })
        }
        Change::RollBack { id, expect, status, forget } => Form::RollBack(form::RollBack {
            id: id_bytes(id.0),
            expect: *expect,
            status: Some(status.into()),
            forget: *forget,
        }),
        Change::StepHold { id, expect, step } => Form::StepHold(form::StepHold {
            id: id_bytes(id.0),
            expect: *expect,
            step: Some(step.into()),
        }),
        Change::SetRollout(it) => Form::SetRollout(rollout::to_wire(it).into()),
        Change::SetScale { id, expect, scale } => Form::SetScale(form::SetScale {
            id: id_bytes(id.0),
            expect: *expect,
            scale: Some((*scale).into()),
        }),
        Change::RunJob(id) => Form::RunJob(id_bytes(id.0)),
        Change::SetJobRun { id, run } => {
            Form::SetJobRun(form::SetJobRun { id: id_bytes(id.0), run: Some(run.into()) })
        }
        Change::SetRebalance { id, balance } => {
            let balance = balance.map(Into::into);
            Form::SetBalance(form::SetBalance { id: id_bytes(id.0), balance })
        }
        Change::SetReason { service, decider, reason } => Form::SetReason(form::SetReason {
            service: id_bytes(service.0),
            decider: decider.clone(),
            reason: reason.as_ref().map(Into::into),
        }),
        Change::CreateTasks { service, revision, seed, desired, slots, nodes } => {
            let range = |(first, last): &(u32, u32)| form::SlotRange { first: *first, last: *last };
            Form::CreateTasks(form::CreateTasks {
                service: id_bytes(service.0),
                revision: *revision,
                seed: Bytes::copy_from_slice(&seed.to_be_bytes()),
                desired: *desired as i32,
                slots: slots.iter().map(range).collect(),
                nodes: nodes.iter().map(|node| id_bytes(node.0)).collect(),
            })
        }
        other => task_change_to_wire(other),
    }
}

fn task_change_to_wire(change: &Change) -> Form {
    match change {
        Change::AdmitTasks(ids) => {
            Form::AdmitTasks(form::Tasks { ids: pack_tasks(ids.iter().copied()) })
        }
        Change::RemoveTasks(ids) => {
            Form::RemoveTasks(form::Tasks { ids: pack_tasks(ids.iter().copied()) })
        }
        Change::AssignTasks(pairs) => Form::AssignTasks(form::AssignTasks {
            tasks: pack_tasks(pairs.iter().map(|(task, _)| *task)),
            nodes: pairs.iter().flat_map(|(_, node)| node.to_bytes()).collect::<Vec<u8>>().into(),
        }),
        Change::SetDesiredState { desired, tasks } => Form::DesireTasks(form::DesireTasks {
            desired: *desired as i32,
            ids: pack_tasks(tasks.iter().copied()),
        }),
        Change::ReportTasks(reports) => {
            let report = |(id, status): &(TaskId, types::TaskStatus)| form::ReportTask {
                id: id_bytes(id.0),
                status: Some(status.into()),
            };
            Form::ReportTasks(form::ReportTasks { reports: reports.iter().map(report).collect() })
        }
        Change::SetRestartHistory { service, slot, tally } => {
            Form::SetTally(restart_history_to_wire(*service, *slot, tally.as_ref()))
        }
        Change::CreateSecretOrConfig { id, kind, spec } => Form::CreateData(form::CreateData {
            id: id_bytes(id.0),
            kind: *kind as u32,
            spec: Some((&**spec).into()),
        }),
        Change::UpdateSecretOrConfig { id, expect, spec } => Form::UpdateData(form::UpdateData {
            id: id_bytes(id.0),
            expect: *expect,
            spec: Some((&**spec).into()),
        }),
        Change::RemoveSecretOrConfig(id) => Form::RemoveData(id_bytes(id.0)),
        Change::SetImage(image) => Form::SetImage(image.as_ref().into()),
        Change::SetImageReplicas { key: (name, id), keepers } => Form::KeepImage(form::KeepImage {
            name: name.clone(),
            id: id.clone(),
            keepers: keepers.iter().map(|node| id_bytes(node.0)).collect(),
        }),
        Change::RemoveImage((name, id)) => {
            Form::RemoveImage(crate::v1::ImageKey { name: name.clone(), id: id.clone() })
        }
        other => recovery::change_to_wire(other),
    }
}

fn restart_history_to_wire(
    service: types::ServiceId,
    slot: SlotKey,
    tally: Option<&types::RestartHistory>,
) -> form::SetTally {
    let (slot, node) = match slot {
        SlotKey::Replica(number) => (number, Bytes::new()),
        SlotKey::Node(node) => (0, id_bytes(node.0)),
    };
    let tally = tally.map(|tally| form::Tally {
        revision: tally.revision,
        attempts: tally.attempts,
        times: tally.times.iter().map(|at| at.0).collect(),
        resume_at: tally.resume_at.0,
        periodic: tally.is_periodic,
    });
    form::SetTally { service: id_bytes(service.0), slot, node, tally }
}

type RestartHistoryParts = (types::ServiceId, SlotKey, Option<types::RestartHistory>);

fn restart_history_from_wire(form: form::SetTally) -> Result<RestartHistoryParts, Fault> {
    let slot = match form.slot {
        0 => SlotKey::Node(identity(&form.node, "node")?),
        number => SlotKey::Replica(number),
    };
    let tally = form.tally.map(|tally| types::RestartHistory {
        revision: tally.revision,
        attempts: tally.attempts,
        times: tally.times.into_iter().map(Timestamp).collect(),
        resume_at: Timestamp(tally.resume_at),
        is_periodic: tally.periodic,
    });
    Ok((identity(&form.service, "service")?, slot, tally))
}

fn change_from_wire(form: form::Change) -> Result<Change, Fault> {
    let form = form.change.ok_or(stored_fault("is a change that this version does not know"))?;
    Ok(match form {
        Form::CreateCluster(cluster) => Change::CreateCluster(Box::new(cluster.try_into()?)),
        Form::UpdateCluster(f) => Change::UpdateCluster {
            expect: f.expect,
            spec: Box::new(needed_plain(f.spec, "spec")?),
        },
        Form::AddAddressPools(f) => Change::AddAddressPools(f.pools),
        Form::RotateNetworkKey(expect) => Change::RotateNetworkKey { expect },
        Form::SetJoinTokens(f) => Change::SetJoinTokens { worker: f.worker, manager: f.manager },
        Form::SetUnlockKey(key) => Change::SetUnlockKey(key),
        Form::BeginSuccession(next) => Change::BeginCaRotation(Box::new(next.try_into()?)),
        Form::EndSuccession(trust) => Change::FinishCaRotation { trust },
        Form::CreateNode(node) => Change::CreateNode(Box::new(node.try_into()?)),
        Form::UpdateNode(f) => Change::UpdateNode {
            id: identity(&f.id, "id")?,
            expect: f.expect,
            spec: needed(f.spec, "spec")?,
        },
        Form::DescribeNode(f) => Change::DescribeNode {
            id: identity(&f.id, "id")?,
            description: Box::new(needed_plain(f.description, "description")?),
        },
        Form::SetNodeStatus(f) => Change::SetNodeStatus {
            id: identity(&f.id, "id")?,
            status: needed(f.status, "status")?,
        },
        Form::SetNodeRole(f) => Change::SetNodeRole {
            id: identity(&f.id, "id")?,
            role: crate::convert::role(f.role, "role")?,
        },
        Form::SetNodeManager(f) => Change::SetNodeManager {
            id: identity(&f.id, "id")?,
            manager: f.manager.map(Into::into),
        },
        Form::SetNodeNumber(f) => {
            Change::SetNodeNumber { id: identity(&f.id, "id")?, number: f.number }
        }
        Form::SetNodeCertificate(f) => Change::SetNodeCertificate {
            id: identity(&f.id, "id")?,
            expires: Timestamp(f.expires_at),
        },
        Form::RemoveNode(id) => Change::RemoveNode(identity(&id, "id")?),
        other => service_change_from_wire(other)?,
    })
}

fn service_change_from_wire(form: Form) -> Result<Change, Fault> {
    Ok(match form {
        Form::CreateService(f) => Change::CreateService {
            id: identity(&f.id, "id")?,
            spec: Arc::new(needed(f.spec, "spec")?),
        },
        Form::UpdateService(f) => Change::UpdateService {
            id: identity(&f.id, "id")?,
            expect: f.expect,
            spec: Arc::new(needed(f.spec, "spec")?),
        },
        Form::RemoveService(id) => Change::RemoveService(identity(&id, "id")?),
        Form::SetUpdateStatus(f) => Change::SetUpdateStatus {
            id: identity(&f.id, "id")?,
            expect: f.expect,
            status: f.status.map(TryInto::try_into).transpose()?,
        },
        Form::RollBack(f) => Change::RollBack {
            id: identity(&f.id, "id")?,
            expect: f.expect,
            status: needed(f.status, "status")?,
            forget: f.forget,
        },
        Form::StepHold(f) => Change::StepHold {
            id: identity(&f.id, "id")?,
            expect: f.expect,
            step: needed(f.step, "step")?,
        },
        Form::SetRollout(f) => Change::SetRollout(Box::new(rollout::from_wire(*f)?)),
        Form::SetScale(f) => Change::SetScale {
            id: identity(&f.id, "id")?,
            expect: f.expect,
            scale: needed_plain(f.scale, "scale")?,
        },
        Form::RunJob(id) => Change::RunJob(identity(&id, "id")?),
        Form::SetJobRun(f) => {
            Change::SetJobRun { id: identity(&f.id, "id")?, run: needed_plain(f.run, "run")? }
        }
        Form::SetBalance(f) => {
            Change::SetRebalance { id: identity(&f.id, "id")?, balance: f.balance.map(Into::into) }
        }
        Form::SetReason(f) => Change::SetReason {
            service: identity(&f.service, "service")?,
            decider: f.decider,
            reason: f.reason.map(Into::into),
        },
        Form::CreateTasks(f) => {
            let seed = <[u8; 16]>::try_from(f.seed.as_ref());
            Change::CreateTasks {
                service: identity(&f.service, "service")?,
                revision: f.revision,
                seed: u128::from_be_bytes(seed.map_err(|_| stored_fault("seed is not 16 bytes"))?),
                desired: crate::convert::state(f.desired, "desired")?,
                slots: f.slots.into_iter().map(|range| (range.first, range.last)).collect(),
                nodes: f
                    .nodes
                    .into_iter()
                    .map(|node| identity(&node, "nodes"))
                    .collect::<Result<_, _>>()?,
            }
        }
        other => task_change_from_wire(other)?,
    })
}

fn task_change_from_wire(form: Form) -> Result<Change, Fault> {
    Ok(match form {
        Form::AdmitTasks(f) => Change::AdmitTasks(unpack(&f.ids, TaskId::from_bytes)?),
        Form::RemoveTasks(f) => Change::RemoveTasks(unpack(&f.ids, TaskId::from_bytes)?),
        Form::AssignTasks(f) => {
            let tasks = unpack(&f.tasks, TaskId::from_bytes)?;
            let nodes = unpack(&f.nodes, NodeId::from_bytes)?;
            if tasks.len() != nodes.len() {
                return Err(stored_fault("has tasks without nodes"));
            }
            Change::AssignTasks(tasks.into_iter().zip(nodes).collect())
        }
        Form::DesireTasks(f) => Change::SetDesiredState {
            desired: crate::convert::state(f.desired, "desired")?,
            tasks: unpack(&f.ids, TaskId::from_bytes)?,
        },
        Form::ReportTasks(f) => {
            let report = |r: form::ReportTask| -> Result<_, Fault> {
                Ok((identity(&r.id, "id")?, needed(r.status, "status")?))
            };
            Change::ReportTasks(f.reports.into_iter().map(report).collect::<Result<_, _>>()?)
        }
        Form::SetTally(f) => {
            let (service, slot, tally) = restart_history_from_wire(f)?;
            Change::SetRestartHistory { service, slot, tally }
        }
        Form::CreateData(f) => Change::CreateSecretOrConfig {
            id: identity(&f.id, "id")?,
            kind: crate::convert::secret_or_config_kind(f.kind)?,
            spec: Arc::new(needed_plain(f.spec, "spec")?),
        },
        Form::UpdateData(f) => Change::UpdateSecretOrConfig {
            id: identity(&f.id, "id")?,
            expect: f.expect,
            spec: Arc::new(needed_plain(f.spec, "spec")?),
        },
        Form::RemoveData(id) => Change::RemoveSecretOrConfig(identity(&id, "id")?),
        Form::SetImage(image) => Change::SetImage(Box::new(image.try_into()?)),
        Form::KeepImage(f) => Change::SetImageReplicas {
            key: (f.name, f.id),
            keepers: crate::ids(&f.keepers, "keepers")?,
        },
        Form::RemoveImage(f) => Change::RemoveImage((f.name, f.id)),
        other => recovery::change_from_wire(other)?,
    })
}

fn quarantine_to_wire(what: Quarantined, until: Timestamp) -> form::Resting {
    let what = match what {
        Quarantined::Address(network, address) => {
            let address = match address {
                IpAddr::V4(v4) => v4.octets().to_vec(),
                IpAddr::V6(v6) => v6.octets().to_vec(),
            };
            let network = id_bytes(network.0);
            What::Address(form::RestingAddress { network, address: address.into() })
        }
        Quarantined::Port(protocol, port) => {
            What::Port(form::RestingPort { protocol: protocol as u32, port: port.into() })
        }
        Quarantined::Vni(vni) => What::Vni(vni),
    };
    form::Resting { until: until.0, what: Some(what) }
}

fn quarantine_from_wire(form: &form::Resting) -> Result<(Quarantined, Timestamp), Fault> {
    let bad = || stored_fault("has a quarantine entry without a value");
    let what = match form.what.as_ref().ok_or_else(bad)? {
        What::Address(f) => {
            let v4 = <[u8; 4]>::try_from(&*f.address).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(&*f.address).map(IpAddr::from));
            Quarantined::Address(identity(&f.network, "network")?, address.map_err(|_| bad())?)
        }
        What::Port(f) => {
            let protocol = i32::try_from(f.protocol).ok().and_then(PortProtocol::from_number);
            let port = u16::try_from(f.port).map_err(|_| bad())?;
            Quarantined::Port(protocol.ok_or_else(bad)?, port)
        }
        What::Vni(vni) => Quarantined::Vni(*vni),
    };
    Ok((what, Timestamp(form.until)))
}
