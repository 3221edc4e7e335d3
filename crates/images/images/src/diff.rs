//! Lists what a container has changed, for `docker diff`.
//!
//! It compares the writable layer with the layers below it, and reads overlayfs whiteouts as
//! deletions. Symlinks are never followed, even if the container changes its files meanwhile.

use std::io;
use std::path::Path;

use safefs::{Mounts, Root, Walk};

use crate::init_layer::LowerLayers;
use crate::metadata::{find_at, is_dir};
use crate::unpack::{PATHS_BYTES_MAX, invalid_data};
use crate::whiteout::{is_opaque, is_whiteout};

const CHANGED: u8 = 0;
const ADDED: u8 = 1;
const DELETED: u8 = 2;

/// Returns the changed paths in sorted order, each with Docker's number for the kind of change.
pub fn changes(layer: &Root, LowerLayers(below): &LowerLayers) -> io::Result<Vec<(String, u8)>> {
    let mut walk = Walk::new(layer, Mounts::Enter)?;
    let mut found = Vec::new();
    let mut path_bytes = 0;
    // For each level: whether the directory was removed and created again. Such a directory has no
    // whiteouts for the names that it used to have.
    let mut hiding = Vec::new();
    let mut is_new_level = true;
    loop {
        if is_new_level {
            hiding.truncate(walk.depth());
            let is_hiding = hiding.last() == Some(&true) || is_opaque(walk.dir())?;
            hiding.push(is_hiding);
            if is_hiding {
                walk.also_visit(below.names(walk.path())?);
            }
        }
        is_new_level = false;
        let Some(name) = walk.next_name()? else { break };
        let path = walk.path().join(&name);
        safefs::check_path(&path)?;
        let own = find_at(walk.dir(), &name)?.map(|(_, stat)| stat).filter(|own| !is_whiteout(own));
        let kind = match (own, below.find(&path)?) {
            (Some(_), Some(_)) => CHANGED,
            (Some(_), None) => ADDED,
            (None, Some(_)) => DELETED,
            (None, None) => continue,
        };
        path_bytes += path.as_os_str().len();
        if path_bytes > PATHS_BYTES_MAX {
            let limit = PATHS_BYTES_MAX >> 20;
            return Err(invalid_data(format!(
                "the list of changes exceeds the limit of {limit} MiB"
            )));
        }
        found.push((Path::new("/").join(&path).display().to_string(), kind));
        is_new_level = own.is_some_and(|own| is_dir(&own)) && walk.enter(&name)?;
    }
    found.sort();
    Ok(found)
}
