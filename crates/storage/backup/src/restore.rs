//! Restores a directory from a snapshot.
//!
//! A restore holds a shared lock if it can get one. It also works without, for example with
//! read-only credentials: if a prune moves blobs meanwhile, the index is read again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use replication::{FileTree, TreeEntry};

use crate::crypto::ContentId;
use crate::fetch::{UnreadableBlobs, fetch, fetch_directories, require_all};
use crate::index::{BlobKey, BlobKind, Index};
use crate::lock::RepositoryLock;
use crate::tree_node::TreeNode;
use crate::{BackupSnapshot, CancelCheck, Repository, invalid_data};

struct Restorer<'a> {
    repository: &'a Repository,
    index: Index,
    proceed: CancelCheck<'a>,
}

/// The blobs of each regular file, by object.
type Contents = BTreeMap<u64, Vec<ContentId>>;

impl Repository {
    /// Creates the directory `dest` and flushes it to disk. Every byte is checked against its hash.
    pub fn restore(
        &self,
        snapshot: &BackupSnapshot,
        dest: &Path,
        proceed: CancelCheck<'_>,
    ) -> io::Result<()> {
        let objects = tempfile::tempdir_in(dest.parent().unwrap_or(dest))?;
        let _lock = RepositoryLock::shared(self).ok();
        let mut restorer = Restorer { repository: self, index: Index::load(self)?, proceed };
        let (tree, contents) = restorer.read_tree(snapshot)?;
        restorer.write_files(&contents, objects.path())?;
        tree.build(objects.path(), dest)?;
        objects.close()?;
        Ok(nix::unistd::syncfs(File::open(dest)?)?)
    }
}

impl Restorer<'_> {
    /// Calls `attempt` with the blobs that are still unread, each time with a fresh index, until it
    /// has read all of them or stops making progress.
    fn with_reloads(
        &mut self,
        mut wanted: Vec<BlobKey>,
        mut attempt: impl FnMut(&Index, &[BlobKey]) -> io::Result<UnreadableBlobs>,
    ) -> io::Result<()> {
        let mut is_reloaded = false;
        loop {
            (self.proceed)()?;
            let unread = attempt(&self.index, &wanted)?;
            if unread.is_empty() || is_reloaded && unread.len() == wanted.len() {
                return require_all(unread);
            }
            wanted = unread.into_keys().collect();
            self.index = Index::load(self.repository)?;
            self.index.recover(self.repository)?;
            is_reloaded = true;
        }
    }

    fn read_directories(
        &mut self,
        trees: BTreeSet<ContentId>,
    ) -> io::Result<BTreeMap<ContentId, Vec<TreeNode>>> {
        let repository = self.repository;
        let mut all = BTreeMap::new();
        self.with_reloads(
            trees.into_iter().map(|id| (BlobKind::Tree, id)).collect(),
            |index, keys| {
                let trees = keys.iter().map(|(_, id)| *id).collect();
                let (found, unread) = fetch_directories(repository, index, &trees)?;
                all.extend(found);
                Ok(unread)
            },
        )?;
        Ok(all)
    }

    /// Reads the directories level by level, so that each level takes one request per pack.
    fn read_tree(&mut self, snapshot: &BackupSnapshot) -> io::Result<(FileTree, Contents)> {
        let mut tree = FileTree::default();
        let mut contents = Contents::new();
        let mut level = vec![(0, snapshot.tree)];
        while !level.is_empty() {
            let directories = self.read_directories(level.iter().map(|(_, id)| *id).collect())?;
            for (parent, id) in std::mem::take(&mut level) {
                let nodes = &directories[&id];
                if tree.entries.is_empty() && nodes.len() != 1 || tree.entries.len() > ENTRIES_MAX {
                    return Err(invalid_data(format!(
                        "snapshot {snapshot} does not contain exactly one volume"
                    )));
                }
                for node in nodes {
                    let entry = TreeEntry { parent, ..node.to_entry()? };
                    if entry.is_file() {
                        let content = || node.content.clone().unwrap_or_default();
                        contents.entry(entry.object).or_insert_with(content);
                    }
                    level.extend(node.subtree.map(|id| (tree.entries.len() as u32, id)));
                    tree.entries.push(entry);
                }
            }
        }
        Ok((tree, contents))
    }

    /// The length of each blob that the files need.
    fn read_lengths(&mut self, contents: &Contents) -> io::Result<BTreeMap<ContentId, u64>> {
        let blobs: BTreeSet<BlobKey> =
            contents.values().flatten().map(|id| (BlobKind::Data, *id)).collect();
        let mut lengths = BTreeMap::new();
        self.with_reloads(blobs.into_iter().collect(), |index, keys| {
            let mut unread = UnreadableBlobs::new();
            for key in keys {
                if let Some((_, blob)) = index.places(*key).next() {
                    lengths.insert(key.1, blob.plain_length());
                } else {
                    unread.insert(*key, format!("blob {} is missing from the repository", key.1));
                }
            }
            Ok(unread)
        })?;
        Ok(lengths)
    }

    fn write_files(&mut self, contents: &Contents, objects: &Path) -> io::Result<()> {
        let lengths = self.read_lengths(contents)?;
        let mut places = BTreeMap::<ContentId, Vec<(u64, u64)>>::new();
        for (object, content) in contents {
            (self.proceed)()?;
            let mut size = 0;
            for id in content {
                places.entry(*id).or_default().push((*object, size));
                size += lengths[id];
            }
            File::create_new(objects.join(object.to_string()))?.set_len(size)?;
        }
        let Self { repository, proceed, .. } = *self;
        let write = |(_, id): BlobKey, bytes: Vec<u8>| {
            proceed()?;
            // The files have their full length already, so zeros stay holes.
            if bytes.iter().all(|byte| *byte == 0) {
                return Ok(());
            }
            places[&id].iter().try_for_each(|(object, offset)| {
                if replication::free_bytes(objects)? < bytes.len() as u64 {
                    return Err(io::Error::other(
                        "the node does not have enough disk space for the restored data",
                    ));
                }
                let file = File::options().write(true).open(objects.join(object.to_string()))?;
                file.write_all_at(&bytes, *offset)
            })
        };
        self.with_reloads(places.keys().map(|id| (BlobKind::Data, *id)).collect(), |index, keys| {
            fetch(repository, index, keys.iter().copied(), &write)
        })
    }
}

/// More than any directory that can be saved.
const ENTRIES_MAX: usize = 4_000_000;
