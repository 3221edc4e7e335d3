//! Has a plugin mount a volume for its first user, and unmount it after its last.
//!
//! `lifecycle::plugin_mount` decides the steps. Each is stored in the volume's `mount.json` before
//! the plugin hears of it, so the next daemon can finish or undo it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use base::Timestamp;
use futures::future::BoxFuture;
use interfaces::runtime_errors::{blocking, io_failed};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use lifecycle::plugin_mount::{LiveMount, MountRecord, MountStep};
use plugin_client::{CALL_TIMEOUT, Plugin, PluginError};
use random::random_name;
use serde::Deserialize;
use serde_json::{Value, json};
use supervision::{Backoff, Restarts};
use tokio::time::timeout;
use types::{ErrorCode, Fault, PluginKind};

use super::bind::{self, BindState};
use super::{LOCK_TIMEOUT, PluginVolumes, SLOW_CALL_TIMEOUT, busy, ensure_exists, get};
use crate::Volume;

/// Keeps a plugin's volume mounted. When the last one is dropped, the volume is unmounted.
#[derive(Debug)]
pub struct VolumeUse {
    volumes: PluginVolumes,
    volume: Volume,
    is_counted: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct MountResponse {
    mountpoint: String,
}

impl VolumeUse {
    #[must_use]
    pub fn name(&self) -> &str {
        &self.volume.name
    }

    /// Like dropping it, but waits for the plugin's response, up to the limit of one call.
    pub async fn release(mut self) {
        if let Some(unmounting) = self.uncount() {
            let _ = timeout(CALL_TIMEOUT, unmounting).await;
        }
    }

    fn uncount(&mut self) -> Option<tokio::task::JoinHandle<()>> {
        if !std::mem::take(&mut self.is_counted) {
            return None;
        }
        let mut users = self.volumes.0.users.lock();
        let count = users.get_mut(&self.volume.name)?;
        *count -= 1;
        if *count > 0 {
            return None;
        }
        users.remove(&self.volume.name);
        let unmount = self.volumes.clone().unmount_if_unused(self.volume.clone());
        Some(tokio::runtime::Handle::try_current().ok()?.spawn(unmount))
    }
}

impl Drop for VolumeUse {
    fn drop(&mut self) {
        self.uncount();
    }
}

impl PluginVolumes {
    /// Counts a container that an earlier daemon started as a user of its plugin volumes.
    #[must_use]
    pub fn adopt(&self, names: &[String]) -> Vec<VolumeUse> {
        let volumes = names.iter().filter_map(|name| self.0.store.find(name).ok()?);
        volumes.filter(Volume::is_from_plugin).map(|volume| self.add_user(volume)).collect()
    }

    /// Starts unmounting what an earlier daemon left behind. Call it after [`Self::adopt`].
    pub fn recover(&self) {
        let volumes = self.0.store.list().unwrap_or_default().into_iter();
        for volume in volumes.filter(Volume::is_from_plugin) {
            tokio::spawn(self.clone().unmount_if_unused(volume));
        }
    }

    /// Mounts those of the named volumes that plugins provide.
    pub fn acquire<'a>(
        &'a self,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<VolumeUse>, Fault>> {
        Box::pin(async move {
            let mut uses = Vec::new();
            for name in names {
                let found = self.0.store.find(name).or_fault(FaultStyle::Internal)?;
                let Some(volume) = found.filter(Volume::is_from_plugin) else { continue };
                // A cancelled caller must not interrupt a call, or its result would be lost.
                let mounting = tokio::spawn(self.clone().mount_for_user(volume.clone()));
                let mounted = timeout(LOCK_TIMEOUT, mounting).await.ok().and_then(Result::ok);
                uses.push(mounted.ok_or_else(|| busy(&volume))??);
            }
            Ok(uses)
        })
    }

