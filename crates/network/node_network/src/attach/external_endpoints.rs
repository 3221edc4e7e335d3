//! Requests and releases the addresses of standalone containers on cluster networks.
//!
//! The managers record such a container as an external endpoint. An address is in their store
//! before the container uses it, and is removed only after the container has released it or its
//! node has left. A background task repairs the differences that a crash can leave.

use std::time::Duration;

use datapath::{AskedBy, LocalContainer};
use futures::StreamExt as _;
use interfaces::membership::not_a_member;
use tokio::time::timeout;
use types::{Attachment, Connection, ErrorCode, Fault, Guest};

use super::NetworkAttacher;
use super::tasks::{CONNECT_MAX, failed, is_final, task_of};

/// How long a stopping container, or a leaving node, waits for the managers.
const REPORT_MAX: Duration = Duration::from_secs(2);
/// How soon a difference from the managers' record is noticed.
const LOOK_PERIOD: Duration = Duration::from_secs(1);
/// Each report needs a connection to the leader.
const REPORTS_AT_A_TIME: usize = 16;

impl NetworkAttacher {
    /// Fills in the plan's addresses on cluster networks. It calls the managers unless the
    /// container already has all that it needs.
    pub(super) async fn admit(
        &self,
        id: &str,
        known: &LocalContainer,
        outline: &mut LocalContainer,
    ) -> Result<(), Fault> {
        let (mut held, mut wanted) = (connections(known), connections(outline));
        let is_held = |one: &Connection| {
            known.names == outline.names
                && held
                    .iter()
                    .any(|own| own.attachment.grants(&one.attachment) && own.aliases == one.aliases)
        };
        if !wanted.iter().all(is_held) {
            // The networks that it leaves are given back when it has left them.
            held.retain(|one| outline.link(Some(one.attachment.network)).is_none());
            wanted.append(&mut held);
            let admitted = timeout(CONNECT_MAX, async {
                let admitting = self.admitting.lock().await;
                let guest = self.set_guest(id, outline.names.clone(), wanted).await?;
                drop(admitting);
                self.network.until_told(&guest).await;
                Ok(guest.connections)
            });
            held = admitted.await.unwrap_or_else(|_| Err(late())).map_err(refusal)?;
        }
        for Connection { attachment, .. } in held {
            for end in
                outline.links.iter_mut().filter(|end| end.network == Some(attachment.network))
            {
                (end.v4, end.v6) = (attachment.v4.or(end.v4), attachment.v6.or(end.v6));
            }
        }
        Ok(())
    }

    /// Reports a container's current networks to the managers. After a failure, the background task
    /// retries.
    pub(super) async fn report_guest(&self, id: &str) {
        if self.managers.info_now().is_some_and(|facts| facts.connected)
            && let Err(fault) = self.try_report(id).await
        {
            tracing::debug!(container.id = id, %fault, "the managers are told of a guest later");
        }
    }

    async fn try_report(&self, id: &str) -> Result<Guest, Fault> {
        let container = self.network.standalone(id).unwrap_or_default();
        let report = self.set_guest(id, container.names.clone(), connections(&container));
        timeout(REPORT_MAX, report).await.unwrap_or_else(|_| Err(late()))
    }

    /// Keeps the managers' records equal to what is attached here, until the future is dropped.
    pub async fn keep_guests(&self) {
        loop {
            tokio::time::sleep(LOOK_PERIOD).await;
            if self.managers.info_now().is_some_and(|facts| facts.connected) {
                let stale = futures::stream::iter(self.network.stale_guests());
                stale.for_each_concurrent(REPORTS_AT_A_TIME, |id| self.mend_guest(id)).await;
            }
        }
    }

    async fn mend_guest(&self, guest: types::TaskId) {
        let id = guest.to_string();
        let Ok(_turn) = self.turns.of(&id).try_lock_owned() else { return };
        let Err(fault) = self.try_report(&id).await else { return };
        // The network was removed, or the address given away, while this node was out of reach.
        if matches!(fault.code, ErrorCode::NotFound | ErrorCode::Conflict) {
            tracing::warn!(container.id = id, %fault, "a container loses a network of the cluster");
            let kept = self.network.told_networks(guest);
            if let Err(fault) = self.network.part_from_cluster(&id, kept).await {
                tracing::warn!(container.id = id, %fault, "a container is not disconnected yet");
            }
        }
    }

    /// Releases all addresses before this node leaves. If the managers do not respond, they stay
    /// allocated until the node or the network is removed.
    pub async fn release_guests(&self) {
        let mut ids = self.standalone_attachments();
        ids.retain(|id| {
            self.network.standalone(id).is_some_and(|one| !connections(&one).is_empty())
        });
        ids.extend(self.network.stale_guests().iter().map(ToString::to_string));
        let release = |id: String| async move {
            if let Err(fault) = self.set_guest(&id, Vec::new(), Vec::new()).await {
                tracing::warn!(container.id = id, %fault, "addresses are not given back");
            }
        };
        let all = futures::stream::iter(ids).for_each_concurrent(REPORTS_AT_A_TIME, release);
        if timeout(REPORT_MAX, all).await.is_err() {
            tracing::warn!("containers' addresses stay in the cluster until this node is removed");
        }
    }

    async fn set_guest(
        &self,
        id: &str,
        names: Vec<String>,
        connections: Vec<Connection>,
    ) -> Result<Guest, Fault> {
        let node = self.managers.info().await.node.ok_or_else(not_a_member)?;
        let guest = Guest { id: task_of(id)?, node, version: 0, names, connections };
        self.managers.set_guest(guest).await
    }
}

/// Returns the container's links to cluster networks.
pub(super) fn connections(container: &LocalContainer) -> Vec<Connection> {
    let ends = container.links.iter().filter(|end| end.asked_by == AskedBy::Managers);
    ends.filter_map(|end| {
        let attachment = Attachment { network: end.network?, v4: end.v4, v6: end.v6 };
        Some(Connection { attachment, aliases: end.aliases.clone() })
    })
    .collect()
}

pub(super) fn late() -> Fault {
    Fault::new(ErrorCode::TimedOut, "context deadline exceeded")
}

fn refusal(fault: Fault) -> Fault {
    match fault.code {
        ErrorCode::Unimplemented => failed("the managers must be upgraded first"),
        code if is_final(code) => fault,
        _ => failed(&fault.message),
    }
}
