//! Making a folder of a snapshot.
//!
//! Owns: the way from restic's trees to files. Does not know: what becomes of the folder.
//! Invariant: the repository is only read, so that one without the right to write will do.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use copy::{Entry, Tree};

use crate::blobs::{Blobs, Kind};
use crate::crypto::Id;
use crate::node::parse_directory;
use crate::{Repository, Snapshot, bad};

impl Repository {
    /// Makes the new folder `dest`, and syncs it. An error of `proceed` ends the work.
    pub fn restore(
        &self,
        snapshot: &Snapshot,
        dest: &Path,
        proceed: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let objects = tempfile::tempdir_in(dest.parent().unwrap_or(dest))?;
        let (blobs, _) = Blobs::load(self)?;
        let (mut tree, mut waiting) = (Tree::default(), vec![(0, snapshot.tree)]);
        while let Some((parent, id)) = waiting.pop() {
            let nodes = parse_directory(&blobs.get(Kind::Tree, id)?)?;
            if tree.entries.is_empty() && nodes.len() != 1 || tree.entries.len() > ENTRIES_MAX {
                return Err(bad(format!("snapshot {snapshot} is not of one volume")));
            }
            for node in nodes {
                proceed()?;
                let entry = Entry { parent, ..node.entry()? };
                let path = objects.path().join(entry.object.to_string());
                if entry.is_file() && !path.exists() {
                    write_file(&blobs, &node.content.unwrap_or_default(), &path, proceed)?;
                }
                waiting.extend(node.subtree.map(|id| (tree.entries.len() as u32, id)));
                tree.entries.push(entry);
            }
        }
        tree.build(objects.path(), dest)?;
        objects.close()?;
        Ok(nix::unistd::syncfs(File::open(dest)?)?)
    }
}

fn write_file(
    blobs: &Blobs<'_>,
    content: &[Id],
    path: &Path,
    proceed: &dyn Fn() -> io::Result<()>,
) -> io::Result<()> {
    let (file, mut size) = (File::create_new(path)?, 0);
    for same in content.chunk_by(Id::eq) {
        let bytes = blobs.get(Kind::Data, same[0])?;
        let is_hole = bytes.iter().all(|byte| *byte == 0);
        for _ in same {
            proceed()?;
            if copy::free_bytes(path)? < bytes.len() as u64 {
                return Err(io::Error::other("the node has no room for the restored data"));
            }
            if !is_hole {
                file.write_all_at(&bytes, size)?;
            }
            size += bytes.len() as u64;
        }
    }
    file.set_len(size)
}

/// More than any folder that can be saved.
const ENTRIES_MAX: usize = 4_000_000;
