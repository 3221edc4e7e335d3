//! Sends the cluster's alerts and heartbeats to webhooks.
//!
//! The leader stores a message in Raft before it sends it, and removes it once the webhook has
//! accepted it. A message is therefore never lost, and is only sent twice if the leader fails
//! between those two steps.

mod format;
mod notifier;
mod webhook;

pub use format::ClusterIdentity;
pub use notifier::{AlertCluster, DeliveryLog, DeliveryStatus, Notifier};
pub use webhook::{DeliveryError, check_url, send_test, url_origin};