    /// Returns the volumes in use whose FUSE server has exited, each with a time. Containers that
    /// started before that time can't reach the files until they restart.
    pub fn disconnected(&self) -> BoxFuture<'_, BTreeMap<String, Timestamp>> {
        let names: Vec<String> = self.0.users.lock().keys().cloned().collect();
        let check = |name: String| async move {
            let turn = self.0.locks.try_lock(&name)?;
            let path = self.0.store.path(&name);
            // A hung file system keeps the lock, so it never ties up a second thread.
            let state = bind::on_own_thread(move || (bind::state(&path), turn).0);
            let state = timeout(super::QUERY_TIMEOUT, state).await.ok()?.ok()?;
            (state == BindState::Disconnected).then_some((name, Timestamp(u64::MAX)))
        };
        let checked = futures::future::join_all(names.into_iter().map(check));
        Box::pin(async {
            let dead = checked.await.into_iter().flatten();
            self.0.replaced.borrow().clone().into_iter().chain(dead).collect()
        })
    }

    /// Notifies the receiver when [`Self::disconnected`] may have a new result although no plugin
    /// has changed.
    #[must_use]
    pub fn subscribe(&self) -> tokio::sync::watch::Receiver<BTreeMap<String, Timestamp>> {
        self.0.replaced.subscribe()
    }

    /// Returns the volumes of a plugin that are mounted for a user.
    #[must_use]
    pub fn in_use(&self, plugin: &str) -> Vec<String> {
        let names: Vec<String> = self.0.users.lock().keys().cloned().collect();
        let volumes = names.iter().filter_map(|name| self.0.store.find(name).ok()?);
        let volumes = volumes.filter(|volume| types::is_same_plugin(&volume.driver, plugin));
        volumes.map(|volume| volume.name).collect()
    }

    pub(super) fn has_users(&self, name: &str) -> bool {
        self.0.users.lock().contains_key(name)
    }

    fn add_user(&self, volume: Volume) -> VolumeUse {
        *self.0.users.lock().entry(volume.name.clone()).or_default() += 1;
        VolumeUse { volumes: self.clone(), volume, is_counted: true }
    }

    async fn mount_for_user(self, volume: Volume) -> Result<VolumeUse, Fault> {
        let _turn = self.lock(&volume).await?;
        if !self.0.store.is_from_plugin(&volume.name) {
            return Err(Fault::new(
                ErrorCode::NotFound,
                format!("get {}: no such volume", volume.name),
            ));
        }
        let user = self.add_user(volume.clone());
        let path = self.0.store.path(&volume.name);
        let state = bind::on_own_thread(move || bind::state(&path)).await.ok();
        let mut record = self.read_mount_record(&volume)?;
        let is_live = record.decide(true, &self.0.boot_id, &[]) == MountStep::Done;
        if is_live && state == Some(BindState::Bound) {
            return Ok(user);
        }
        let plugin = self.0.registry.find_known(&volume.driver, PluginKind::Volume).await?;
        // Whatever the plugin has mounted is gone or broken, so start again with a new ID.
        self.retire(&volume, &mut record).await?;
        let retired_at = Timestamp(clock::now_ms());
        let settled = self.settle(&volume, Some(&plugin)).await;
        if state == Some(BindState::Disconnected) {
            self.0.replaced.send_modify(|all| {
                all.retain(|name, _| self.has_users(name));
                all.insert(volume.name.clone(), retired_at);
            });
        }
        settled?;
        Ok(user)
    }

    /// Performs steps until the plugin's state matches the volume's users. The caller must hold the
    /// volume's lock. Returns `false` if the plugin has rejected an `Unmount`.
    pub(super) async fn settle(
        &self,
        volume: &Volume,
        plugin: Option<&Plugin>,
    ) -> Result<bool, Fault> {
        let has_users = self.has_users(&volume.name);
        let mut record = self.read_mount_record(volume)?;
        let mut rejected = Vec::new();
        let plugin = async || match plugin {
            Some(plugin) => Ok(plugin.clone()),
            None => self.0.registry.find_now(&volume.driver, PluginKind::Volume).await,
        };
        loop {
            match record.decide(has_users, &self.0.boot_id, &rejected) {
                MountStep::Done => return Ok(rejected.is_empty()),
                MountStep::Retire => self.retire(volume, &mut record).await?,
                MountStep::Mount => self.mount(volume, &plugin().await?, &mut record).await?,
                MountStep::Unmount(id) => {
                    let request = json!({ "Name": volume.name, "ID": id });
                    match plugin().await?.call::<Value>("VolumeDriver.Unmount", &request).await {
                        Ok(_) => record.forget(&id),
                        Err(error) if error.is_rejection() => {
                            tracing::warn!(volume = volume.name, %error, "cannot unmount a volume");
                            rejected.push(id);
                            continue;
                        }
                        Err(error) => return Err(error.into()),
                    }
                    self.save_if_possible(volume, &record).await;
                }
            }
        }
    }

    async fn mount(
        &self,
        volume: &Volume,
        plugin: &Plugin,
        record: &mut MountRecord,
    ) -> Result<(), Fault> {
        const METHOD: &str = "VolumeDriver.Mount";
        // A task's anonymous volume is only recorded when its container is created.
        if volume.anonymous {
            ensure_exists(plugin, volume).await?;
        }
        let id = random_name();
        record.doubt(id.clone());
        self.save(volume, record).await?;
        let request = json!({ "Name": volume.name, "ID": id });
        let path = match plugin.call_within(METHOD, &request, SLOW_CALL_TIMEOUT).await {
            Ok(MountResponse { mountpoint }) => mountpoint,
            Err(error) => {
                if !error.is_in_doubt() {
                    record.forget(&id);
                    self.save_if_possible(volume, record).await;
                }
                return Err(mount_failure(volume, plugin, error).await);
            }
        };
        let source = bind::BindSource {
            path: path.clone(),
            shared: plugin.shared_paths().cloned(),
            private_dirs: self.0.private_dirs.clone(),
        };
        let target = self.0.store.path(&volume.name);
        let bound = bind::on_own_thread(move || source.bind_to(&target)).await.flatten();
        bound.map_err(|error| {
            plugin
                .invalid_response(METHOD, &format!("cannot use the mount point {path:?}: {error}"))
        })?;
        record.confirm(LiveMount { id, path, boot: self.0.boot_id.clone() });
        self.save(volume, record).await
    }

    /// Removes the bind mount, and marks the plugin's mount as due to be unmounted.
    async fn retire(&self, volume: &Volume, record: &mut MountRecord) -> Result<(), Fault> {
        let path = self.0.store.path(&volume.name);
        let failed = io_failed("cannot unmount a volume", &path);
        let unbound = bind::on_own_thread(move || bind::unbind(&path)).await.flatten();
        unbound.map_err(|error| FaultStyle::Internal.fault(failed(error)))?;
        if record.live.is_some() {
            record.retire();
            self.save_if_possible(volume, record).await;
        }
        Ok(())
    }

    /// Unmounts the volume unless it has users, and keeps trying in the background if that fails.
    fn unmount_if_unused(self, volume: Volume) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if matches!(self.try_unmount(&volume).await, Ok(true)) {
                return;
            }
            let is_new =
                self.0.retries.lock().insert(volume.name.clone(), REJECTIONS_MAX).is_none();
            if is_new {
                let restarts = Restarts::new("unmount", &volume.name);
                tokio::spawn(restarts.run(move || self.clone().retry_unmount(volume.clone())));
            }
        })
    }

    /// Retries for as long as the plugin is down, but only a few times if it says no.
    async fn retry_unmount(self, volume: Volume) {
        let mut plugins = self.0.registry.subscribe();
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            let _ = timeout(backoff.next_delay(), plugins.changed()).await;
            let before = self.0.retries.lock().get(&volume.name).copied();
            let result = self.try_unmount(&volume).await;
            let mut retries = self.0.retries.lock();
            let Entry::Occupied(mut left) = retries.entry(volume.name.clone()) else { return };
            match result {
                Err(_) => {}
                Ok(false) if *left.get() > 1 => *left.get_mut() -= 1,
                // Another unmount has failed meanwhile.
                Ok(_) if Some(*left.get()) != before => {}
                Ok(_) => {
                    left.remove();
                    return;
                }
            }
        }
    }

    async fn try_unmount(&self, volume: &Volume) -> Result<bool, Fault> {
        let unmounted = async {
            let _turn = self.lock(volume).await?;
            if self.has_users(&volume.name) || !self.0.store.is_from_plugin(&volume.name) {
                return Ok(true);
            }
            // A crash can leave a bind mount whose record does not say so yet.
            self.retire(volume, &mut self.read_mount_record(volume)?).await?;
            self.settle(volume, None).await
        };
        unmounted.await.inspect_err(|fault| {
            tracing::warn!(volume = volume.name, error = %fault, "cannot unmount a volume yet");
        })
    }

    fn mount_record_path(&self, volume: &Volume) -> PathBuf {
        self.0.store.dir.join(&volume.name).join(MOUNT_FILE)
    }

    /// A damaged record counts as empty, or the volume could never be used again.
    fn read_mount_record(&self, volume: &Volume) -> Result<MountRecord, Fault> {
        use io::ErrorKind::{InvalidData, UnexpectedEof};
        let path = self.mount_record_path(volume);
        match safefs::read_record(&path) {
            Ok(record) => Ok(record.unwrap_or_default()),
            Err(error) if matches!(error.kind(), InvalidData | UnexpectedEof) => {
                Ok(MountRecord::default())
            }
            Err(error) => Err(FaultStyle::Internal
                .fault(io_failed("cannot read a volume's record", &path)(error))),
        }
    }

    async fn save(&self, volume: &Volume, record: &MountRecord) -> Result<(), Fault> {
        const STEP: &str = "cannot record the mount of a volume";
        let path = self.mount_record_path(volume);
        let record = record.clone();
        let write = move || safefs::write_record(&path, &record).map_err(io_failed(STEP, &path));
        blocking(STEP, write).await.or_fault(FaultStyle::Internal)
    }

    /// A full disk must not keep a volume mounted. The stale record only repeats an `Unmount`.
    async fn save_if_possible(&self, volume: &Volume, record: &MountRecord) {
        if let Err(fault) = self.save(volume, record).await {
            tracing::warn!(volume = volume.name, error = %fault, "cannot save a volume's record");
        }
    }
}

/// Shoal doesn't create a lost volume again by itself, because it might then be empty.
async fn mount_failure(volume: &Volume, plugin: &Plugin, error: PluginError) -> Fault {
    let Volume { name, driver, .. } = volume;
    let is_missing = error.is_rejection() && matches!(get(plugin, name).await, Ok(None));
    let mut fault = Fault::from(error);
    if is_missing {
        let command = format!("shoal volume create --driver {driver} {name}");
        fault.message += &format!("; if it has lost the volume, run `{command}`");
    }
    fault
}

const MOUNT_FILE: &str = "mount.json";
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// How often a rejected `Unmount` is repeated on a timer. That takes as long as a `Mount` of the
/// previous daemon may still be in progress. It is also repeated after each later use, and before
/// the volume is removed.
const REJECTIONS_MAX: u32 = 10;
