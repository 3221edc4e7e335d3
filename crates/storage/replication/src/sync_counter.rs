//! Counts a directory's syncs on the directory itself, so that a rollback can be detected.
//!
//! A snapshot of the primary's disk has the same inodes as the original, but an older count. The
//! count is on disk before the standby commits it, so a crash never makes it look older.
//! The [`Lineage`] next to it also reveals a rollback after the standby or the primary has changed.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::Path;

use types::lineage::Lineage;
use xattr::FileExt;

/// Containers cannot see this namespace, and listings leave the attribute out.
pub(crate) const ATTRIBUTE: &str = "trusted.shoal.syncs";
const LINEAGE_ATTRIBUTE: &str = "trusted.shoal.lineage";

/// A user namespace can't use `trusted.` attributes.
const USER_ATTRIBUTES: [&str; 2] = ["user.shoal.syncs", "user.shoal.lineage"];

/// Returns this node's attributes for the count and for the lineage.
fn attributes() -> [&'static str; 2] {
    if safefs::is_in_user_namespace() { USER_ATTRIBUTES } else { [ATTRIBUTE, LINEAGE_ATTRIBUTE] }
}

pub(crate) fn is_attribute(name: &OsStr) -> bool {
    name == ATTRIBUTE || name == LINEAGE_ATTRIBUTE || USER_ATTRIBUTES.iter().any(|own| name == *own)
}

/// Zero if nothing has been counted, or the file system has no extended attributes.
pub(crate) fn read(directory: &Path) -> u64 {
    let [attribute, _] = attributes();
    let value = xattr::get_deref(directory, attribute).ok().flatten();
    value.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// Returns the new count. A disk that is full or has no extended attributes keeps the old count,
/// because that must not stop replication.
pub(crate) fn advance(directory: &Path, count: u64) -> u64 {
    let next = count.saturating_add(1);
    let [attribute, _] = attributes();
    write(directory, attribute, &next.to_le_bytes()).map_or(count, |()| next)
}

/// Empty if the directory has none, or cannot be read.
#[must_use]
pub fn read_lineage(directory: &Path) -> Lineage {
    let [_, attribute] = attributes();
    let value = xattr::get_deref(directory, attribute).ok().flatten();
    Lineage::from_bytes(&value.unwrap_or_default())
}

pub fn write_lineage(directory: &Path, lineage: &Lineage) -> io::Result<()> {
    let [_, attribute] = attributes();
    write(directory, attribute, &lineage.to_bytes())
}

fn write(directory: &Path, attribute: &str, value: &[u8]) -> io::Result<()> {
    let directory = File::open(directory)?;
    directory.set_xattr(attribute, value)?;
    directory.sync_all()
}
