//! Looks after the anonymous volumes of tasks, from their creation until they expire.
//!
//! Such a volume belongs to one task, as in Swarm, unless it has the data that was meant for one of
//! the user's mounts. It is then the slot's data, and the slot's next task gets it too. All calls
//! block unless they are `async`.

mod from_containers;
mod image_volumes;
mod layout;
mod origins;
mod retention;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use interfaces::runtime::SlotVolume;
use local_volumes::{TaskOrigin, Volume};
use parking_lot::Mutex;

pub(crate) use self::image_volumes::add_image_volumes;
use crate::Inner;
use crate::container::Container;

/// How often a running task's volumes are checked, unless they are large.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// A check takes at most this fraction of the time.
const CHECK_DUTY_DIVISOR: u32 = 200;

/// What the runtime remembers about the tasks' anonymous volumes, to avoid reading the disk.
#[derive(Debug, Default)]
pub(crate) struct TaskVolumes {
    /// The volumes that overlap a user's mount. Some may have been removed.
    overlapping: Mutex<BTreeSet<String>>,
    /// The sizes of unused volumes. The lock is held while any of them is retained or deleted.
    sizes: Mutex<BTreeMap<String, u64>>,
}

impl Inner {
    pub(crate) fn leave_slot_volumes(&self, service: &str, names: &[&str]) {
        for volume in names.iter().filter_map(|name| self.volumes.find(name).ok()?) {
            if volume.task.is_some_and(|task| task.service == service) {
                self.release_from_slot(&volume.name);
            } else if let Some(origin) = volume.container {
                self.set_container_origin(&volume.name, TaskOrigin { overlap: None, ..origin });
            }
        }
    }

    /// Returns the volumes that may be a slot's data, the newest first.
    fn overlapping_volumes(&self) -> Vec<Volume> {
        let mut found = Vec::new();
        self.task_volumes.overlapping.lock().retain(|name| {
            let Ok(volume) = self.volumes.find(name) else { return true };
            volume.filter(Volume::overlaps_mount).map(|volume| found.push(volume)).is_some()
        });
        found.sort_by_key(|volume| std::cmp::Reverse(volume.created_at_ms));
        found
    }

    fn release_from_slot(&self, name: &str) {
        let released = self.volumes.update_origin(name, |task| {
            task.iter_mut().for_each(|task| task.overlap = None);
        });
        if let Err(error) = released {
            tracing::warn!(volume = name, %error, "cannot update a volume's record");
        }
    }

    fn may_have_slot_volumes(&self, container: &Container) -> bool {
        let overlapping = self.task_volumes.overlapping.lock();
        container.record.own_volumes.iter().any(|name| overlapping.contains(name))
    }

    /// Returns the container's anonymous volumes that are its slot's data, or `None` if the check
    /// was interrupted.
    pub(crate) async fn slot_volumes(self: &Arc<Self>, id: &str) -> Option<Vec<SlotVolume>> {
        let Some(container) = self.container(id).filter(|it| self.may_have_slot_volumes(it)) else {
            return Some(Vec::new());
        };
        // On a share that hangs, cancelled checks must not pile up.
        let turn = Arc::clone(&container.shared.volume_check).lock_owned().await;
        let store = Arc::clone(&self.volumes);
        let check = move || {
            let _turn = turn;
            let own = container.record.own_volumes.iter().filter_map(|it| store.find(it).ok()?);
            let data = own.filter(|volume| store.is_slot_data(volume)).filter_map(|volume| {
                let target = volume.task?.target.display().to_string();
                Some(SlotVolume { target, name: volume.name })
            });
            data.collect()
        };
        tokio::task::spawn_blocking(check).await.ok()
    }

    /// Waits until [`Self::slot_volumes`] differs from `known`.
    pub(crate) async fn wait_for_slot_volumes(
        self: &Arc<Self>,
        id: &str,
        known: &[SlotVolume],
    ) -> Vec<SlotVolume> {
        loop {
            let began = Instant::now();
            if let Some(found) = self.slot_volumes(id).await.filter(|found| found != known) {
                return found;
            }
            if !self.container(id).is_some_and(|it| self.may_have_slot_volumes(&it)) {
                return std::future::pending().await;
            }
            let pause = CHECK_DUTY_DIVISOR * began.elapsed();
            tokio::time::sleep(pause.clamp(CHECK_PERIOD, 60 * CHECK_PERIOD)).await;
        }
    }
}
