//! Tests the disks that have this node's data with a small write and sync, and reports one that
//! hangs, is read-only or fails. Free space is `disk_space`'s job.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use node_volumes::{DiskProbe, HANG_TIME, NodeDisk, ProbeStep};
use types::{ConditionCode, NodeCondition};

use crate::Membership;

const PROBE_PERIOD: Duration = Duration::from_secs(10);
/// After a stall of this length, the primaries of replicated volumes test their own disks.
const SUSPECT_TIME: Duration = Duration::from_secs(2);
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
        let probed = probed.map(Path::to_owned);
        let mut probe = DiskProbe::start(dir.to_owned(), move |dir| open(dir, probed.as_deref()));
        loop {
            let stall = match probe.step().await {
                ProbeStep::Done(result) => {
                    self.parts.volumes.set_node_disk(NodeDisk::Responsive);
                    return describe_fault(dir, &result.err()?);
                }
                ProbeStep::Stalled(length) => length,
                ProbeStep::Busy => Duration::ZERO,
            };
            let disk = if stall >= SUSPECT_TIME { NodeDisk::Stalled } else { NodeDisk::Responsive };
            self.parts.volumes.set_node_disk(disk);
            if stall >= HANG_TIME {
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

/// The probe overwrites a block in place, which needs neither free space nor the file system's
/// journal. It skips a directory on the same file system as `probed`.
fn open(dir: &Path, probed: Option<&Path>) -> io::Result<Option<File>> {
    let own = fs::metadata(dir)?.dev();
    if probed.is_some_and(|probed| fs::metadata(probed).is_ok_and(|it| it.dev() == own)) {
        return Ok(None);
    }

    let mut options = File::options();
    options.write(true).create(true).mode(0o600).open(dir.join(PROBE_FILE)).map(Some)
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
    fn each_file_system_is_probed_once() {
        let data = tempfile::tempdir().unwrap();
        let volumes = data.path().join("volumes");
        fs::create_dir(&volumes).unwrap();

        assert!(open(data.path(), None).unwrap().is_some());
        assert!(open(&volumes, Some(data.path())).unwrap().is_none());
    }
}
