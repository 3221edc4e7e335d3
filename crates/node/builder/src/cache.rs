//! The build cache: step results by cache key, cache mounts, and copies of contexts.
//!
//! It lives in `build/` in the data directory. A record is written only after its layers have been
//! synced, so a crash may lose the latest records but never leaves a wrong one.

mod database;
mod directories;
mod prune;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use buildkit::BuildError;
use parking_lot::Mutex;
use runtime::ContainerRuntime;
use runtime::build::{BuildLayer, LayerStack};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, OwnedMutexGuard};

use self::database::Row;
use self::directories::CacheDir;
use crate::{BuilderConfig, Result, blocking};

pub struct BuildCache {
    runtime: ContainerRuntime,
    dir: PathBuf,
    bytes_max: u64,
    index: Mutex<CacheIndex>,
    /// Held while the index is written to disk.
    saving: Mutex<()>,
    /// Notified when a build finishes.
    due: Arc<Notify>,
}

#[derive(Default)]
struct CacheIndex {
    records: BTreeMap<String, CacheRecord>,
    /// Keyed by directory name.
    dirs: BTreeMap<String, CacheDir>,
    /// Keys of the records and directories whose rows are out of date.
    unsaved: BTreeSet<String>,
    /// Layers were added since the last sync.
    has_new_layers: bool,
    /// Time of the last prune by a user.
    pruned_ns: u64,
    /// The latest `stored_ns` of any record.
    stored_ns: u64,
    turns: BTreeMap<String, Weak<StepQueue>>,
    builds: Vec<Weak<RunningBuild>>,
}

/// The builds that want to perform the same step.
#[derive(Default)]
struct StepQueue {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// How often the step has run since the queue formed.
    runs: AtomicU64,
}

/// The exclusive right to perform a step.
pub(crate) struct StepGuard {
    queue: Arc<StepQueue>,
    /// Another build ran the step while this one waited, so even `--no-cache` may use the result.
    pub(crate) is_result_new: bool,
    _guard: OwnedMutexGuard<()>,
}

impl StepGuard {
    pub(crate) fn note_run(&self) {
        self.queue.runs.fetch_add(1, Ordering::Relaxed);
    }
}

struct CacheRecord {
    stack: StepResult,
    usage: Usage,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Usage {
    description: String,
    stored_ns: u64,
    used_ns: u64,
    uses: u64,
}

/// The result of a step.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepResult {
    pub(crate) snapshot: LayerStack,
    /// One for each layer above the base image.
    pub(crate) stamps: Vec<LayerStamp>,
}

/// The cache keys and the time with which a layer was first built.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LayerStamp {
    pub(crate) recipe: String,
    pub(crate) content: String,
    pub(crate) created_ns: u64,
}

/// Keeps everything that is used from now on out of a prune.
pub(crate) struct RunningBuild {
    begun_ns: u64,
    due: Arc<Notify>,
}

impl Drop for RunningBuild {
    fn drop(&mut self) {
        self.due.notify_one();
    }
}

impl StepResult {
    pub(crate) fn top(&self) -> Option<(BuildLayer, LayerStamp)> {
        self.snapshot.layers().last().cloned().zip(self.stamps.last().cloned())
    }
}

impl Usage {
    fn new(description: &str) -> Self {
        let now_ns = buildkit::now().ns();
        let description = description.chars().take(DESCRIPTION_CHARS_MAX).collect();
        Self { description, stored_ns: now_ns, used_ns: now_ns, uses: 1 }
    }

    fn touch(&mut self) {
        self.used_ns = buildkit::now().ns();
        self.uses += 1;
    }
}

impl BuildCache {
    /// Call this before anything else uses the image store, or its first GC removes the layers.
    pub async fn open(
        runtime: &ContainerRuntime,
        data_dir: &Path,
        config: BuilderConfig,
    ) -> Result<Arc<Self>> {
        let dir = data_dir.join("build");
        safefs::create_private_dir(&dir.join(directories::DIR))?;
        let disk = nix::sys::statvfs::statvfs(&dir).map_err(BuildError::new)?;
        let bytes_max = config.cache_bytes_max.unwrap_or(disk.blocks() * disk.fragment_size() / 10);
        let mut index = CacheIndex::default();
        for (key, row) in database::read(&dir) {
            match row {
                Row::Step { layers, stamps, usage } => match runtime.images().pin(layers).await {
                    Ok(snapshot) => drop(index.records.insert(
                        key,
                        CacheRecord { stack: StepResult { snapshot, stamps }, usage },
                    )),
                    Err(_) => drop(index.unsaved.insert(key)),
                },
                Row::Mount(label) => drop(index.dirs.insert(key, CacheDir::new(label))),
                Row::Pruned { at_ns } => index.pruned_ns = at_ns,
            }
        }
        let stored = index.records.values().map(|record| record.usage.stored_ns);
        index.stored_ns = stored.max().unwrap_or_default();
        let (saving, due) = Default::default();
        Ok(Arc::new(Self {
            runtime: runtime.clone(),
            dir,
            bytes_max,
            index: Mutex::new(index),
            saving,
            due,
        }))
    }

