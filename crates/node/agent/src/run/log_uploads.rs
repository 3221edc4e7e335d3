//! Starts and limits log uploads. An upload ends with its session, or when it is cancelled.

use std::sync::Arc;

use base::Id;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, Connection};
use crate::logs::{self, LogUplink};

/// Each upload has a connection, of which a manager accepts 256 from a node. Followers have their
/// own budget, so that they can't starve the requests that end.
const FOLLOWERS_MAX: usize = 160;
const REQUESTS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UploadKind {
    Follower,
    Request,
    Refusal,
}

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
        let (kind, limit, what) = match subscription.follow || subscription.for_follower {
            true => (UploadKind::Follower, FOLLOWERS_MAX, "log followers"),
            false => (UploadKind::Request, REQUESTS_MAX, "concurrent log requests"),
        };
        let active =
            self.uploads.values().filter(|(it, upload)| *it == kind && !upload.is_finished());
        let kind = if active.count() < limit { kind } else { UploadKind::Refusal };

        let hostname = self.hostname.clone();
        let node = Arc::clone(&self.node);
        let dialer = Arc::clone(&self.dialer);
        let address = session.address.clone();
        let upload = self.upload_tasks.spawn(async move {
            if kind == UploadKind::Refusal {
                let reason = format!("node {hostname} has reached its limit of {limit} {what}");
                logs::refuse(&*dialer, &address, &subscription, reason).await;
            } else {
                logs::upload(&node.runtime, &*dialer, &address, subscription).await;
            }
            id
        });
        self.uploads.insert(id, (kind, upload));
    }
}
