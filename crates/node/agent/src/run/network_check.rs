//! Runs the network checks that a manager requests.
//!
//! Every request gets a response as long as its session lasts.

use std::sync::Arc;

use base::chain;
use bytes::Bytes;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError};
use interfaces::{Clock, SessionDialer};
use tokio::task::JoinSet;
use types::{NetworkCheck, NetworkId};
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::Agent;
use crate::logs::LogUplink;

/// Concurrent checks. Each sends a few thousand packets per second for a few seconds.
const CHECKS_MAX: usize = 4;

/// Request ID and findings of a check.
pub(super) type CheckResult = (Bytes, Result<NetworkCheck, RuntimeError>);

/// Checks in progress.
pub(super) type Checks = JoinSet<CheckResult>;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    pub(super) fn check(&mut self, question: v1::CheckNetwork) {
        let v1::CheckNetwork { id, network } = question;
        let problem = match wire::id::<NetworkId>(&network, "network") {
            Ok(network) if self.checks.len() < CHECKS_MAX => {
                let node = Arc::clone(&self.node);
                self.checks.spawn(async move { (id, node.network.diagnose(network).await) });
                return;
            }
            Ok(_) => "too many concurrent checks on this node".to_owned(),
            Err(fault) => fault.to_string(),
        };
        self.send(Out::Checked(v1::NetworkChecked { id, check: None, problem }));
    }

    pub(super) fn checked(&mut self, (id, found): CheckResult) {
        let (check, problem) = match found {
            Ok(check) => (Some((&check).into()), String::new()),
            Err(error) => (None, chain(&error).to_string()),
        };
        self.send(Out::Checked(v1::NetworkChecked { id, check, problem }));
    }
}
