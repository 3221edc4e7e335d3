//! Finds out whether a standby whose copy is falling behind has a disk that hangs.
//!
//! Such a node still answers lease requests, so nobody else can tell it from a slow link or a busy
//! primary.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use base::Millis;

use crate::shared_state::VolumeStatus;
use crate::worker::VolumeWorker;
use crate::{TICK, blocking, now};

/// A working disk can be slow, but not this slow for a few bytes.
const HANG_TIME: Millis = Millis::from_secs(30);

impl VolumeStatus {
    /// A disk that keeps up with the stream isn't hanging, however long it delays the probe.
    pub(crate) fn hanging_disk(&self) -> Option<String> {
        let since = self.probe_began_at?.max(self.stream_progress_at);
        (now().0.saturating_sub(since.0) >= HANG_TIME.0)
            .then(|| "its disk has not completed a write for 30 s".to_owned())
    }
}

impl VolumeWorker {
    /// Never returns. A copy that keeps up costs nothing.
    pub(crate) async fn watch_disk(&self) {
        let period = self.volume.policy().sync_period();
        loop {
            tokio::time::sleep(period.as_duration()).await;
            let must_probe = {
                let status = self.shared.status();
                let is_late = status.synced_at.is_none_or(|at| at.0 + 2 * period.0 < now().0);
                is_late && status.probe_began_at.is_none()
            };
            if !must_probe {
                continue;
            }

            self.shared.status().probe_began_at = Some(now());
            let worker = self.clone();
            // The write outlives this role if it hangs, and so does the problem in the report.
            let mut probe = std::pin::pin!(blocking(move || {
                let path = worker.host.scratch_dir().join(format!("{}-probe", worker.shared.id));
                // The syncs report errors. Only the time matters here.
                let _ = write_durably(&path);
                worker.shared.status().probe_began_at = None;
                Ok(())
            }));
            // The regular reports read the disk, and may be hanging too.
            while tokio::time::timeout(TICK, &mut probe).await.is_err() {
                self.host.publish();
            }
        }
    }
}

fn write_durably(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut file = File::create(path)?;
    file.write_all(b"probe")?;
    file.sync_data()?;
    fs::remove_file(path)
}
