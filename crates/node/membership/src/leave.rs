//! `swarm leave`, and the cleanup when the daemon exits.
//!
//! While a container exists, nothing that it or the next daemon needs is removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent::TaskDb;
use base::Millis;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use interfaces::network::NodeNetworking as _;
use interfaces::runtime::ContainerBackend as _;
use pki::NodeTls;
use recovery::Advice;
use types::{ErrorCode, Fault, NetworkMapUpdate};

use crate::checks::{self, check_leave};
use crate::{Member, Membership, internal, leader_calls, stop_member, unlock};

/// The number of containers that are stopped concurrently. Most nodes have fewer.
const CONCURRENT_STOPS_MAX: usize = 1_000;
/// Long enough for a leader to hand over, and for its successor to change the Raft members.
pub(super) const DEMOTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Without the report, the leader only takes longer to notice that this node is gone.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The way to the leader, which outlives the membership.
struct LeaderContact {
    tls: Arc<NodeTls>,
    managers: Vec<String>,
}

impl LeaderContact {
    /// Returns `None` without a session, because this host could then be a copy of a running node.
    fn of(member: &Member) -> Option<Self> {
        let orders = member.agent.directives.borrow().clone();
        let mut managers = recovery::leader_first(&orders.leader, &orders.managers);
        managers.retain(|address| *address != member.settings.advertise.to_string());
        orders.connected.then(|| Self { tls: Arc::clone(&member.tls), managers })
    }
}

