//! The Prometheus endpoint: renders a node's metrics as text, and serves them over plain HTTP.
//!
//! Each scrape reflects only the current state, so a peer that is gone has no series.

mod facts;
mod server;
mod text;

pub use facts::{
    BuildFacts, EncryptionFacts, Facts, Latency, ManagerFacts, MemberFacts, PeerFacts, TunnelFacts,
    VolumeFacts,
};
pub use server::{Server, Unavailable};
pub use text::{Format, text};
