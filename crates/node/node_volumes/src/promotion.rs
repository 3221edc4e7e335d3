//! Changes the role of local data: promotes a copy to a volume, and retires the directory of a
//! former primary.
//!
//! A copy becomes a volume by a single rename that includes its new generation, so a crash leaves
//! either the copy or the volume. Whatever may be the last good copy is retained under another name
//! instead of being deleted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use interfaces::Clock;
use interfaces::volumes::volume_data::{self, DamageResponse, Disposal, MovedDirectory, Promotion};
use replication::frame::SyncHeader;
use replication::{CopyChecksums, Replica, ReplicationSender};
use runtime::Volume;
use safefs::remove;
use types::last_copy::{self, Deletion, DeletionPermit};
use types::retained::RetainReason;
use types::{ScrubStatus, VolumeId, retained};

use crate::primary::SyncSource;
use crate::shared_state::{LocalVolumeData, version_of};
use crate::standby::CHECK_BYTES;
use crate::worker::VolumeWorker;
use crate::{TICK, VolumeHost};

impl VolumeHost {
    fn staged_dir(&self, id: VolumeId) -> PathBuf {
        self.copies_dir().join(id.to_string())
    }

    pub(crate) fn copy_dir(&self, id: VolumeId) -> PathBuf {
        self.staged_dir(id).join(COPY_DIR)
    }

    /// Where a copy's directory is built, next to its objects.
    pub(crate) fn built_dir(&self, id: VolumeId) -> PathBuf {
        self.staged_dir(id).join(local_volumes::CONTENT_DIR)
    }

    /// Finds all data of the cluster's volumes on this node. It runs once, when the daemon starts.
    pub(crate) fn scan_disk(&self) -> BTreeMap<VolumeId, LocalVolumeData> {
        let _ = remove(&self.scratch_dir());
        let copies = fs::read_dir(self.copies_dir()).into_iter().flatten().flatten();
        let copies: Vec<PathBuf> = copies.map(|dir| dir.path().join(COPY_DIR)).collect();
        if let Err(error) = replication::finish_group_commits(&copies) {
            tracing::warn!(%error, "cannot finish the last sync of a group of volumes");
        }
        let copies = copies.iter().filter_map(|dir| Replica::read_header(dir).ok()?);
        let dirs = self.runtime.volumes().list().into_iter().flatten();
        let dirs = dirs.filter_map(|volume| Some((volume.mark?.id, volume.name)));
        let found = |(id, name): (String, String)| {
            let id = id.parse().ok()?;
            Some((id, self.find_data(id, &name).ok()??))
        };
        copies.map(|head| (head.id, head.name)).chain(dirs).filter_map(found).collect()
    }
}

impl VolumeWorker {
    /// Leaves a primary with only its directory. Any leftover copy becomes a retained volume.
    pub(crate) fn tidy_primary(&self) -> io::Result<()> {
        self.retain_copy("was a standby copy that was never promoted".into())?;
        self.mark_directory()?;
        self.unlink_objects(&self.shared.name)
    }

    pub(crate) async fn promote(&self) -> io::Result<()> {
        // From here on the old primary gets no more answers, so its lease ends by `promised`. After
        // a move its tasks have already stopped, and there is nothing to wait for.
        let promised = self.shared.status().promise.close();
        match volume_data::decide_promotion(&self.volume) {
            Promotion::Immediate => {}
            Promotion::Empty => {
                self.start_empty().await?;
                return self.blocking(Self::tidy_primary).await;
            }
            Promotion::AfterPromise => {
                self.unless_superseded(clock::SystemClock.sleep_until(promised)).await?
            }
        }
        self.blocking(|worker| {
            let name = &worker.shared.name;
            worker.host.runtime.check_volume_idle(name)?;
            let absent = || io::Error::other("this node has no complete copy to promote");
            let mut volume =
                worker.build_copy(|copy| worker.check_for_damage(copy))?.ok_or_else(absent)?;
            volume.mark = Some(worker.own_mark());
            // The reason may name an expiry, which only applies on the node that retained it.
            volume.set_retained_reason(worker.volume.retained.clone().map(|mut reason| {
                reason.text.push_str("; it was moved, and now stays until you remove it");
                reason
            }));
            worker.check_current()?;
            let staged = worker.host.staged_dir(worker.shared.id);
            let reason = "was in the way of the volume that came from another node";
            let kept = worker.host.runtime.replace_volume(&staged, volume, reason)?;
            tracing::info!(
                volume = name,
                generation = worker.volume.generation,
                kept,
                "promoted the standby copy"
            );
            worker.forget_copy();
            worker.unlink_objects(name)
        })
        .await
    }

