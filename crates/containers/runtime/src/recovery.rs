//! Recovers a container's phase from its shim's lock and records, after the daemon has restarted.
//!
//! A container counts as lost only if the lock is free and there is no exit record.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use base::Timestamp;
use interfaces::runtime::{ContainerExit, RuntimeError};
use interfaces::runtime_errors::program_failed;
use shim::cgroup::Cgroups;
use shim::files::{self, ExitRecord, StartRecord, StateRecord};

use crate::container::Phase;
use crate::record::ContainerRecord;

/// Moves a container into this daemon's cgroup if its record was copied from another daemon's data
/// directory. The processes in the recorded cgroup belong to that daemon, and must not be killed.
pub(crate) fn leave_foreign_cgroup(record: &mut ContainerRecord, run_dir: &Path, own: &Path) {
    let name_length = |path: &Path| path.file_name().map(std::ffi::OsStr::len);
    let is_foreign = record.cgroup.parent().is_some_and(|instance| {
        instance != own
            && instance.parent() == own.parent()
            && name_length(instance) == name_length(own)
    });
    if is_foreign && !run_dir.join(files::LOCK).exists() {
        record.cgroup = own.join(&record.id);
    }
}

/// Determines the phase of a container that an earlier daemon created. If it is `Starting` or
/// `Running`, the caller must adopt the container. Blocks.
pub(crate) fn recover_phase(
    record: &ContainerRecord,
    dir: &Path,
    run_dir: &Path,
    boot_id: &str,
    cgroups: &Cgroups,
) -> Phase {
    if record.standalone().is_some_and(|own| own.run == 0) {
        return Phase::Created;
    }
    if let Some(ended) = read_exit(record, dir, run_dir) {
        return ended;
    }
    // A container can't start without the run directory that it was created with.
    if record.boot_id != boot_id || !run_dir.exists() {
        return Phase::Lost;
    }
    let lock = run_dir.join(files::LOCK);
    if !lock.exists() {
        // It never started, unless the run directory was removed while the container was running.
        let orphaned =
            read_start(record, dir).is_some() || !cgroups.processes(&record.cgroup).is_empty();
        return if orphaned { Phase::Lost } else { Phase::Created };
    }
    if matches!(try_lock(&lock), Ok(Some(_))) {
        // The shim may have exited normally between the two checks.
        return read_exit(record, dir, run_dir).unwrap_or(Phase::Lost);
    }
    match safefs::read_record::<StateRecord>(&run_dir.join(files::STATE)) {
        Ok(Some(state)) => {
            Phase::Running { pid: state.container.pid, started_at: Timestamp(state.started_at_ms) }
        }
        _ => Phase::Starting,
    }
}

/// Returns how the record's run ended, if its shim has recorded that.
pub(crate) fn read_exit(record: &ContainerRecord, dir: &Path, run_dir: &Path) -> Option<Phase> {
    let read = |dir: &Path| {
        safefs::read_record::<ExitRecord>(&dir.join(files::EXIT)).unwrap_or_else(|error| {
            tracing::warn!(task.id = %record.id, %error, "unreadable exit record");
            None
        })
    };
    [dir, run_dir]
        .into_iter()
        .filter_map(read)
        .find(|exit| exit.run == record.run())
        .map(exit_phase)
}

/// Returns when a standalone container's run started, if its shim has recorded that.
pub(crate) fn read_start(record: &ContainerRecord, dir: &Path) -> Option<Timestamp> {
    let start = safefs::read_record::<StartRecord>(&dir.join(files::STARTED)).ok()??;
    (start.run == record.run()).then_some(Timestamp(start.at_ms))
}

fn exit_phase(record: ExitRecord) -> Phase {
    let exit = ContainerExit { code: record.code, oom: record.oom, at: Timestamp(record.at_ms) };
    match record.failure {
        None => Phase::Exited(exit),
        Some(message) => {
            let error = match exit.code {
                126 | 127 => RuntimeError::NotExecutable { message, code: exit.code },
                _ => program_failed("cannot start the container", &message),
            };
            Phase::Failed { error, exit }
        }
    }
}

/// Returns `true` if the shim of this run directory exits within `limit`. Blocks.
pub(crate) fn wait_for_shim_exit(run_dir: &Path, limit: Duration) -> bool {
    let deadline = std::time::Instant::now() + limit;
    let lock = run_dir.join(files::LOCK);
    let mut pause = Duration::from_micros(200);
    while lock.exists() && !matches!(try_lock(&lock), Ok(Some(_))) {
        if std::time::Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(pause);
        pause = (pause * 5 / 4).min(Duration::from_millis(10));
    }
    true
}

/// Returns the locked file, or `None` if another process holds the lock.
pub(crate) fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file =
        OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
    // The lock belongs to the open file, which the shim inherits, and lasts until its last close.
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
