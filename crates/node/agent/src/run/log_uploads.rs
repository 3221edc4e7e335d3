//! Starts and limits log uploads. An upload ends with its session, or when it is cancelled.

use std::sync::Arc;

use base::Id;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, Connection};
use crate::logs::{self, LogUplink};

/// Maximum number of concurrent log uploads.
const UPLOADS_MAX: usize = 64;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    pub(super) fn upload(&mut self, subscription: v1::LogSubscription) {
        let Connection::Up(session) = &self.connection else { return };
        let Some(id) = Id::from_bytes(&subscription.id) else { return };
        if self.uploads.len() >= UPLOADS_MAX {
            tracing::warn!("rejected a log upload: too many concurrent uploads");
            return;
        }
        let node = Arc::clone(&self.node);
        let dialer = Arc::clone(&self.dialer);
        let address = session.address.clone();
        let upload = self.upload_tasks.spawn(async move {
            logs::upload(&node.runtime, &*dialer, &address, subscription).await;
            id
        });
        self.uploads.insert(id, upload);
    }
}
