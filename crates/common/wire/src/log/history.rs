//! The stored form of a service's version history: one snapshot record for each version, because
//! ten large specs would not fit in one.

use std::sync::Arc;

use base::Timestamp;
use state::SnapshotBuilder;
use types::{Fault, FileRevisions, ServiceHistory, ServiceId, ServiceVersion, VersionCause};

use super::{needed, stored_fault};
use crate::store_v1 as form;
use crate::{id, id_bytes};

pub(super) fn to_records(
    service: ServiceId,
    history: &ServiceHistory,
) -> impl Iterator<Item = form::VersionRecord> {
    let current = history.current().map(|version| version.number);
    history.versions.iter().map(move |version| form::VersionRecord {
        service: id_bytes(service.0),
        number: version.number,
        created: version.created.0,
        caller: version.caller.clone(),
        deploy: version.deploy.clone(),
        cause: version.cause as u32,
        spec: Some(version.spec.as_ref().into()),
        files: files_to_wire(&version.files),
        previous_files: match Some(version.number) == current {
            true => files_to_wire(&history.previous_files),
            false => Vec::new(),
        },
        unversioned_deploy: (history.unversioned_deploy.as_ref())
            .filter(|_| Some(version.number) == current)
            .map(|mark| form::DeployMark { id: mark.id.clone(), time: mark.time.0 }),
        crashes: history.crashes.get(&version.number).map(|crashes| form::VersionCrashes {
            total: crashes.total,
            recent: crashes.recent.iter().map(|at| at.0).collect(),
            last_run_ms: crashes.last_run.0,
        }),
    })
}

pub(super) fn restore(
    builder: &mut SnapshotBuilder,
    record: form::VersionRecord,
) -> Result<(), Fault> {
    let cause = VersionCause::ALL.into_iter().find(|cause| *cause as u32 == record.cause);
    let version = ServiceVersion {
        number: record.number,
        created: Timestamp(record.created),
        caller: record.caller,
        deploy: record.deploy,
        cause: cause.ok_or_else(|| stored_fault("has an unknown cause for a version"))?,
        spec: Arc::new(needed(record.spec, "spec")?),
        files: files_from_wire(&record.files)?,
    };
    let previous_files = files_from_wire(&record.previous_files)?;
    let mark = record.unversioned_deploy;
    let mark = mark.map(|mark| types::DeployMark { id: mark.id, time: Timestamp(mark.time) });
    let crashes = record.crashes.map(|crashes| types::Crashes {
        total: crashes.total,
        recent: crashes.recent.into_iter().map(Timestamp).collect(),
        last_run: base::Millis(crashes.last_run_ms),
    });
    let service = id(&record.service, "service")?;
    builder.service_version(service, version, crashes, previous_files, mark);
    Ok(())
}

pub(super) fn files_to_wire(files: &FileRevisions) -> Vec<form::FileRevision> {
    let files = files.iter();
    files
        .map(|(id, revision)| form::FileRevision { id: id_bytes(id.0), revision: *revision })
        .collect()
}

pub(super) fn files_from_wire(files: &[form::FileRevision]) -> Result<FileRevisions, Fault> {
    files.iter().map(|file| Ok((id(&file.id, "file")?, file.revision))).collect()
}
