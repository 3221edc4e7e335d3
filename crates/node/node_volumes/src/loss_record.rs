//! Lets a standby that has restarted take over, although it has forgotten its copy's age.
//!
//! Each answer gives the primary's tasks a little more time. While the copy is fresh enough, that
//! stays within `shoal.max-loss`, and a file beside the copy says so. The standby removes the file
//! before any later answer. For example, the file outlasts a power cut of both nodes.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use base::Millis;
use types::loss_bound;

use crate::shared_state::SharedVolume;
use crate::{VolumeHost, blocking, now};

const FILE: &str = "max-loss";

/// What the file is known to say.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LossRecord {
    #[default]
    Unknown,
    Absent,
    Within(Millis),
}

impl VolumeHost {
    /// Must succeed before the standby answers a lease request.
    pub(crate) async fn record_answer(&self, slot: &Arc<SharedVolume>) -> io::Result<()> {
        let mut known = Arc::clone(&slot.loss_record).lock_owned().await;
        let max_loss = slot.record().map(|volume| volume.policy().max_loss);
        let age = {
            let mut status = slot.status();
            status.kept_max_loss = None;
            status.synced_at.map(|at| Millis(now().0.saturating_sub(at.0)))
        };
        let wanted = match max_loss.zip(age) {
            Some((limit, age)) if loss_bound::is_answer_in_time(limit, age) => {
                LossRecord::Within(limit)
            }
            _ => LossRecord::Absent,
        };
        if *known == wanted {
            return Ok(());
        }

        let path = self.loss_record_path(slot);
        blocking(move || {
            *known = LossRecord::Unknown;
            if let LossRecord::Within(limit) = wanted
                && safefs::write_record(&path, &limit.0).is_ok()
            {
                *known = wanted;
                return Ok(());
            }

            // On a read-only disk, even the removal of a missing file fails.
            if path.try_exists()? {
                std::fs::remove_file(&path).and_then(|()| sync_parent(&path))?;
            }
            *known = LossRecord::Absent;
            Ok(())
        })
        .await
    }

    /// Reads the file that an earlier daemon has left, unless this one has answered since. Blocks.
    pub(crate) fn load_loss_record(&self, slot: &SharedVolume) {
        let known = slot.loss_record.blocking_lock();
        if *known == LossRecord::Unknown {
            let found = safefs::read_record(&self.loss_record_path(slot));
            slot.status().kept_max_loss = found.ok().flatten().map(Millis);
        }
    }

    fn loss_record_path(&self, slot: &SharedVolume) -> PathBuf {
        self.copy_dir(slot.id).join(FILE)
    }
}

fn sync_parent(path: &std::path::Path) -> io::Result<()> {
    std::fs::File::open(path.with_file_name(""))?.sync_all()
}