    /// Enforces the size limit and saves the cache, at the start and after builds. Never returns.
    pub async fn run_maintenance(self: Arc<Self>) {
        loop {
            Arc::clone(&self).maintain().await;
            let _ = tokio::time::timeout(MAINTENANCE_PERIOD, self.due.notified()).await;
            tokio::time::sleep(MAINTENANCE_DELAY).await;
        }
    }

    /// Enforces the size limit and saves the cache once.
    pub async fn maintain(self: Arc<Self>) {
        let tidied = blocking(move || {
            self.enforce_limits();
            self.save()
        });
        if let Err(failure) = tidied.await {
            tracing::warn!(%failure, "cannot save the build cache");
        }
    }

    pub(crate) fn begin_build(&self) -> Arc<RunningBuild> {
        let build =
            Arc::new(RunningBuild { begun_ns: buildkit::now().ns(), due: Arc::clone(&self.due) });
        let builds = &mut self.index.lock().builds;
        builds.retain(|build| build.strong_count() > 0);
        builds.push(Arc::downgrade(&build));
        build
    }

    pub(crate) fn running_builds(&self) -> usize {
        self.index.lock().builds.iter().filter(|build| build.strong_count() > 0).count()
    }

    /// Returns the result and the time at which it was stored.
    pub(crate) fn find(&self, key: &str) -> Option<(StepResult, u64)> {
        let index = &mut *self.index.lock();
        let record = index.records.get_mut(key)?;
        record.usage.touch();
        index.unsaved.insert(key.to_owned());
        Some((record.stack.clone(), record.usage.stored_ns))
    }

    pub(crate) fn store(&self, key: &str, stack: &StepResult, description: &str) {
        let mut index = self.index.lock();
        let mut usage = Usage::new(description);
        // The solver orders results by this time, so it must not go back with the clock.
        usage.stored_ns = usage.stored_ns.max(index.stored_ns.saturating_add(1));
        index.stored_ns = usage.stored_ns;
        index.records.insert(key.to_owned(), CacheRecord { stack: stack.clone(), usage });
        index.unsaved.insert(key.to_owned());
        index.has_new_layers = true;
    }

    /// Waits for another build that performs the step with this key.
    pub(crate) async fn lock_step(&self, key: &str) -> StepGuard {
        let queue: Arc<StepQueue> = {
            let turns = &mut self.index.lock().turns;
            turns.retain(|_, lock| lock.strong_count() > 0);
            let lock = turns.get(key).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(key.to_owned(), Arc::downgrade(&lock));
            lock
        };
        let runs = queue.runs.load(Ordering::Relaxed);
        let guard = Arc::clone(&queue.lock).lock_owned().await;
        let is_result_new = queue.runs.load(Ordering::Relaxed) != runs;
        StepGuard { queue, is_result_new, _guard: guard }
    }

    pub(crate) fn pruned_ns(&self) -> u64 {
        self.index.lock().pruned_ns
    }

    /// Blocks. Deletes first, because nothing can be written to a full disk.
    fn save(&self) -> Result<()> {
        let _alone = self.saving.lock();
        self.runtime.images().collect_garbage();
        self.remove_unknown_dirs()?;
        let (rows, has_new_layers) = {
            let mut index = self.index.lock();
            let keys = std::mem::take(&mut index.unsaved).into_iter();
            (
                Vec::from_iter(keys.map(|key| (index.row(&key), key))),
                std::mem::take(&mut index.has_new_layers),
            )
        };
        let synced = if has_new_layers {
            self.runtime.images().sync_layers().map_err(BuildError::new)
        } else {
            Ok(())
        };
        synced.and_then(|()| database::write(&self.dir, &rows)).inspect_err(|_| {
            let mut index = self.index.lock();
            index.unsaved.extend(rows.into_iter().map(|(_, key)| key));
            index.has_new_layers = true;
        })
    }
}

impl CacheIndex {
    fn row(&self, key: &str) -> Option<Row> {
        if let Some(CacheRecord { stack, usage }) = self.records.get(key) {
            let layers = stack.snapshot.layers().to_vec();
            let stamps = stack.stamps.clone();
            return Some(Row::Step { layers, stamps, usage: usage.clone() });
        }
        let mount =
            self.dirs.get(key).map(|dir| &dir.label).filter(|label| label.mount_id.is_some());
        mount
            .cloned()
            .map(Row::Mount)
            .or((key == PRUNED_KEY).then_some(Row::Pruned { at_ns: self.pruned_ns }))
    }
}

const PRUNED_KEY: &str = "pruned";
const DESCRIPTION_CHARS_MAX: usize = 500;
/// Lets a build export, and the next one begin, before the disk is synced.
const MAINTENANCE_DELAY: Duration = Duration::from_secs(2);
/// A build's result holds its layers for a while after the maintenance that follows the build.
const MAINTENANCE_PERIOD: Duration = Duration::from_secs(300);
