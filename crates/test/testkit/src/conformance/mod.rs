//! Conformance suites, which panic if an implementation of an interface breaks its contract.
//!
//! Each suite runs against both the fake and the real implementation, so that results obtained with
//! the fake also hold for the real one. A suite leaves nothing behind.

pub mod clock;
pub mod network;
pub mod runtime;
