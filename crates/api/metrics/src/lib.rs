//! The Prometheus endpoint: renders a node's metrics as text, and serves them over plain HTTP.
//!
//! Each scrape reflects only the current state, so a peer that is gone has no series.

mod server;
mod snapshot;
mod text;
mod totals;

pub use server::{MetricsServer, Unavailable};
pub use snapshot::{
    BuildMetrics, EncryptionMetrics, Latency, ManagerMetrics, MemberMetrics, MetricsSnapshot,
    NameMetrics, PeerMetrics, ServiceUsage, TunnelMetrics, VolumeMetrics,
};
pub use text::{MetricsFormat, render};
pub use totals::RunningTotals;
