//! Differences between a container's own layer and those below it.
//!
//! Owns: reading the marks of overlayfs as docker's kinds of change.
//! Does not know: how the layer is reached.
//! Invariant: no link is followed, whatever the container does meanwhile.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use shim::rootfs::Root;

use super::files::{OPAQUE, attribute, fd_path, find_at, is_dir, is_whiteout};
use super::init::Lower;

const CHANGED: u8 = 0;
const ADDED: u8 = 1;
const DELETED: u8 = 2;

/// Paths with docker's number for their kind of change, sorted.
pub(crate) fn changes(layer: &Root, Lower(below): &Lower) -> io::Result<Vec<(String, u8)>> {
    let (mut found, mut waiting) = (Vec::new(), vec![(PathBuf::new(), false)]);
    while let Some((path, is_hiding)) = waiting.pop() {
        let dir = match layer.open_plain(&path, OFlag::O_PATH | OFlag::O_DIRECTORY) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        // A directory that was removed and made anew has no mark for each name that it had.
        let is_hiding = is_hiding || attribute(&dir, OPAQUE)?.as_deref() == Some(b"y");
        let entries = std::fs::read_dir(fd_path(&dir))?;
        let mut names: BTreeSet<OsString> = entries.flatten().map(|one| one.file_name()).collect();
        if is_hiding {
            names.extend(below.names(&path)?);
        }
        for name in names {
            let path = path.join(&name);
            let own = find_at(&dir, &name)?.map(|(_, stat)| stat).filter(|own| !is_whiteout(own));
            let kind = match (own, below.find(&path)?) {
                (Some(_), Some(_)) => CHANGED,
                (Some(_), None) => ADDED,
                (None, Some(_)) => DELETED,
                (None, None) => continue,
            };
            found.push((Path::new("/").join(&path).display().to_string(), kind));
            if own.is_some_and(|own| is_dir(&own)) {
                waiting.push((path, is_hiding));
            }
        }
    }
    found.sort();
    Ok(found)
}
