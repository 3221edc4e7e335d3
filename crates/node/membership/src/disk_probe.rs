//! Tests the disks that have this node's data with a small write and sync, and reports one that
//! hangs, is read-only or fails. Free space is `disk_space`'s job.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::stat::{major, minor};
use tokio::time::timeout;
use types::{ConditionCode, NodeCondition};

use crate::Membership;

const PROBE_PERIOD: Duration = Duration::from_secs(10);
/// The kernel's usual timeout for a request.
const HANG_SECONDS: u32 = 30;
/// A volume's name can't begin with a dot.
const PROBE_FILE: &str = ".disk-probe";

impl Membership {
    /// Runs until it is dropped.
    pub(super) async fn probe_disks(&self) {
        loop {
            clock::next_tick(PROBE_PERIOD).await;
            let mut fault = None;
            if self.status.member_now().is_some() {
                let data = &self.options.data_dir;
                fault = self.probe_disk(data, None).await;
                if fault.is_none() {
                    fault = self.probe_disk(&data.join("volumes"), Some(data)).await;
                }
            }
            self.report_disk(fault);
        }
    }

    /// Returns the disk's fault once the write has ended, so that a disk that hangs only ever holds
    /// one thread.
    async fn probe_disk(&self, dir: &Path, probed: Option<&Path>) -> Option<String> {
        let device = Arc::new(OnceLock::new());
        let own = dir.to_owned();
        let probed = probed.map(Path::to_owned);
        let found = Arc::clone(&device);
        let mut write = tokio::task::spawn_blocking(move || probe(&own, probed.as_deref(), &found));

        let mut watch = HangWatch::default();
        loop {
            if let Ok(result) = timeout(Duration::from_secs(1), &mut write).await {
                return describe_fault(dir, &result.ok()?.err()?);
            }
            if watch.has_hung(device.get().and_then(|device| completed_writes(*device))) {
                self.report_disk(Some(format!("the disk of {} hangs", dir.display())));
            }
        }
    }

    fn report_disk(&self, fault: Option<String>) {
        let code = ConditionCode::DiskFailing;
        let condition = fault.as_ref().map(|message| NodeCondition::new(code, message));
        if self.set_condition(code, condition) {
            match fault {
                Some(message) => tracing::error!("{message}"),
                None => tracing::info!("the disk works again"),
            }
        }
    }
}

/// A disk hangs if the probe has waited for 30 seconds in which its device completed no write. For
/// example, a probe that waits behind a large copy only shows a busy disk.
#[derive(Default)]
struct HangWatch {
    writes: Option<u64>,
    /// Counted in calls, so that a pause of this process doesn't look like a hang.
    idle_seconds: u32,
}

impl HangWatch {
    /// Call it once a second while the probe waits.
    fn has_hung(&mut self, writes: Option<u64>) -> bool {
        let is_idle = std::mem::replace(&mut self.writes, writes) == writes;
        self.idle_seconds = if is_idle { self.idle_seconds.saturating_add(1) } else { 0 };
        self.idle_seconds >= HANG_SECONDS
    }
}

/// Returns `None` for a file system without a single block device, such as Btrfs or ZFS.
fn completed_writes(device: u64) -> Option<u64> {
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    fs::read_to_string(path).ok()?.split_whitespace().nth(4)?.parse().ok()
}

/// Overwrites a block in place, which needs neither free space nor the file system's journal. It
/// skips a directory on the same file system as `probed`.
fn probe(dir: &Path, probed: Option<&Path>, device: &OnceLock<u64>) -> io::Result<()> {
    let own = fs::metadata(dir)?.dev();
    if probed.is_some_and(|probed| fs::metadata(probed).is_ok_and(|it| it.dev() == own)) {
        return Ok(());
    }
    device.get_or_init(|| own);

    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).mode(0o600).open(dir.join(PROBE_FILE))?;
    file.write_all_at(&[1; 4096], 0)?;
    file.sync_data()
}

/// Returns `None` for an error that says nothing about the disk, such as a lack of descriptors.
fn describe_fault(dir: &Path, error: &io::Error) -> Option<String> {
    let dir = dir.display();
    match Errno::from_raw(error.raw_os_error()?) {
        Errno::EROFS => Some(format!("the disk of {dir} is read-only")),
        // File systems report damage with the second and third.
        errno @ (Errno::EIO | Errno::EUCLEAN | Errno::EBADMSG | Errno::ENODEV | Errno::ENXIO) => {
            Some(format!("the disk of {dir} fails: {}", errno.desc()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_disk_count() {
        let fault = |errno: Errno| describe_fault(Path::new("/data"), &errno.into());
        assert_eq!(fault(Errno::EROFS).unwrap(), "the disk of /data is read-only");
        assert_eq!(fault(Errno::EIO).unwrap(), "the disk of /data fails: I/O error");
        for errno in [Errno::ENOSPC, Errno::EDQUOT, Errno::EMFILE, Errno::ENOENT] {
            assert_eq!(fault(errno), None);
        }
    }

    #[test]
    fn a_disk_that_completes_other_writes_does_not_hang() {
        let first_report = |writes: fn(u64) -> Option<u64>| {
            let mut watch = HangWatch::default();
            (1..300).find(|second| watch.has_hung(writes(*second)))
        };
        assert_eq!(first_report(|second| Some(second / 20)), None);
        assert_eq!(first_report(|second| Some(second.min(100))), Some(130));
        assert_eq!(first_report(|_| None), Some(30));
    }

    #[test]
    fn each_file_system_is_probed_once() {
        let data = tempfile::tempdir().unwrap();
        let volumes = data.path().join("volumes");
        fs::create_dir(&volumes).unwrap();

        probe(data.path(), None, &OnceLock::new()).unwrap();
        probe(&volumes, Some(data.path()), &OnceLock::new()).unwrap();
        assert!(data.path().join(PROBE_FILE).exists());
        assert!(!volumes.join(PROBE_FILE).exists());
    }
}
