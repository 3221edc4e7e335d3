//! Writable data, and the rules for who may write to it at the same time.
//!
//! Writable data is a named volume, share or host directory that is mounted writable. It has one
//! holder, unless the user has declared that it is shared. A service stores its declarations as
//! [`Sharing`], and each container on a node has a [`Claim`] that is made from them.

mod claim;
mod compose;
mod names;
mod sharing;
mod unknown;

pub use self::claim::{Claim, Conflict, OwnTasks, Writer, WriterGroup};
pub use self::names::{DOCKER_SOCKETS, DataName, WritableData};
pub use self::sharing::{Audience, DataSharing, Sharing, SharingOrigin};
pub use self::unknown::{StartingWriter, UnknownWriter};

#[cfg(test)]
mod tests;
