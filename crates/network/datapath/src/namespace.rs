//! Creates the network namespaces of overlay networks, the mesh and containers, and the links
//! between them.
//!
//! Every namespace carries the instance ID, and only its own daemon removes it.

pub(crate) mod activate;
pub(crate) mod attach;
pub(crate) mod container;
pub(crate) mod dns_redirect;
mod failures;
pub(crate) mod handle;
pub(crate) mod inside;
pub(crate) mod pool;
pub(crate) mod record;
pub(crate) mod sandbox;
pub(crate) mod veth;
