//! Pauses a whole host, or stalls its disk, until a guard is dropped. A disk can also fail.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::command::run;
use crate::{Host, SHORT, cleanup};

#[must_use]
pub struct PausedHost {
    pids: BTreeSet<i32>,
}

#[must_use]
pub struct StalledDisk {
    /// A link to the disk in the lab's directory, where the sweeper finds it if the test is killed.
    link: PathBuf,
}

impl Host {
    /// Suspends the daemon, its helpers and its containers, like a VM during a snapshot. The clock
    /// keeps running, and the kernel still accepts packets.
    pub fn pause(&self) -> PausedHost {
        let mut pids = BTreeSet::new();
        // A process can start another one before the signal reaches it.
        loop {
            let mut found = cleanup::processes_of(&self.folder().join(""));
            found.retain(|pid| pids.insert(*pid));
            if found.is_empty() {
                return PausedHost { pids };
            }
            signal_all(&found, Signal::SIGSTOP);
        }
    }

    /// Puts the data directory on a file system that can stall. Call it before the first start.
    ///
    /// # Errors
    /// Fails if the machine has no loop devices or no `mkfs.ext4`.
    pub fn mount_data_disk(&self) -> Result<()> {
        self.mount_disk("data")
    }

    /// Like [`Self::mount_data_disk`], for the volumes and their copies only.
    ///
    /// # Errors
    /// The same.
    pub fn mount_volumes_disk(&self) -> Result<()> {
        self.mount_disk("data/volumes")
    }

    fn mount_disk(&self, directory: &str) -> Result<()> {
        let script = "truncate -s 4G disk && mkfs.ext4 -q -J size=16 disk && mkdir -p $0 && \
            mount -o loop,noinit_itable,errors=remount-ro disk $0 && rmdir $0/lost+found";
        let mut command = Command::new("sh");
        run(command.args(["-c", script, directory]).current_dir(self.folder()), SHORT)?
            .ok()
            .map(drop)
    }

    /// Makes every write to the data directory's file system hang.
    ///
    /// # Errors
    /// Fails unless the host has a disk of its own.
    pub fn stall_disk(&self) -> Result<StalledDisk> {
        ensure!(self.has_own_disk()?, "{} uses this machine's disk", self.name());
        self.stall(&self.data_dir())
    }

    /// Reports an error to the data directory's file system, which then turns read-only.
    ///
    /// # Errors
    /// Fails unless the host has a disk of its own.
    pub fn fail_disk(&self) -> Result<()> {
        ensure!(self.has_own_disk()?, "{} uses this machine's disk", self.name());
        let script = "device=$(basename $(findmnt -no SOURCE data)) && \
            echo test >/sys/fs/ext4/$device/trigger_fs_error";
        let mut command = Command::new("sh");
        run(command.args(["-c", script]).current_dir(self.folder()), SHORT)?.ok().map(drop)
    }

    /// Makes every write to a volume or a copy hang.
    ///
    /// # Errors
    /// Fails unless the volumes have a disk of their own.
    pub fn stall_volumes_disk(&self) -> Result<StalledDisk> {
        let volumes = self.data_dir().join("volumes");
        let has_own_disk = fs::metadata(&volumes)?.dev() != fs::metadata(self.data_dir())?.dev();
        ensure!(has_own_disk, "the volumes of {} have no disk of their own", self.name());
        self.stall(&volumes)
    }

    fn stall(&self, directory: &Path) -> Result<StalledDisk> {
        let stalled = StalledDisk { link: self.folder().with_extension(LINK_EXTENSION) };
        std::os::unix::fs::symlink(directory, &stalled.link)?;
        fsfreeze("--freeze", &stalled.link)?;
        Ok(stalled)
    }
}

impl Drop for PausedHost {
    fn drop(&mut self) {
        signal_all(&self.pids, Signal::SIGCONT);
    }
}

impl Drop for StalledDisk {
    fn drop(&mut self) {
        if let Err(error) = fsfreeze("--unfreeze", &self.link) {
            eprintln!("cleanup: {error:#}");
        }
        drop(fs::remove_file(&self.link));
    }
}

/// Ends the stalls of the labs in `scratch`. Not even SIGKILL ends a process that waits for one.
pub(crate) fn release_disks(scratch: &Path) {
    let list = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path());
    for link in list(scratch.to_owned()).flat_map(list) {
        if link.extension().is_some_and(|it| it == LINK_EXTENSION) {
            drop(StalledDisk { link });
        }
    }
}

fn fsfreeze(action: &str, path: &Path) -> Result<()> {
    run(Command::new("fsfreeze").arg(action).arg(path), SHORT)?.ok().map(drop)
}

fn signal_all<'a>(pids: impl IntoIterator<Item = &'a i32>, signal: Signal) {
    for pid in pids {
        // The process may have exited since it was listed.
        let _ = kill(Pid::from_raw(*pid), signal);
    }
}

const LINK_EXTENSION: &str = "stalled-disk";
