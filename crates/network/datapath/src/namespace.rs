//! Network namespaces: those of networks, of the mesh and of containers, with their links.
//!
//! Owns: making them, keeping them without a process, and connecting containers.
//! Does not know: which containers there should be.
//! Invariant: a namespace carries the instance id, and is taken away by its own daemon only.

pub(crate) mod attach;
pub(crate) mod container;
pub(crate) mod pair;
pub(crate) mod persistent;
pub(crate) mod record;
pub(crate) mod resolver;
pub(crate) mod sandbox;
pub(crate) mod settle;
pub(crate) mod space;
pub(crate) mod spare;
