//! Fakes for the interfaces: a virtual clock, and a host with containers and networks. Each passes
//! its interface's conformance suite.
//!
//! The models of the store and of the links between nodes are in the `sim` crate, because they need
//! the wire types and the daemon's loops.

mod clock;
mod host;

pub use clock::{SimClock, SuspendGate};
pub use host::FakeHost;
