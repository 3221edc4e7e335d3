//! Backups of directories in restic's repository format, version 2, in a directory or an S3 bucket.
//!
//! The crate knows nothing of containers, schedules or where passwords are kept. Every call blocks.
//!
//! Packs are written before their index, and the index before the snapshot. They are removed in the
//! opposite order, so a repository is valid wherever the work is interrupted.

mod blobs;
mod check;
mod choose;
mod crypto;
mod deadline;
mod fetch;
mod index;
mod lineage;
mod lock;
mod owner;
mod parallel;
mod prune;
mod repository;
mod restore;
mod retention;
mod s3;
mod s3_listing;
mod save;
mod snapshot;
mod spool;
mod target;
mod tree_node;

use std::io;

pub use crate::choose::{RestoreChoice, choose_snapshot};
pub use crate::lineage::Lineage;
pub use crate::owner::BackupOwner;
pub use crate::repository::Repository;
pub use crate::retention::select_retained;
pub use crate::s3::{S3Bucket, S3Credentials};
pub use crate::s3_listing::ListingPage;
pub use crate::save::{BackupSource, SavedBackup, save};
pub use crate::snapshot::{BackupList, BackupSnapshot};
pub use crate::target::{BackupTarget, ListedFile};
pub use crate::tree_node::validate_directory;

/// Called between the steps of long work, also from other threads. An error cancels the work.
pub type CancelCheck<'a> = &'a (dyn Fn() -> io::Result<()> + Sync);

/// A time that is further ahead than this comes from a clock that was wrong.
pub const CLOCK_MARGIN_MS: u64 = 5 * 60 * 1_000;

fn invalid_data(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

/// Joins the first few names, for a message.
#[must_use]
pub fn summarize_names(names: &[String]) -> String {
    const SHOWN: usize = 3;
    let shown = names[..names.len().min(SHOWN)].join(", ");
    match names.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
