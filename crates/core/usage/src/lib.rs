//! Usage of services over time: processor, memory, new connections and traffic.
//!
//! Owns: rates from the counters of containers, a node's history of them, and the sum of nodes.
//! Does not know: where counters are read, or how nodes are asked.
//! Invariant: a time in which nothing was measured is a gap, never a zero.

mod history;
mod meter;
mod report;

pub use history::{History, POINTS, Span};
pub use meter::{Counters, Meter, Sample};
pub use report::{ClusterReport, HostLoad, Load, NodeReport, Report};
