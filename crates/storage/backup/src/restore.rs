//! Makes a directory from a snapshot.
//!
//! A restore holds a shared lock if it can get one. It also works without, for example with
//! read-only credentials: if a prune moves blobs meanwhile, the index is read again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use replication::{Entry, Tree};

use crate::crypto::Id;
use crate::fetch::{Unread, fetch, fetch_directories, require_all};
use crate::index::{BlobKey, Index, Kind};
use crate::lock::Lock;
use crate::node::Node;
use crate::{Proceed, Repository, Snapshot, bad};

struct Restorer<'a> {
    repository: &'a Repository,
    index: Index,
    proceed: Proceed<'a>,
}

/// The blobs of each regular file, by object.
type Contents = BTreeMap<u64, Vec<Id>>;

impl Repository {
    /// Makes the new directory `dest`, and syncs it. Every byte is checked against its hash.
    pub fn restore(
        &self,
        snapshot: &Snapshot,
        dest: &Path,
        proceed: Proceed<'_>,
    ) -> io::Result<()> {
        let objects = tempfile::tempdir_in(dest.parent().unwrap_or(dest))?;
        let _lock = Lock::shared(self).ok();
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
        mut attempt: impl FnMut(&Index, &[BlobKey]) -> io::Result<Unread>,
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

    fn read_directories(&mut self, trees: BTreeSet<Id>) -> io::Result<BTreeMap<Id, Vec<Node>>> {
        let repository = self.repository;
        let mut all = BTreeMap::new();
        self.with_reloads(
            trees.into_iter().map(|id| (Kind::Tree, id)).collect(),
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
    fn read_tree(&mut self, snapshot: &Snapshot) -> io::Result<(Tree, Contents)> {
        let mut tree = Tree::default();
        let mut contents = Contents::new();
        let mut level = vec![(0, snapshot.tree)];
        while !level.is_empty() {
            let directories = self.read_directories(level.iter().map(|(_, id)| *id).collect())?;
            for (parent, id) in std::mem::take(&mut level) {
                let nodes = &directories[&id];
                if tree.entries.is_empty() && nodes.len() != 1 || tree.entries.len() > ENTRIES_MAX {
                    return Err(bad(format!("snapshot {snapshot} is not of one volume")));
                }
                for node in nodes {
                    let entry = Entry { parent, ..node.entry()? };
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
    fn read_lengths(&mut self, contents: &Contents) -> io::Result<BTreeMap<Id, u64>> {
        let blobs: BTreeSet<BlobKey> =
            contents.values().flatten().map(|id| (Kind::Data, *id)).collect();
        let mut lengths = BTreeMap::new();
        self.with_reloads(blobs.into_iter().collect(), |index, keys| {
            let mut unread = Unread::new();
            for key in keys {
                if let Some((_, blob)) = index.places(*key).next() {
                    lengths.insert(key.1, blob.plain_length());
                } else {
                    unread.insert(*key, format!("the repository lacks blob {}", key.1));
                }
            }
            Ok(unread)
        })?;
        Ok(lengths)
    }

    fn write_files(&mut self, contents: &Contents, objects: &Path) -> io::Result<()> {
        let lengths = self.read_lengths(contents)?;
        let mut places = BTreeMap::<Id, Vec<(u64, u64)>>::new();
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
                    return Err(io::Error::other("the node has no room for the restored data"));
                }
                let file = File::options().write(true).open(objects.join(object.to_string()))?;
                file.write_all_at(&bytes, *offset)
            })
        };
        self.with_reloads(places.keys().map(|id| (Kind::Data, *id)).collect(), |index, keys| {
            fetch(repository, index, keys.iter().copied(), &write)
        })
    }
}

/// More than any directory that can be saved.
const ENTRIES_MAX: usize = 4_000_000;
