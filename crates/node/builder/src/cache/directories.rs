//! The cached directories that builds change in place: cache mounts, and copies of contexts.
//!
//! A directory that is not in the index is deleted. Contexts are not kept across restarts, because
//! a power cut could leave empty files that look up to date.

use std::path::PathBuf;
use std::sync::Arc;

use dockerfile::plan::CacheSharing;
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;

use super::{BuildCache, Usage};
use crate::Result;
use crate::tree::{Digests, Tree, set_mode};

pub(super) struct CacheDir {
    pub(super) label: Label,
    /// Each user and each waiter holds a clone.
    lock: Arc<RwLock<()>>,
    digests: Digests,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Label {
    /// Directories share a key if it was needed twice at once. Empty means it can't be reused.
    pub(super) key: String,
    /// `None` for a context.
    pub(super) mount_id: Option<String>,
    /// `None` if it has been used since it was measured.
    pub(super) bytes: Option<u64>,
    pub(super) usage: Usage,
}

impl CacheDir {
    pub(super) fn new(label: Label) -> Self {
        Self { label, lock: Arc::default(), digests: Digests::default() }
    }

    pub(super) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.lock) > 1
    }
}

impl BuildCache {
    /// Returns a copy of a client's directory, locked for one build.
    pub(crate) fn context(&self, key: &str, name: &str) -> Result<Tree> {
        let usage = Usage::new(&format!("local source for {name}"));
        let (path, lock, digests) = self.take(
            Label { key: key.into(), mount_id: None, bytes: None, usage },
            CacheSharing::Private,
        )?;
        let mut tree = Tree::new(path, lock);
        tree.digests = digests;
        Ok(tree)
    }

    pub(crate) async fn mount(&self, key: &str, id: &str, sharing: CacheSharing) -> Result<Tree> {
        let usage = Usage::new(&format!("cached mount {id}"));
        let (path, lock, _) = self.take(
            Label { key: key.into(), mount_id: Some(id.into()), bytes: None, usage },
            sharing,
        )?;
        Ok(match sharing {
            CacheSharing::Shared => Tree::new(path, lock.read_owned().await),
            CacheSharing::Locked | CacheSharing::Private => {
                Tree::new(path, lock.write_owned().await)
            }
        })
    }

    /// The next step that uses this cache mount starts with an empty directory.
    pub(crate) fn forget_mount(&self, id: &str) {
        let index = &mut *self.index.lock();
        for (name, dir) in
            index.dirs.iter_mut().filter(|(_, dir)| dir.label.mount_id.as_deref() == Some(id))
        {
            dir.label.key.clear();
            index.unsaved.insert(name.clone());
        }
    }

    fn take(
        &self,
        label: Label,
        sharing: CacheSharing,
    ) -> Result<(PathBuf, Arc<RwLock<()>>, Digests)> {
        let index = &mut *self.index.lock();
        let fits = |dir: &CacheDir| {
            dir.label.key == label.key && !(sharing == CacheSharing::Private && dir.is_in_use())
        };
        let known = index
            .dirs
            .iter()
            .filter(|(_, dir)| fits(dir))
            .min_by_key(|(_, dir)| dir.label.usage.stored_ns);
        let name = known.map_or_else(buildkit::random_id, |(name, _)| name.clone());
        let path = self.dir.join(DIR).join(&name);
        std::fs::create_dir_all(&path).and_then(|()| set_mode(&path, 0o755))?;
        index.unsaved.insert(name.clone());
        let dir = index
            .dirs
            .entry(name)
            .and_modify(|dir| dir.label.usage.touch())
            .or_insert(CacheDir::new(label));
        dir.label.bytes = None;
        Ok((path, Arc::clone(&dir.lock), Arc::clone(&dir.digests)))
    }

    /// Blocks.
    pub(super) fn measure_dirs(&self) {
        let changed = |(name, dir): (&String, &CacheDir)| {
            (dir.label.bytes.is_none() && !dir.is_in_use())
                .then(|| (name.clone(), dir.label.usage.uses))
        };
        let all = Vec::from_iter(self.index.lock().dirs.iter().filter_map(changed));
        for (name, uses) in all {
            let bytes = safefs::size(&self.dir.join(DIR).join(&name));
            if let Some(dir) =
                self.index.lock().dirs.get_mut(&name).filter(|dir| dir.label.usage.uses == uses)
            {
                dir.label.bytes = Some(bytes);
            }
        }
    }

    /// Blocks.
    pub(super) fn remove_unknown_dirs(&self) -> Result<()> {
        for entry in self.dir.join(DIR).read_dir()? {
            let entry = entry?;
            let is_known =
                self.index.lock().dirs.contains_key(&*entry.file_name().to_string_lossy());
            if !is_known {
                safefs::remove(&entry.path())?;
            }
        }
        Ok(())
    }
}

pub(super) const DIR: &str = "folders";