    /// Deals with damage in a copy that is about to be promoted.
    fn check_for_damage(&self, copy: &mut Replica) -> io::Result<()> {
        let response = volume_data::decide_damage(&self.volume);
        if response != DamageResponse::Refuse {
            // The managers fail over to a copy with known damage only if a user accepts the loss.
            copy.fill_gaps()?;
        } else if !copy.is_built() {
            // This node has restarted since the primary asked for its proof.
            let began = Instant::now();
            copy.begin_scrub()?;
            while !copy.scrub_locally(CHECK_BYTES)? && began.elapsed() < LAST_CHECK_MAX {
                self.check_current()?;
            }
        }
        match copy.checksums().damaged_blocks() {
            0 => Ok(()),
            blocks if response == DamageResponse::Refuse => Err(io::Error::other(format!(
                "the copy has {blocks} damaged blocks; check this node's disk"
            ))),
            blocks => {
                tracing::error!(volume = self.shared.name, blocks, "promoting a damaged copy");
                if response == DamageResponse::Warn {
                    let warning = ScrubStatus::promotion_warning(blocks);
                    self.shared.status().promotion_warning =
                        Some((self.volume.generation, warning));
                }
                Ok(())
            }
        }
    }

    /// Deletes or retains the directory of a generation that has ended.
    pub(crate) fn retire_directory(&self, source: &SyncSource) -> io::Result<()> {
        let runtime = &self.host.runtime;
        let name = &self.shared.name;
        runtime.check_volume_idle(name)?;
        let _dir = self.shared.directory_lock.lock();
        let generation = self.shared.status().data.as_ref().map_or(0, |found| found.generation);
        let mut sender = source.take();
        let examine = || self.examine_moved_directory(sender.as_mut());
        let disposal =
            volume_data::decide_former_primary(self.host.id, &self.volume, generation, examine);

        runtime.check_volume_idle(name)?;
        match disposal {
            Disposal::Delete(permit) => {
                self.recycle(permit, sender)?;
                tracing::info!(volume = name, "volume moved to another node");
            }
            Disposal::Retain(RetainReason { text: reason, .. }) => {
                let kept = runtime.retain_volume(name, &reason)?;
                let message = "retained a volume's data under another name";
                tracing::warn!(volume = name, kept, reason, "{message}");
            }
        }
        let mut status = self.shared.status();
        status.synced_at = None;
        status.last_sync = None;
        Ok(())
    }

    fn examine_moved_directory(&self, sender: Option<&mut ReplicationSender>) -> MovedDirectory {
        let Some(sender) = sender else { return MovedDirectory::Unknown };
        if self.host.runtime.volumes().has_own_disk(&self.shared.name) {
            return MovedDirectory::OnOwnDisk;
        }

        let is_verified = sender.is_proven();
        match sender.has_sent_all(&|| self.check_running()) {
            Ok(is_unchanged) => MovedDirectory::Compared { is_unchanged, is_verified },
            Err(_) => MovedDirectory::Unknown,
        }
    }

    /// Deletes a directory that has moved away. If the volume is replicated, its files become a
    /// copy instead, because this node may well be the next standby.
    fn recycle(&self, permit: DeletionPermit, sender: Option<ReplicationSender>) -> io::Result<()> {
        let dir = self.host.runtime.volumes().dir().join(&self.shared.name);
        let Some(trash) = self.move_to_trash(permit, &dir)? else { return Ok(()) };
        if let Some(sender) = sender.filter(|_| self.volume.policy().is_replicated) {
            let adopt = || {
                let staged = self.create_scratch_dir("recycled")?;
                let content = trash.join(local_volumes::CONTENT_DIR);
                let adopted = sender.into_copy(&content, &staged.join(COPY_DIR)).and_then(|()| {
                    // The directory must never come back after a crash and share these files.
                    fs::File::open(self.host.runtime.volumes().dir())?.sync_all()?;
                    fs::create_dir_all(self.host.copies_dir())?;
                    fs::rename(&staged, self.host.staged_dir(self.shared.id))?;
                    fs::File::open(self.host.copies_dir())?.sync_all()
                });
                remove(&staged).and(adopted)
            };
            if let Err(error) = adopt() {
                tracing::info!(volume = self.shared.name, %error, "cannot reuse the moved files");
            }
        }
        remove(&trash)
    }

    /// Deletes or retains a copy that is no longer needed.
    pub(crate) async fn drop_copy(&self) -> io::Result<()> {
        if let Disposal::Retain(_) = self.blocking(Self::disposal_of_copy).await? {
            // The lineage in the order may be from just before the copy's last sync.
            self.sleep(3 * TICK).await;
        }

        self.blocking(|worker| match worker.disposal_of_copy()? {
            Disposal::Delete(permit) => worker.discard_copy(permit),
            Disposal::Retain(reason) => worker.retain_copy(reason),
        })
        .await
    }

    fn disposal_of_copy(&self) -> io::Result<Disposal> {
        let head = Replica::read_header(&self.host.copy_dir(self.shared.id))?;
        let copy = version_of(&head.unwrap_or_default());
        let primary = self.shared.orders.borrow().as_ref().map(|order| order.lineage.clone());

        self.check_current()?;
        let primary = primary.unwrap_or_else(|| Some(types::lineage::Lineage::default()));
        Ok(volume_data::decide_former_standby(self.host.id, &self.volume, &copy, primary.as_ref()))
    }

