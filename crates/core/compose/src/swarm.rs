//! The rules by which `docker stack deploy` 29 reads a file, where they differ from Compose's.
//!
//! Anything that Docker would reject is recorded and keeps its meaning from Compose, so that the
//! rest of such a file can still be compared.

mod differences;
pub(crate) mod fields;
pub(crate) mod merge;
pub(crate) mod syntax;

pub use differences::{differences, is_docker_path, migration_notes};
