//! Tells a disk that hangs from one that is busy. The node and its volumes share this one test.
//!
//! A disk stalls while a small write waits and its device completes no other. For example, a write
//! that waits behind a large copy only shows a busy disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::stat::{major, minor};
use tokio::task::JoinHandle;

/// A disk hangs once it has stalled for this long, which is the kernel's usual request timeout.
pub const HANG_TIME: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(250);

/// One write and sync. It holds a thread until the disk responds, so start only one at a time.
pub struct DiskProbe {
    write: JoinHandle<io::Result<()>>,
    device: Arc<OnceLock<u64>>,
    stall: StallWatch,
}

/// What the node's regular test of its disks has found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeDisk {
    #[default]
    Responsive,
    Stalled,
}

pub enum ProbeStep {
    Done(io::Result<()>),
    Busy,
    Stalled(Duration),
}

impl DiskProbe {
    /// `open` returns a file in `dir`, or `None` if there is nothing to test.
    pub fn start(
        dir: PathBuf,
        open: impl FnOnce(&Path) -> io::Result<Option<File>> + Send + 'static,
    ) -> Self {
        let device = Arc::new(OnceLock::new());
        let found = Arc::clone(&device);
        let write = tokio::task::spawn_blocking(move || {
            let metadata = fs::metadata(&dir)?;
            found.get_or_init(|| metadata.dev());

            let Some(file) = open(&dir)? else { return Ok(()) };
            file.write_all_at(&[1; 4096], 0)?;
            file.sync_data()
        });
        Self { write, device, stall: StallWatch::default() }
    }

    /// Waits for a moment. It must not be called again after [`ProbeStep::Done`].
    pub async fn step(&mut self) -> ProbeStep {
        match tokio::time::timeout(STEP, &mut self.write).await {
            Ok(result) => ProbeStep::Done(result.unwrap_or_else(|error| Err(error.into()))),
            Err(_) => self.stall.step(self.device.get().and_then(|it| completed_writes(*it))),
        }
    }
}

#[derive(Default)]
struct StallWatch {
    writes: Option<u64>,
    /// Counted in steps, so that a pause of this process doesn't look like a hang.
    length: Duration,
}

impl StallWatch {
    fn step(&mut self, writes: Option<u64>) -> ProbeStep {
        let before = std::mem::replace(&mut self.writes, writes);
        if before.is_some() && before != writes {
            self.length = Duration::ZERO;
            return ProbeStep::Busy;
        }

        self.length += STEP;
        ProbeStep::Stalled(self.length)
    }
}

/// Returns `None` for a file system without a single block device, such as Btrfs or ZFS.
fn completed_writes(device: u64) -> Option<u64> {
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    fs::read_to_string(path).ok()?.split_whitespace().nth(4)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_completes_other_writes_does_not_hang() {
        let first_hang = |writes: fn(u64) -> Option<u64>| {
            let mut watch = StallWatch::default();
            let hangs = |step: &u64| {
                let step = watch.step(writes(step / 4));
                matches!(step, ProbeStep::Stalled(length) if length >= HANG_TIME)
            };
            (1..1_200).find(hangs).map(|step| step / 4)
        };
        assert_eq!(first_hang(|second| Some(second / 20)), None);
        assert_eq!(first_hang(|second| Some(second.min(100))), Some(130));
        assert_eq!(first_hang(|_| None), Some(30));
    }
}
