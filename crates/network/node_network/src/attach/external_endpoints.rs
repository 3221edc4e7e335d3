//! Requests and releases the addresses of standalone containers on cluster networks.
//!
//! The managers record such a container as an external endpoint. An address is in their store
//! before the container uses it, and is removed only after the container has released it or its
//! node has left. A background task repairs the differences that a crash can leave.

use std::time::Duration;

use datapath::{AttachedBy, LocalContainer};
use futures::StreamExt as _;
use interfaces::membership::not_a_member;
use tokio::time::timeout;
use types::{Attachment, ErrorCode, ExternalEndpoint, Fault, NetworkConnection};

use super::NetworkAttacher;
use super::tasks::{CONNECT_TIMEOUT, attach_failed, is_final, task_of};

/// How long a stopping container, or a leaving node, waits for the managers.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How soon a difference from the managers' record is noticed.
const POLL_PERIOD: Duration = Duration::from_secs(2);
/// Each report needs a connection to the leader.
const CONCURRENT_REPORTS: usize = 16;

impl NetworkAttacher {
    /// Fills in the plan's addresses on cluster networks. It calls the managers unless the
    /// container already has all that it needs.
    pub(super) async fn allocate_addresses(
        &self,
        id: &str,
        known: &LocalContainer,
        plan: &mut LocalContainer,
    ) -> Result<(), Fault> {
        let mut held = connections(known);
        let mut wanted = connections(plan);
        let is_held = |item: &NetworkConnection| {
            known.names == plan.names
                && held.iter().any(|own| {
                    own.attachment.satisfies(&item.attachment) && own.aliases == item.aliases
                })
        };
        if !wanted.iter().all(is_held) {
            // Release its networks only after it has left them.
            held.retain(|item| plan.link(Some(item.attachment.network)).is_none());
            wanted.append(&mut held);
            let admitted = timeout(CONNECT_TIMEOUT, async {
                let admitting = self.allocation_lock.lock().await;
                let endpoint = self.set_endpoint(id, plan.names.clone(), wanted).await?;
                drop(admitting);
                self.network.wait_for_endpoint(&endpoint).await;
                Ok(endpoint.connections)
            });
            held = admitted
                .await
                .unwrap_or_else(|_| Err(deadline_exceeded()))
                .map_err(attach_error)?;
        }
        for NetworkConnection { attachment, .. } in held {
            for end in plan.links.iter_mut().filter(|end| end.network == Some(attachment.network)) {
                end.v4 = attachment.v4.or(end.v4);
                end.v6 = attachment.v6.or(end.v6);
            }
        }
        Ok(())
    }

    /// Reports a container's current networks to the managers. After a failure, the background task
    /// retries.
    pub(super) async fn report_endpoint(&self, id: &str) {
        if self.managers.info_now().is_some_and(|facts| facts.connected)
            && let Err(fault) = self.try_report(id).await
        {
            tracing::debug!(
                container.id = id,
                %fault,
                "cannot report an external endpoint to the managers; retrying later"
            );
        }
    }

    async fn try_report(&self, id: &str) -> Result<ExternalEndpoint, Fault> {
        let container = self.network.standalone(id).unwrap_or_default();
        let report = self.set_endpoint(id, container.names.clone(), connections(&container));
        timeout(REPORT_TIMEOUT, report).await.unwrap_or_else(|_| Err(deadline_exceeded()))
    }

    /// Keeps the managers' records equal to what is attached here, until the future is dropped.
    pub async fn reconcile_external_endpoints(&self) {
        let repair = self.network.path.repairs().add("report a container's addresses");
        loop {
            clock::next_tick(POLL_PERIOD).await;
            let mut results = Vec::new();
            if self.managers.info_now().is_some_and(|facts| facts.connected) {
                let mut stale = self.network.stale_external_endpoints();
                stale.extend(self.restarted.lock().iter());
                let repairs = futures::stream::iter(stale).map(|id| self.repair_endpoint(id));
                results = repairs.buffer_unordered(CONCURRENT_REPORTS).collect().await;
            }
            repair.record(results.into_iter().collect::<Result<(), Fault>>());
        }
    }

    async fn repair_endpoint(&self, endpoint: types::TaskId) -> Result<(), Fault> {
        let id = endpoint.to_string();
        let Some(_guard) = self.locks.try_lock(&id) else { return Ok(()) };
        let Err(fault) = self.try_report(&id).await else { return Ok(()) };
        // With these codes, the network was removed or the address reassigned while this node was
        // unreachable.
        if !matches!(fault.code, ErrorCode::NotFound | ErrorCode::Conflict) {
            return Err(fault);
        }

        tracing::warn!(
            container.id = id,
            %fault,
            "disconnecting a container from a cluster network that was removed or reassigned its \
             address"
        );
        let kept = self.network.recorded_networks(endpoint);
        self.network.disconnect_from_cluster(&id, kept).await
    }

    /// Releases all addresses before this node leaves. If the managers do not respond, they stay
    /// allocated until the node or the network is removed.
    pub async fn release_external_endpoints(&self) {
        let mut ids = self.standalone_attachments();
        ids.retain(|id| {
            self.network.standalone(id).is_some_and(|item| !connections(&item).is_empty())
        });
        ids.extend(self.network.stale_external_endpoints().iter().map(ToString::to_string));
        let release = |id: String| async move {
            if let Err(fault) = self.set_endpoint(&id, Vec::new(), Vec::new()).await {
                tracing::warn!(container.id = id, %fault, "cannot release a container's addresses");
            }
        };
        let all = futures::stream::iter(ids).for_each_concurrent(CONCURRENT_REPORTS, release);
        if timeout(REPORT_TIMEOUT, all).await.is_err() {
            tracing::warn!(
                "cannot release the containers' addresses; they stay allocated until this node is \
                 removed"
            );
        }
    }

    async fn set_endpoint(
        &self,
        id: &str,
        names: Vec<String>,
        connections: Vec<NetworkConnection>,
    ) -> Result<ExternalEndpoint, Fault> {
        let node = self.managers.info().await.node.ok_or_else(not_a_member)?;
        let id = task_of(id)?;
        // A restart changes nothing in the record, so the node asks for a new version.
        let has_restarted = self.restarted.lock().contains(&id);
        let version = if has_restarted { u64::MAX } else { 0 };

        let endpoint = ExternalEndpoint { id, node, version, names, connections };
        let recorded = self.managers.set_external_endpoint(endpoint).await?;
        self.restarted.lock().remove(&id);
        Ok(recorded)
    }
}

/// Returns the container's links to cluster networks.
pub(super) fn connections(container: &LocalContainer) -> Vec<NetworkConnection> {
    let ends = container.links.iter().filter(|end| end.asked_by == AttachedBy::Managers);
    ends.filter_map(|end| {
        let attachment = Attachment { network: end.network?, v4: end.v4, v6: end.v6 };
        Some(NetworkConnection { attachment, aliases: end.aliases.clone() })
    })
    .collect()
}

pub(super) fn deadline_exceeded() -> Fault {
    Fault::new(ErrorCode::TimedOut, "context deadline exceeded")
}

fn attach_error(fault: Fault) -> Fault {
    match fault.code {
        ErrorCode::Unimplemented => attach_failed("the managers must be upgraded first"),
        code if is_final(code) => fault,
        _ => attach_failed(&fault.message),
    }
}