impl Membership {
    /// Leaves the cluster, which stops the tasks and deletes the cluster's state. Returns the
    /// directory of a manager's snapshots, which may be the last copy of that.
    pub fn leave(
        self: &Arc<Self>,
        force: bool,
    ) -> BoxFuture<'_, Result<Option<std::path::PathBuf>, Fault>> {
        Box::pin(async move {
            if !force {
                self.wait_until_retired().await;
            }
            let mut active = self.change().await;
            if active.member.is_none() && active.error.is_none() && !active.locked {
                return Err(interfaces::membership::not_a_member());
            }
            if active.locked && !force {
                return Err(Fault::new(ErrorCode::FailedPrecondition, unlock::LEAVES_LOCKED));
            }
            if let Some(member) = &mut active.member {
                // A removed manager is part of no quorum, so it needs no --force.
                if !force && member.advice == Some(Advice::Leave) {
                    let managers = member.other_managers();
                    self.retire_manager(member, &managers).await.map_err(|it| internal(&it))?;
                }
                check_leave(member, force).await?;
            }
            let permit = checks::check_log(&self.dir, force)?;

            let cluster = self.dir.tls().ok().map(|tls| types::ClusterId(tls.identity().cluster));
            let contact = active.member.as_ref().and_then(LeaderContact::of);
            if let Some(member) = &mut active.member {
                self.parts.volumes.sync_volumes_before_stop().await;
                member.background.abort();
                self.parts.networks.release_external_endpoints().await;
                if member.manager.is_some() {
                    // This manager knows who leads, while any other may be down.
                    let own = member.settings.advertise.to_string();
                    let managers = [vec![own], member.other_managers()].concat();
                    leader_calls::leave(&member.tls, &managers, DEMOTION_TIMEOUT).await;
                }
            }
            if let Some(member) = active.member.take() {
                active.publish();
                stop_member(member).await;
            }
            active.error = None;
            active.clear_lock().await;
            self.set_condition(types::ConditionCode::ShuttingDown, None);
            self.set_condition(types::ConditionCode::StoreDamaged, None);
            self.set_condition(types::ConditionCode::StoreStopped, None);
            self.set_condition(types::ConditionCode::OtherMachine, None);
            self.parts.image_sharing.forget_cluster();
            let graces = self.stop_graces();
            // Remove the membership file first.
            self.dir.clear(permit).map_err(|error| internal(&error))?;
            active.publish();
            self.remove_tasks(&graces).await;

            // This comes last, because the leader then replaces the tasks at once.
            if let Some(LeaderContact { tls, managers }) = contact {
                leader_calls::leave(&tls, &managers, REPORT_TIMEOUT).await;
            }
            Ok(cluster.and_then(|cluster| self.snapshots_of(cluster)))
        })
    }

    /// Returns each task's stop grace period by container. Call it before the membership's files
    /// are deleted.
    pub(super) fn stop_graces(&self) -> BTreeMap<String, Millis> {
        let graces = TaskDb::open(&self.dir.tasks()).and_then(|db| db.stop_graces());
        graces.unwrap_or_else(|error| {
            tracing::warn!(
                error = %base::chain(&error),
                "cannot read the tasks' stop grace periods; using the default"
            );
            BTreeMap::new()
        })
    }

    /// Removes the containers and networks of the cluster's tasks concurrently, so that it takes
    /// only as long as the slowest.
    pub(super) async fn remove_tasks(&self, graces: &BTreeMap<String, Millis>) {
        let containers = self.parts.runtime.observe().await.unwrap_or_default();
        let remove = |id: String| async move {
            let recorded = || self.parts.runtime.describe_task(&id)?.stop_grace;
            let grace = graces
                .get(&id)
                .copied()
                .or_else(recorded)
                .unwrap_or(types::limits::STOP_GRACE_DEFAULT);
            let _ = self.parts.runtime.stop(&id, grace).await;
            if let Err(error) = self.parts.runtime.remove(&id).await {
                tracing::warn!(container.id = id, %error, "cannot remove a container");
            }
            if let Err(error) = self.network().detach(&id).await {
                tracing::warn!(task.id = id, %error, "network could not be removed");
            }
        };
        futures::stream::iter(containers.into_iter().map(|item| item.id))
            .for_each_concurrent(CONCURRENT_STOPS_MAX, remove)
            .await;
        let runtime = self.parts.runtime.clone();
        let deleted = tokio::task::spawn_blocking(move || runtime.delete_former_logs()).await;
        if let Ok(Err(error)) = deleted {
            tracing::warn!(%error, "cannot delete the logs of former tasks");
        }
        for id in self.network().list_attached().await.unwrap_or_default() {
            if let Err(error) = self.network().detach(&id).await {
                tracing::warn!(task.id = id, %error, "network could not be removed");
            }
        }
        self.forget_networks().await;
        // A container that is being attached has requested the bridge, but isn't on it yet.
        if self.parts.networks.is_idle() {
            self.network().release_bridge().await;
        }
        self.release().await;
    }

    /// Removes the cluster's networks. Local networks are kept.
    pub(super) async fn forget_networks(&self) {
        self.map_file().discard();
        self.network().release_floating_ips().await;

        let nothing = NetworkMapUpdate { full: true, ..NetworkMapUpdate::default() };
        if let Err(error) = self.network().update(nothing).await {
            tracing::warn!(%error, "networks could not be removed");
        }
        for id in self.parts.networks.standalone_attachments() {
            if let Err(fault) = self.network().disconnect_from_cluster(&id, Vec::new()).await {
                tracing::warn!(
                    container.id = id,
                    %fault,
                    "cannot remove the interfaces of cluster networks"
                );
            }
        }
    }

    /// Removes Shoal's cgroups and firewall rules if the node has no containers. No container may
    /// be started concurrently.
    async fn release(&self) {
        if let Err(error) = self.parts.runtime.release_cgroups().await {
            tracing::warn!(%error, "cannot remove unused cgroups");
        }
    }

    /// At shutdown, releases the resources that only containers need, if there are no containers.
    /// The owner of a floating IP keeps forwarding to the other nodes' tasks.
    pub async fn release_all(&self) {
        self.release().await;
        let idle = self.parts.runtime.observe().await.is_ok_and(|all| all.is_empty())
            && self.parts.networks.standalone_attachments().is_empty()
            && !self.network().holds_floating_ip()
            && self.network().list_attached().await.is_ok_and(|all| all.is_empty());
        if idle && let Err(error) = self.network().remove_all().await {
            tracing::warn!(%error, "cannot remove the firewall rules");
        }
    }
}
