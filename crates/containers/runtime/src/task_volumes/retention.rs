//! Retains the anonymous volumes that former tasks have written to, and deletes them in the end.
//!
//! [`lifecycle::retention`] decides which ones stay. A slot's data, and any volume that a container
//! uses, is left alone.

use std::collections::BTreeMap;
use std::io;

use ::lifecycle::retention::{self, DiskSpace, FormerVolume};
use base::Timestamp;
use clock::now_ms;
use images::DiskUsage;
use local_volumes::{TaskOrigin, Volume};
use types::last_copy::{self, Deletion, Expiry};

use super::origins::basic_origin;
use crate::record::ContainerRecord;
use crate::{ContainerRuntime, Inner};

impl ContainerRuntime {
    /// Deletes the retained volumes that have expired, and handles those that a crash has left
    /// behind. Call it periodically.
    pub fn expire_task_volumes(&self) {
        let all = self.inner.volumes.list().unwrap_or_default();
        let has_retained = all.iter().any(Volume::is_expiring);
        let of_tasks = all.into_iter().filter(|it| it.task.is_some() && !it.is_expiring());
        let written = self.inner.delete_unwritten(of_tasks.map(|volume| volume.name).collect());
        if has_retained || !written.is_empty() {
            self.inner.retain_within_bounds(written);
        }
    }
}

impl Inner {
    /// Handles the anonymous volumes of a container that has been removed.
    pub(crate) fn release_own_volumes(&self, record: &ContainerRecord) {
        for name in &record.own_volumes {
            let Ok(Some(volume)) = self.volumes.find(name) else { continue };
            if !volume.anonymous || volume.is_from_plugin() {
                continue;
            }
            if !volume.is_plain() {
                // This only unmounts it. Its files were in memory, or stay on their server.
                self.delete(name, Expiry::NoData);
            } else if volume.task.is_none() {
                self.store_origin(&volume, basic_origin(record, name));
            }
        }
        self.dispose_of(record.own_volumes.clone());
    }

    /// Retains or deletes those of these volumes that no task and no slot needs any more.
    pub(super) fn dispose_of(&self, names: Vec<String>) {
        let written = self.delete_unwritten(names);
        if !written.is_empty() {
            self.retain_within_bounds(written);
        }
    }

    /// Returns the volumes that are no longer needed, but have been written to.
    fn delete_unwritten(&self, mut names: Vec<String>) -> Vec<Volume> {
        names.retain(|name| self.user_of_volume(name).is_none());
        let mut written = Vec::new();
        for volume in names.iter().filter_map(|name| self.volumes.find(name).ok()?) {
            if !volume.anonymous || !volume.is_plain() || self.volumes.is_slot_data(&volume) {
                continue;
            }
            match self.volumes.is_written(&volume) {
                true => written.push(volume),
                false => self.delete(&volume.name, Expiry::NoData),
            }
        }
        written
    }

    /// The new volumes are judged before they are renamed, because that can fail on a full disk.
    fn retain_within_bounds(&self, new: Vec<Volume>) {
        self.trim_former_logs(100);
        let mut sizes = self.task_volumes.sizes.lock();
        let now = Timestamp(now_ms());
        let (lasting, new): (Vec<_>, Vec<_>) = new.into_iter().partition(Volume::had_slot_data);
        for volume in lasting {
            let retained =
                self.volumes.make_named(&volume.name).and_then(|()| self.retain(&volume, now));
            if let Err(error) = retained {
                tracing::warn!(volume = volume.name, %error, "cannot retain a volume");
            }
        }

        let mut all = self.volumes.list().unwrap_or_default();
        all.retain(|volume| volume.is_expiring() || new.iter().any(|it| it.name == volume.name));
        all.retain(|volume| self.user_of_volume(&volume.name).is_none());
        sizes.retain(|name, _| all.iter().any(|volume| volume.name == *name));

        let former: Vec<_> = all.iter().map(|it| self.describe(it, &mut sizes, now)).collect();
        let disk = match DiskUsage::of(self.volumes.dir()) {
            Ok(DiskUsage { used_bytes, free_bytes, .. }) => DiskSpace { used_bytes, free_bytes },
            Err(error) => return tracing::warn!(%error, "cannot measure the volumes' disk"),
        };
        let expired = retention::expired(&former, disk, now);
        expired.iter().for_each(|(name, expiry)| self.delete(name, *expiry));

        for volume in all.iter().filter(|it| !it.is_expiring() && !expired.contains_key(&it.name)) {
            match self.retain(volume, now) {
                Ok(Some(name)) => {
                    tracing::info!(volume = name, "retained a task's anonymous volume");
                    let size = sizes.remove(&volume.name);
                    sizes.extend(size.map(|size| (name, size)));
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(volume = volume.name, %error, "cannot retain a volume")
                }
            }
        }
    }

    fn describe(
        &self,
        volume: &Volume,
        sizes: &mut BTreeMap<String, u64>,
        now: Timestamp,
    ) -> FormerVolume {
        let measure = || safefs::size_without_holes(&self.volumes.path(&volume.name));
        let TaskOrigin { service, slot, target, .. } = volume.task.clone().unwrap_or_default();
        FormerVolume {
            name: volume.name.clone(),
            series: format!("{service}.{slot}:{}", target.display()),
            created: Timestamp(volume.created_at_ms),
            retained: types::retained::time(&volume.name).unwrap_or(now),
            bytes: *sizes.entry(volume.name.clone()).or_insert_with(measure),
        }
    }

    /// Names the volume after its slot and target, as in `web.1-cache.kept-TIME`.
    fn retain(&self, volume: &Volume, now: Timestamp) -> io::Result<Option<String>> {
        let Some(TaskOrigin { service, slot, target, .. }) = &volume.task else { return Ok(None) };
        let directory = target.file_name().unwrap_or_default().to_string_lossy();
        let stem = format!("{service}.{slot}-{directory}");
        let is_valid = types::validate_volume_name("name", &stem).is_ok();
        let ending = match volume.had_slot_data() {
            true => "until a mount had files".to_owned(),
            false => {
                let expiry = retention::expires_at(Timestamp(now.0 - now.0 % 1_000));
                format!("and expires by {expiry}")
            }
        };
        let reason = format!("was {} in a task of {service}, {ending}", target.display());

        let check_idle = |name: &str| match self.user_of_volume(name) {
            Some(_) => Err(io::ErrorKind::ResourceBusy.into()),
            None => Ok(()),
        };
        let stem = if is_valid { &stem } else { &volume.name };
        self.volumes.retain_as(&volume.name, stem, &reason, &check_idle)
    }

    fn delete(&self, name: &str, expiry: Expiry) {
        let Ok(permit) = last_copy::check(Deletion::TaskVolume(expiry)) else { return };
        match self.volumes.remove_blocking(name, permit) {
            Ok(()) if expiry != Expiry::NoData => {
                tracing::info!(volume = name, reason = ?expiry, "deleted a former task's volume");
            }
            Ok(()) | Err(interfaces::runtime::RuntimeError::NoVolume { .. }) => {}
            Err(error) => tracing::warn!(volume = name, %error, "cannot remove a task's volume"),
        }
    }
}
