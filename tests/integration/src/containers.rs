//! Observes which tasks really run on a host, by looking at the processes in their cgroups.
//!
//! It never asks a daemon, so a daemon that hangs or reports wrongly cannot hide anything. Tests
//! compare the result with what the cluster reports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::host::Host;

/// The tasks whose containers have a process on the host, by their full ids.
///
/// # Errors
/// Fails if the host's daemon never started, so that its cgroups have no name, or if the cgroups
/// can't be read.
pub fn containers(host: &Host) -> Result<BTreeSet<String>> {
    let path = host.data_dir().join("instance");
    let instance = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let mut found = BTreeSet::new();
    for hierarchy in hierarchies()? {
        let group = hierarchy.join("shoal").join(instance.trim());
        for entry in subdirectories(&group)? {
            let name = entry.file_name().unwrap_or_default().to_string_lossy().into_owned();
            // Older releases name a cgroup after the task, and newer ones after the container.
            let name = types::task_of_container(&name).map_or(name, |task| task.to_string());
            // The shims' cgroup is next to those of the tasks.
            if name.len() == TASK_ID_CHARACTERS && has_process(&entry)? {
                found.insert(name);
            }
        }
    }
    Ok(found)
}

/// All roots of control groups: one with version 2, one for each controller with version 1.
fn hierarchies() -> Result<Vec<PathBuf>> {
    let root = Path::new("/sys/fs/cgroup");
    let mut roots = subdirectories(root)?;
    roots.push(root.to_path_buf());
    Ok(roots)
}

/// `true` if a process is in the cgroup or in one below it, which a container may make itself.
fn has_process(group: &Path) -> Result<bool> {
    let path = group.join("cgroup.procs");
    let own = still_there(fs::read_to_string(&path)).with_context(|| path.display().to_string())?;
    if own.is_some_and(|own| !own.trim().is_empty()) {
        return Ok(true);
    }
    for below in subdirectories(group)? {
        if has_process(&below)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns nothing if the directory is gone.
fn subdirectories(path: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let entries = still_there(fs::read_dir(path)).with_context(|| path.display().to_string())?;
    for entry in entries.into_iter().flatten() {
        let Some(entry) = still_there(entry)? else { break };
        if still_there(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// A cgroup may be removed while it is being read.
fn still_there<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.raw_os_error() == Some(NO_SUCH_DEVICE) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The tasks that ran on each host at one moment.
#[derive(Debug, Clone)]
pub struct Sample {
    pub at: Instant,
    pub tasks: BTreeMap<String, BTreeSet<String>>,
}

impl Sample {
    fn take(hosts: &[Host]) -> Result<Self> {
        let at = Instant::now();
        let tasks = hosts.iter().map(|host| Ok((host.name().to_owned(), containers(host)?)));
        Ok(Self { at, tasks: tasks.collect::<Result<_>>()? })
    }

    /// The slots that run more than once, with the hosts of their copies.
    #[must_use]
    pub fn duplicate_slots(
        &self,
        slots: &BTreeMap<String, String>,
    ) -> BTreeMap<String, Vec<String>> {
        let mut copies: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (host, tasks) in &self.tasks {
            for task in tasks {
                let slot = slots.get(task).unwrap_or(task);
                copies.entry(slot.clone()).or_default().push(host.clone());
            }
        }
        copies.retain(|_, hosts| hosts.len() > 1);
        copies
    }
}

/// Samples the running tasks on all hosts while `act` runs.
///
/// # Errors
/// Fails if the hosts cannot be looked at, or `act` fails.
pub fn watched<T>(hosts: &[Host], act: impl FnOnce() -> Result<T>) -> Result<(Vec<Sample>, T)> {
    let ended = AtomicBool::new(false);
    let (samples, acted) = thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            let mut samples = Vec::new();
            while !ended.load(Ordering::Relaxed) {
                samples.push(Sample::take(hosts)?);
                thread::sleep(PERIOD);
            }
            Ok::<_, anyhow::Error>(samples)
        });
        let acted = act();
        ended.store(true, Ordering::Relaxed);
        (watcher.join(), acted)
    });
    let samples = samples.map_err(|_| anyhow::anyhow!("the watcher panicked"))??;
    Ok((samples, acted?))
}

/// Shorter than the life of any container.
const PERIOD: Duration = Duration::from_millis(20);
const TASK_ID_CHARACTERS: usize = 25;
/// Error number (ENODEV) from reading a file of a cgroup that was just removed.
const NO_SUCH_DEVICE: i32 = 19;
