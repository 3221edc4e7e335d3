//! Tests a volume's disk while its syncs are overdue or one of the node's disks stalls, so a volume
//! that keeps up costs nothing. Syncs alone prove little, because they may only read the cache.
//!
//! A primary whose disk stalls gives up its lease in the steps of [`DiskActivity`], and the volume
//! then fails over. For example, a stall of 20 seconds only delays the task. A standby just reports
//! its disk, because nobody else can tell that from a slow link or a busy primary.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use base::Millis;
use nix::fcntl::OFlag;
use types::volume_policy::{LEASE, LEASE_PROMISE};
use types::{DiskActivity, LossGuard, VolumeId, loss_bound};

use crate::disk_probe::{DiskProbe, HANG_TIME, NodeDisk, ProbeStep};
use crate::shared_state::{SharedVolume, VolumeStatus};
use crate::worker::VolumeWorker;
use crate::{TICK, VolumeHost, now};

impl VolumeStatus {
    /// A disk that keeps up with the stream isn't hanging, however long it delays the probe.
    pub(crate) fn hanging_disk(&self) -> Option<String> {
        let idle = Millis(now().0.saturating_sub(self.stream_progress_at.0)).as_duration();
        (self.stall.min(idle) >= HANG_TIME)
            .then(|| "its disk has not completed a write for 30 s".to_owned())
    }
}

impl VolumeHost {
    /// The volumes whose disk has stalled, with all others of their groups, which have to fail over
    /// to the same moment.
    pub(crate) fn stalled_volumes(&self) -> BTreeMap<VolumeId, DiskActivity> {
        let mut stalled = BTreeMap::new();
        for slot in self.volumes.lock().values() {
            let disk = slot.status().disk;
            if disk == DiskActivity::Working || !self.could_fail_over(slot) {
                continue;
            }

            let order = slot.orders.borrow();
            for id in order.iter().flat_map(|order| &order.group).chain([&slot.id]) {
                let known = stalled.entry(*id).or_default();
                *known = disk.max(*known);
            }
        }
        stalled
    }

    /// A task that has nowhere else to go waits for its disk.
    fn could_fail_over(&self, slot: &SharedVolume) -> bool {
        let order = slot.orders.borrow();
        let volume = order.as_ref().map(|order| &order.volume);
        volume.is_some_and(|it| self.is_replicating(it) && it.loss_guard != LossGuard::Off)
    }
}

impl VolumeWorker {
    /// Returns once the primary may ask its standby for more time. `probe` outlives the call if the
    /// disk is only busy.
    pub(crate) async fn wait_for_disk(&self, probe: &mut Option<DiskProbe>) {
        let mut unleased_at = None;
        while self.must_probe() {
            let path = self.host.runtime.volumes().path(&self.shared.name);
            match probe.get_or_insert_with(|| start_probe(path)).step().await {
                ProbeStep::Stalled(length) => {
                    let is_unleased = length + LEASE.as_duration() >= HANG_TIME;
                    self.set_disk(match unleased_at {
                        Some(Millis(at)) if now().0 > at + LEASE_PROMISE.0 => DiskActivity::Hung,
                        _ if is_unleased => DiskActivity::Unleased,
                        _ => DiskActivity::Stalled,
                    });
                    // The agent takes no lease once it can see that report.
                    unleased_at = unleased_at.or(is_unleased.then(now));
                }
                ProbeStep::Busy => break,
                // The check of the directory reports errors.
                ProbeStep::Done(_) => {
                    *probe = None;
                    break;
                }
            }
        }
        self.set_disk(DiskActivity::Working);

        while self.host.stalled_volumes().contains_key(&self.shared.id) {
            tokio::time::sleep(TICK).await;
        }
    }

    /// Returns once the primary may begin a sync, which renews the standby's promise too.
    pub(crate) async fn wait_while_unleased(&self) {
        let disk = || self.host.stalled_volumes().get(&self.shared.id).copied();
        while disk() >= Some(DiskActivity::Unleased) && self.check_current().is_ok() {
            self.sleep(TICK).await;
        }
    }

    fn must_probe(&self) -> bool {
        let Some(volume) = self.shared.record() else { return false };
        let limit = loss_bound::overdue_after(&volume.policy());
        let is_overdue = self.shared.status().synced_at.is_none_or(|at| at.0 + limit.0 < now().0);
        let is_suspect = *self.host.node_disk.borrow() == NodeDisk::Stalled;
        (is_overdue || is_suspect) && self.host.could_fail_over(&self.shared)
    }

    fn set_disk(&self, disk: DiskActivity) {
        let before = std::mem::replace(&mut self.shared.status().disk, disk);
        if disk == DiskActivity::Hung && before != disk {
            tracing::error!(volume = self.shared.name, "the volume's disk hangs");
        }
        // The regular reports read the disk, and may be hanging too.
        if disk != DiskActivity::Working || before != disk {
            self.host.publish();
        }
    }

    /// Runs beside the standby's role, and never returns.
    pub(crate) async fn watch_disk(&self) {
        let period = self.volume.policy().sync_period();
        loop {
            tokio::time::sleep(period.as_duration()).await;
            let must_probe = {
                let mut status = self.shared.status();
                let is_late = status.synced_at.is_none_or(|at| at.0 + 2 * period.0 < now().0);
                is_late && !std::mem::replace(&mut status.is_probing, true)
            };
            if must_probe {
                // The write outlives this role if it hangs, and so does the problem in the report.
                tokio::spawn(self.clone().probe_copy());
            }
        }
    }

    async fn probe_copy(self) {
        let mut probe = start_probe(self.host.runtime.volumes().dir().to_owned());
        loop {
            let stall = match probe.step().await {
                ProbeStep::Stalled(length) => length,
                ProbeStep::Busy => std::time::Duration::ZERO,
                // The syncs report errors.
                ProbeStep::Done(_) => break,
            };
            self.shared.status().stall = stall;
            self.host.publish();
        }

        let mut status = self.shared.status();
        status.stall = std::time::Duration::ZERO;
        status.is_probing = false;
    }
}

/// The file has no name, so that neither a task nor a sync sees it.
fn start_probe(dir: PathBuf) -> DiskProbe {
    DiskProbe::start(dir, |dir: &Path| {
        let mut options = File::options();
        options.write(true).mode(0o600).custom_flags(OFlag::O_TMPFILE.bits()).open(dir).map(Some)
    })
}