    /// Turns a complete copy into a retained volume, and removes an incomplete one.
    pub(crate) fn retain_copy(&self, mut reason: RetainReason) -> io::Result<()> {
        let built = self.build_copy(|copy| {
            copy.fill_gaps()?;
            if copy.checksums().damaged_blocks() > 0 {
                reason.text.push_str(", and is damaged");
            }
            Ok(())
        });
        let Some(volume) = built? else {
            let permit = last_copy::check(Deletion::IncompleteCopy).map_err(io::Error::other)?;
            return self.discard_copy(permit);
        };
        let staged = self.host.staged_dir(self.shared.id);
        let kept = self.host.runtime.volumes().retain_dir(&staged, volume, reason.clone())?;
        self.forget_copy();
        tracing::warn!(
            volume = self.shared.name,
            kept,
            reason = reason.text,
            "retained a standby copy as a volume"
        );
        self.unlink_objects(&kept)
    }

    /// Builds the directory of a complete copy next to its objects, and returns a record for it.
    fn build_copy(
        &self,
        vet: impl FnOnce(&mut Replica) -> io::Result<()>,
    ) -> io::Result<Option<Volume>> {
        let dir = self.host.copy_dir(self.shared.id);
        let Some(head) = Replica::read_header(&dir)?.filter(|head| head.round > 0) else {
            return Ok(None);
        };
        let dest = self.host.built_dir(self.shared.id);
        self.with_copy(Replica::open, &head, |copy| vet(copy).and_then(|()| copy.build(&dest)))?;
        // Without the lineage, other nodes retain their copies instead of deleting them.
        if let Err(error) = replication::write_lineage(&dest, &version_of(&head).lineage) {
            tracing::debug!(volume = self.shared.name, %error, "cannot record the lineage");
        }
        Ok(Some(Volume {
            name: self.shared.name.clone(),
            labels: head.labels,
            created_at_ms: head.created_at_ms,
            ..Volume::default()
        }))
    }

    /// Opens the copy, or starts one of `volume`, and keeps its checksums for the next time.
    pub(crate) fn with_copy<T>(
        &self,
        open: fn(&Path, &SyncHeader, CopyChecksums) -> io::Result<Replica>,
        volume: &SyncHeader,
        work: impl FnOnce(&mut Replica) -> io::Result<T>,
    ) -> io::Result<T> {
        let sums = std::mem::take(&mut *self.shared.checksums.lock());
        let mut copy = open(&self.host.copy_dir(self.shared.id), volume, sums)?;
        let result = work(&mut copy);
        self.report_scrub(&copy);
        *self.shared.checksums.lock() = copy.close();
        result
    }

    fn forget_copy(&self) {
        std::mem::take(&mut *self.shared.checksums.lock());
        let mut status = self.shared.status();
        status.synced_at = None;
        status.kept_max_loss = None;
        status.verified_at = None;
        status.damaged_blocks = 0;
    }

    /// The directories of the volume's retained versions on this node, the latest first.
    pub(crate) fn retained_directories(&self) -> Vec<PathBuf> {
        let runtime = &self.host.runtime;
        let is_version = |volume: &Volume| {
            let origin = retained::origin(&volume.name);
            origin == Some(&self.shared.name) && volume.kept.is_some() && volume.options.is_empty()
        };
        let versions = runtime.volumes().list().into_iter().flatten().filter(is_version);
        let mut names: Vec<String> = versions.map(|volume| volume.name).collect();
        names.sort();
        names.iter().rev().take(RETAINED_MAX).map(|name| runtime.volumes().path(name)).collect()
    }

    /// Removes the objects of a promoted copy, which are hard links to the volume's files.
    fn unlink_objects(&self, volume: &str) -> io::Result<()> {
        remove(&self.host.runtime.volumes().dir().join(volume).join(COPY_DIR))
    }

    fn discard_copy(&self, permit: DeletionPermit) -> io::Result<()> {
        let trash = self.move_to_trash(permit, &self.host.staged_dir(self.shared.id))?;
        self.forget_copy();
        trash.map_or(Ok(()), |trash| remove(&trash))
    }

    /// Every deletion begins with this rename, so that half-deleted data is never mistaken for
    /// complete data.
    fn move_to_trash(&self, _: DeletionPermit, dir: &Path) -> io::Result<Option<PathBuf>> {
        if !dir.exists() {
            return Ok(None);
        }
        let trash = self.create_scratch_dir("trash")?;
        fs::rename(dir, &trash).map(|()| Some(trash))
    }

    /// Creates an empty directory on the same file system as the volumes.
    pub(crate) fn create_scratch_dir(&self, purpose: &str) -> io::Result<PathBuf> {
        let dir = self.host.scratch_dir().join(format!("{}-{purpose}", self.shared.id));
        remove(&dir)?;
        safefs::create_private_dir(&dir).map(|()| dir)
    }

    /// Fails when the daemon stops.
    fn check_running(&self) -> io::Result<()> {
        self.shared.orders.has_changed().map(drop).map_err(io::Error::other)
    }
}

/// The directory with a copy's objects and state.
const COPY_DIR: &str = ".copy";

/// The retained volumes that a new copy looks in for its files.
const RETAINED_MAX: usize = 3;

/// The task is down during this check.
const LAST_CHECK_MAX: Duration = Duration::from_secs(10);
