//! Keeps the logs of tasks whose containers have been removed.
//!
//! Each log moves into `SERVICE/REVISION.SLOT.CREATED.TASK`, so the directories are the only index.
//! A service's `expired.json` says which time has lost logs. All calls block unless they return a
//! stream.

mod reading;
mod retention;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use base::{Millis, Timestamp};
use interfaces::runtime::FormerTask;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shim::files::LOG;
use shim::log_losses::{LogLosses, record_path};
use shim::logfile::{FILES_MAX, file_path};
use types::ServiceId;

pub use self::retention::LogDisk;

pub const RETENTION_DEFAULT: Millis = Millis::from_secs(7 * 86_400);
/// For this long after the last of them, readers learn that a service's logs have expired.
const EXPIRY_NOTICE: Millis = Millis::from_secs(30 * 86_400);
const EXPIRED_FILE: &str = "expired.json";

#[derive(Debug)]
pub struct LogArchive {
    dir: PathBuf,
    retention: Millis,
    index: Mutex<Index>,
}

#[derive(Debug, Default)]
struct Index {
    logs: Vec<FormerLog>,
    expired: BTreeMap<ServiceId, ExpiredLogs>,
}

#[derive(Clone, Copy, Debug)]
struct FormerLog {
    task: FormerTask,
    revision: u64,
    created: Timestamp,
    /// When its last line was written.
    ended: Timestamp,
    bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ExpiredLogs {
    /// The directory name of one of them, under whose task the mark appears.
    name: String,
    from_ms: u64,
    until_ms: u64,
    deleted_ms: u64,
}

impl LogArchive {
    #[must_use]
    pub fn open(dir: PathBuf, retention: Millis) -> Self {
        let children = |dir: &Path| {
            let all = fs::read_dir(dir).into_iter().flatten().flatten();
            all.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())))
        };
        let mut index = Index::default();
        for (name, service_dir) in children(&dir) {
            let Ok(service) = name.parse() else { continue };
            let expired = safefs::read_record(&service_dir.join(EXPIRED_FILE)).ok().flatten();
            index.expired.extend(expired.map(|expired| (service, expired)));
            let logs = children(&service_dir)
                .filter_map(|(name, path)| Some(FormerLog::named(service, &name)?.measure(&path)));
            index.logs.extend(logs);
        }
        Self { dir, retention, index: Mutex::new(index) }
    }

    /// Takes the log out of the directory of a container that is about to be removed.
    pub fn add(
        &self,
        task: FormerTask,
        revision: u64,
        created: Timestamp,
        container_dir: &Path,
    ) -> io::Result<()> {
        let source = container_dir.join(LOG);
        let files = Vec::from_iter(log_files(&source));
        if files.iter().all(|(_, it)| it.len() == 0) && LogLosses::of(&source).dropped == 0 {
            return Ok(());
        }

        let log = FormerLog { task, revision, created, ended: created, bytes: 0 };
        let log = log.measure(container_dir);
        let dir = self.dir_of(&log);
        let mut index = self.index.lock();
        // A follower still has the files open under their old names.
        let link =
            |from: &Path| match fs::hard_link(from, dir.join(from.file_name().unwrap_or_default()))
            {
                Err(error)
                    if [io::ErrorKind::AlreadyExists, io::ErrorKind::NotFound]
                        .contains(&error.kind()) =>
                {
                    Ok(())
                }
                result => result,
            };
        let losses = record_path(&source);
        let mut all = files.iter().map(|(path, _)| path).chain([&losses]);
        let linked =
            safefs::create_private_dir(&dir).and_then(|()| all.try_for_each(|it| link(it)));

        index.logs.retain(|known| known.task.id != task.id);
        match linked {
            Ok(()) => index.logs.push(log),
            Err(_) => self.delete(&mut index, &[log], log.ended),
        }
        linked
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        let index = self.index.lock();
        index.logs.is_empty() && index.expired.is_empty()
    }

    /// Deletes the logs that are too old, or that the disk has no space for.
    pub fn trim(&self, disk: LogDisk, now: Timestamp) {
        let mut index = self.index.lock();
        let oldest = Timestamp(now.0.saturating_sub(self.retention.0));
        let mut positions = retention::expired(&index.logs, oldest, disk);
        positions.sort_unstable();
        let logs = Vec::from_iter(positions.into_iter().rev().map(|at| index.logs.swap_remove(at)));
        self.delete(&mut index, &logs, now);

        let is_old = |_: &ServiceId, it: &mut ExpiredLogs| it.deleted_ms + EXPIRY_NOTICE.0 < now.0;
        for (service, _) in index.expired.extract_if(.., is_old) {
            let dir = self.dir.join(service.to_string());
            // The directory stays if it has newer logs.
            let _ = fs::remove_file(dir.join(EXPIRED_FILE)).and_then(|()| fs::remove_dir(dir));
        }
    }

    /// Deletes everything, for a node that has left its cluster.
    pub fn clear(&self) -> io::Result<()> {
        let mut index = self.index.lock();
        *index = Index::default();
        safefs::remove(&self.dir)
    }

    fn delete(&self, index: &mut Index, logs: &[FormerLog], now: Timestamp) {
        let mut changed = BTreeMap::new();
        for log in logs {
            if let Err(error) = safefs::remove(&self.dir_of(log)) {
                tracing::warn!(task.id = %log.task.id, %error, "cannot delete a former task's log");
            }
            let known = index.expired.get(&log.task.service);
            let expired = ExpiredLogs {
                name: log.name(),
                from_ms: known.map_or(log.created.0, |it| it.from_ms.min(log.created.0)),
                until_ms: known.map_or(log.ended.0, |it| it.until_ms.max(log.ended.0)),
                deleted_ms: now.0,
            };
            index.expired.insert(log.task.service, expired.clone());
            changed.insert(log.task.service, expired);
        }

        for (service, expired) in changed {
            let path = self.dir.join(service.to_string()).join(EXPIRED_FILE);
            if let Err(error) = safefs::write_record(&path, &expired) {
                tracing::warn!(service.id = %service, %error, "cannot record expired logs");
            }
        }
    }

    fn dir_of(&self, log: &FormerLog) -> PathBuf {
        self.dir.join(log.task.service.to_string()).join(log.name())
    }
}

impl FormerLog {
    fn name(&self) -> String {
        format!("{}.{}.{}.{}", self.revision, self.task.slot, self.created.0, self.task.id)
    }

    fn named(service: ServiceId, name: &str) -> Option<Self> {
        let [revision, slot, created, id] = Vec::from_iter(name.split('.')).try_into().ok()?;
        let task = FormerTask { id: id.parse().ok()?, service, slot: slot.parse().ok()? };
        let created = Timestamp(created.parse().ok()?);
        Some(Self { task, revision: revision.parse().ok()?, created, ended: created, bytes: 0 })
    }

    fn measure(mut self, dir: &Path) -> Self {
        for (_, metadata) in log_files(&dir.join(LOG)) {
            let changed =
                metadata.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            self.ended = self.ended.max(Timestamp(changed.unwrap_or_default().as_millis() as u64));
            self.bytes += metadata.len();
        }
        self
    }
}

/// A shim that was killed during a rotation has left out one number.
fn log_files(current: &Path) -> impl Iterator<Item = (PathBuf, fs::Metadata)> {
    let mut missing = 0;
    let all = (0..FILES_MAX).map(|age| file_path(current, age)).map_while(move |path| {
        let metadata = fs::metadata(&path).ok();
        missing += usize::from(metadata.is_none());
        (missing < 2).then(|| Some((path, metadata?)))
    });
    all.flatten()
}
