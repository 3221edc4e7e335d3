//! The stored form of a snapshot: a sequence of length-prefixed records, encoded so that truncation
//! is detected.

use std::sync::Arc;

use base::Timestamp;
use prost::Message;
use state::{Snapshot, SnapshotBuilder};
use types::Fault;
use types::limits::FORMAT_LEVEL;

use super::{
    FORMAT, StorageFormatError, decode_exact, history, needed, quarantine_from_wire,
    quarantine_to_wire, restart_history_from_wire, restart_history_to_wire,
};
use crate::store_v1 as form;
use crate::store_v1::snapshot_record::Record;
use crate::{id as identity, id_bytes, v1};

/// Bytes of one record of a snapshot at most: a service of the largest spec, twice.
pub const RECORD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Gives a snapshot to `sink`, record by record: a length (4 bytes, little-endian) and the record.
pub fn encode_snapshot<E>(
    view: &Snapshot,
    mut sink: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut buffer = Vec::new();
    let mut count = 0_u64;
    let mut put = |record: Record| -> Result<u64, E> {
        let message = form::SnapshotRecord { record: Some(record) };
        buffer.clear();
        buffer.extend_from_slice(&(message.encoded_len() as u32).to_le_bytes());
        message.encode_raw(&mut buffer);
        count += 1;
        sink(&buffer).map(|()| count)
    };
    let mut records = put(Record::Head(head_of(view)))?;
    if let Some(cluster) = view.cluster() {
        records = put(Record::Cluster((&**cluster).into()))?;
    }
    for node in view.nodes() {
        records = put(Record::Node((&**node).into()))?;
    }
    for (id, until) in view.removed_nodes() {
        records =
            put(Record::RemovedNode(form::RemovedNode { id: id_bytes(id.0), until: until.0 }))?;
    }
    for network in view.networks() {
        records = put(Record::Network((&**network).into()))?;
    }
    for object in view.secrets_and_configs() {
        records = put(Record::Data((&**object).into()))?;
    }
    for (what, until) in view.quarantined() {
        records = put(Record::Resting(quarantine_to_wire(what, until)))?;
    }
    for service in view.services() {
        let service: v1::Service = (&**service).into();
        records = put(Record::Service(form::ServiceRecord { service: Some(service) }))?;
    }
    for revision in view.revisions() {
        records = put(Record::Revision(revision_record(revision)))?;
    }
    for task in view.tasks() {
        let task: v1::Task = (&**task).into();
        records = put(Record::Task(form::TaskRecord { task: Some(task) }))?;
    }
    for endpoint in view.external_endpoints() {
        records = put(Record::Guest((&**endpoint).into()))?;
    }
    for image in view.images() {
        records = put(Record::Image((&**image).into()))?;
    }
    for volume in view.volumes() {
        records = put(Record::Volume((&**volume).into()))?;
    }
    for (service, slot, tally) in view.tallies() {
        records = put(Record::Tally(restart_history_to_wire(service, slot, Some(tally))))?;
    }
    for record in level_4_records(view) {
        records = put(record)?;
    }
    put(Record::End(form::SnapshotEnd { records }))?;
    Ok(())
}

fn revision_record(revision: &types::Revision) -> form::RevisionRecord {
    form::RevisionRecord {
        service: id_bytes(revision.service.0),
        revision: revision.number,
        spec: Some((&*revision.spec).into()),
        host_ports: revision.host_ports.iter().map(Into::into).collect(),
        mesh: revision.mesh,
        last_ports: revision.last_ports.iter().map(Into::into).collect(),
        default_log_driver: revision.default_log_driver.as_ref().map(Into::into),
    }
}

fn level_4_records(view: &Snapshot) -> impl Iterator<Item = Record> {
    let versions = view.histories().flat_map(|(service, kept)| history::to_records(service, kept));
    let contents = view.old_contents().map(|object| Record::OldContent(object.as_ref().into()));
    let alerts = view.alerts().map(|alert| Record::Alert(alert.as_ref().into()));
    let named = view.records().map(|record| Record::Named(record.as_ref().into()));
    versions.map(Record::Version).chain(contents).chain(alerts).chain(named)
}

