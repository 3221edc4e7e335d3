//! Decides whether `COPY --link` can write its layer without looking at the image below it.
//!
//! Such a layer is reused when that image changes. But it has its own version of every directory
//! that leads to the files, which replaces the image's owner, mode or symlink. In that case Shoal
//! makes a plain copy instead, as Docker does with its `overlay2` store.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dockerfile::plan::Copy;

use crate::Result;
use crate::copy::{self, NEW_DIR_MODE};
use crate::selection::{Match, select};
use crate::tree::{Tree, attributes, is_missing};

/// Returns `true` if a linked layer gives the same files as a plain copy onto `base`. `trees` holds
/// the tree of each source. Blocks.
pub(crate) fn is_harmless(base: &Tree, copy: &Copy, trees: &[Tree]) -> Result<bool> {
    // A linked layer sees no users or groups.
    let owner = copy::resolve_owner(&copy.chown, "", "");
    if copy::owner(base, &copy.chown)?.is_some_and(|in_image| in_image != owner) {
        return Ok(false);
    }

    let destination = base::path::clean(&copy.destination);
    let mut names = destination.split('/').filter(|name| !name.is_empty()).peekable();
    let mut target = base.root.clone();
    let mut replaces_file = false;
    while let Some(name) = names.next() {
        target.push(name);
        let Some(found) = find(&target)? else { return Ok(true) };
        replaces_file =
            found.is_file() && names.peek().is_none() && !copy.destination.ends_with('/');
        let is_like_new = found.is_dir()
            && found.mode() & 0o7777 == NEW_DIR_MODE
            && (found.uid(), found.gid()) == owner
            && attributes(&target).is_empty();
        if !is_like_new && !replaces_file {
            return Ok(false);
        }
    }

    for (selection, tree) in copy.sources.iter().zip(trees) {
        for found in select(tree, selection)? {
            let fits = match found.meta.is_dir() {
                true => !replaces_file && merges_cleanly(&found, &target)?,
                // An archive's entries aren't known yet.
                false if selection.unpack && runtime::build::is_archive(&found.path) => false,
                false if replaces_file => true,
                // Without the slash, the linked file would take the directory's place.
                false => {
                    copy.destination.ends_with('/')
                        && find(&target.join(&found.name))?.is_none_or(|old| !old.is_dir())
                }
            };
            if !fits {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Parents come first, so this stops at a symlink before it would look below it.
fn merges_cleanly(source: &Match, target: &Path) -> Result<bool> {
    for entry in &source.entries {
        let Some(old) = find(&target.join(&entry.relative))? else { continue };
        if old.is_dir() != entry.meta.is_dir() || old.is_dir() && !entry.is_selected {
            return Ok(false);
        }
    }
    Ok(true)
}

fn find(path: &Path) -> Result<Option<Metadata>> {
    safefs::check_path(path)?;
    match path.symlink_metadata() {
        Err(error) if is_missing(&error) => Ok(None),
        found => Ok(Some(found?)),
    }
}
