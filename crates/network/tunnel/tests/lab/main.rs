//! Tests the tunnel's public API in network namespaces.
//!
//! Every namespace disappears with its last descriptor, so nothing is left on the host.

#![allow(clippy::unwrap_used)]

mod engine;
mod hostile;
mod interop;
mod kernel;
mod namespaces;
mod restart;
