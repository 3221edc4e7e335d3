//! Backups of folders in restic's repository format, version 2.
//!
//! Owns: writing, listing, restoring and pruning, in a folder or a bucket of S3.
//! Does not know: containers, schedules, where passwords are kept. Everything blocks.
//! Invariant: packs are written before their index, and that before the snapshot; they are removed
//! in the opposite order. So a repository is valid wherever the work breaks off.

mod blobs;
mod crypto;
mod keep;
mod lock;
mod node;
mod prune;
mod repository;
mod restore;
mod s3;
mod save;
mod target;

use std::io;

pub use crate::node::check_directory;
pub use crate::repository::{Repository, Snapshot};
pub use crate::s3::{Bucket, BucketAccess};
pub use crate::target::Target;

fn bad(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}
