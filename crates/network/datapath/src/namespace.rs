//! Creates the network namespaces of overlay networks, the mesh and containers, and the links
//! between them.
//!
//! Every namespace carries the instance ID, and only its own daemon removes it.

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