fn head_of(view: &Snapshot) -> form::SnapshotHead {
    // The entry that raised the level may have been compacted, so the snapshot itself must stop an
    // older manager.
    let format = view.cluster().map_or(FORMAT, |cluster| cluster.format_level.max(FORMAT));
    form::SnapshotHead { format, index: view.index(), time: view.time().0 }
}

/// Reads what `encode_snapshot` gave.
pub fn decode_snapshot(source: &mut dyn std::io::Read) -> Result<Snapshot, StorageFormatError> {
    let mut restore = None;
    let mut count = 0_u64;
    let mut buffer = Vec::new();
    loop {
        let mut length = [0; 4];
        source.read_exact(&mut length).map_err(StorageFormatError::Read)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(StorageFormatError::Truncated);
        }
        buffer.resize(length, 0);
        source.read_exact(&mut buffer).map_err(StorageFormatError::Read)?;
        let message: form::SnapshotRecord = decode_exact(&buffer)?;
        let record = message.record.ok_or(StorageFormatError::Unknown)?;
        match (record, restore.as_mut()) {
            (Record::Head(head), None) if (FORMAT..=FORMAT_LEVEL).contains(&head.format) => {
                restore = Some(SnapshotBuilder::new(head.index, Timestamp(head.time)));
            }
            (Record::Head(head), _) => {
                return Err(StorageFormatError::Format { found: head.format });
            }
            (Record::End(end), Some(_)) if end.records == count => break,
            (Record::End(_), _) | (_, None) => return Err(StorageFormatError::Truncated),
            (record, Some(restore)) => restore_record(restore, record)?,
        }
        count += 1;
    }
    Ok(restore.ok_or(StorageFormatError::Truncated)?.finish()?)
}

fn restore_record(restore: &mut SnapshotBuilder, record: Record) -> Result<(), StorageFormatError> {
    match record {
        Record::Cluster(cluster) if cluster.format_level > FORMAT_LEVEL => {
            return Err(StorageFormatError::Format { found: cluster.format_level });
        }
        Record::Cluster(cluster) => restore.cluster(cluster.try_into()?),
        Record::Node(node) => restore.node(node.try_into()?),
        Record::RemovedNode(f) => restore.removed(identity(&f.id, "id")?, Timestamp(f.until)),
        Record::Service(f) => restore.service(needed(f.service, "service")?),
        Record::Revision(f) => {
            let spec: types::TaskSpec = needed(f.spec, "spec")?;
            let service = identity(&f.service, "service")?;
            let ports = f.host_ports.into_iter().map(TryInto::try_into);
            let ports = ports.collect::<Result<Vec<types::PortSpec>, Fault>>()?;
            let mut revision = types::Revision::new(service, f.revision, Arc::new(spec));
            revision.default_log_driver = f.default_log_driver.map(Into::into);
            let last_ports = f.last_ports.into_iter().map(TryInto::try_into);
            revision.last_ports = last_ports.collect::<Result<_, Fault>>()?;
            restore.revision(revision.with_ports(ports, f.mesh));
        }
        Record::Network(network) => restore.network(network.try_into()?),
        Record::Data(object) => restore.secret_or_config(object.try_into()?),
        Record::Resting(f) => {
            let (what, until) = quarantine_from_wire(&f)?;
            restore.quarantined(what, until);
        }
        Record::Task(f) => restore.task(needed(f.task, "task")?),
        Record::Guest(endpoint) => restore.external_endpoint(endpoint.try_into()?),
        Record::Image(image) => restore.image(image.try_into()?),
        Record::Volume(volume) => restore.volume(volume.try_into()?),
        Record::Version(version) => history::restore(restore, version)?,
        Record::OldContent(object) => restore.old_content(object.try_into()?),
        Record::Named(record) => restore.record(record.try_into()?),
        Record::Alert(alert) => restore.alert(alert.try_into()?),
        Record::Tally(f) => {
            let (service, slot, tally) = restart_history_from_wire(f)?;
            restore.restart_history(service, slot, tally.ok_or(StorageFormatError::Unknown)?);
        }
        Record::Head(_) | Record::End(_) => return Err(StorageFormatError::Truncated),
    }
    Ok(())
}
