//! Tracks the CPU, memory, connections and traffic of services over time.
//!
//! Each node turns container counters into rates and keeps a history, and the leader adds up the
//! nodes. A period without measurements is a gap, never a zero.

mod history;
mod meter;
mod report;

pub use history::{POINTS, Span, UsageHistory};
pub use meter::{ContainerCounters, UsageMeter, UsageSample};
pub use report::{ClusterReport, HostLoad, Load, NodeReport, UsageReport};
