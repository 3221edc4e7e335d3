//! The published status of this node's membership.
//!
//! Readers never wait for the lock that a membership change holds, because leaving a cluster takes
//! as long as the slowest container needs to stop. They read the last published status instead, and
//! wait for a limited time only while a membership is starting.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use agent::NodeDirectives;
use futures::future::BoxFuture;
use interfaces::Clock as _;
use interfaces::membership::{MembershipInfo, MembershipView};
use manager::ClusterApi;
use pki::NodeTls;
use tokio::sync::{MutexGuard, watch};
use types::csi::CsiOrders;
use types::{ClusterId, ClusterPlugin, ErrorCode, Fault, NodeId};

use super::{Active, Member, Membership, copies, unlock};
use crate::swarm_dir::MemberSettings;

/// How long a reader waits for a membership that is starting. A manager's store took 7 s to open on
/// a busy disk.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// The same message as Swarm's.
const CERTIFICATE_EXPIRED: &str = "Swarm certificates have expired. To replace them, leave the \
                                   swarm and join again.";

const WORKER: &str = "This node is not a swarm manager. Worker nodes can't be used to view or \
                      modify cluster state. Please run this command on a manager node or promote \
                      the current node to a manager.";
const NONE: &str = "This node is not a swarm manager. Use \"shoal swarm init\" or \"shoal swarm \
                    join\" to connect this node to swarm and try again.";
const STARTING: &str = "This node is not a swarm manager. Manager is being prepared or has trouble \
                        connecting to the cluster.";

/// The state of this node's membership, which decides which requests it can serve.
pub enum MembershipStatus {
    None,
    Worker,
    Starting,
    /// A member that cannot start, with the reason.
    Failed(String),
    /// A manager that waits for the cluster's unlock key.
    Locked,
    Manager(Box<ClusterApi>),
}

impl MembershipStatus {
    /// Returns Docker's error for a node that is not a manager.
    pub fn not_a_manager(&self) -> Fault {
        let message = match self {
            Self::Locked => return unlock::fault(),
            Self::Failed(reason) => {
                return Fault::new(ErrorCode::NotAManager, STARTING).hint(reason);
            }
            Self::Worker => WORKER,
            Self::None => NONE,
            Self::Starting | Self::Manager(_) => STARTING,
        };
        Fault::new(ErrorCode::NotAManager, message)
    }
}

/// The status that readers see.
#[derive(Clone)]
pub(super) struct PublishedStatus {
    is_starting: bool,
    member: Option<PublishedMember>,
    error: Option<String>,
    locked: bool,
}

#[derive(Clone)]
pub(super) struct PublishedMember {
    pub settings: MemberSettings,
    pub tls: Arc<NodeTls>,
    pub manager: Option<ClusterApi>,
    pub binding: crate::readdress::ManagerBinding,
    pub halt: watch::Sender<bool>,
    pub orders: watch::Receiver<NodeDirectives>,
}

impl PublishedStatus {
    /// The status of a daemon that hasn't loaded its membership yet.
    pub(super) const STARTING: Self =
        Self { is_starting: true, member: None, error: None, locked: false };

    fn of(active: &Active) -> Self {
        let member = |member: &Member| PublishedMember {
            settings: member.settings.clone(),
            tls: Arc::clone(&member.tls),
            manager: member.manager.as_ref().map(|manager| manager.cluster.clone()),
            orders: member.agent.directives.clone(),
            binding: member.binding,
            halt: member.agent.halt.clone(),
        };
        let member = active.member.as_ref().map(member);
        let error = active.error.clone().or_else(|| active.member.as_ref()?.store_error());
        Self { is_starting: false, member, error, locked: active.locked }
    }

    fn status(self) -> MembershipStatus {
        match self.member {
            None if self.locked => MembershipStatus::Locked,
            None if self.is_starting => MembershipStatus::Starting,
            None => self.error.map_or(MembershipStatus::None, MembershipStatus::Failed),
            Some(PublishedMember { manager: Some(cluster), .. }) => {
                MembershipStatus::Manager(Box::new(cluster))
            }
            Some(_) => self.error.map_or(MembershipStatus::Worker, MembershipStatus::Failed),
        }
    }
}

/// Holds the lock for one change, and publishes the resulting status when it is dropped.
pub(super) struct MembershipChange<'a> {
    active: MutexGuard<'a, Active>,
    published: &'a watch::Sender<PublishedStatus>,
}

impl MembershipChange<'_> {
    /// Makes readers wait for the membership that is starting.
    pub(super) fn mark_starting(&self) {
        self.published.send_replace(PublishedStatus::STARTING);
    }

    /// Publishes the current status before the change is over.
    pub(super) fn publish(&self) {
        self.published.send_replace(PublishedStatus::of(&self.active));
    }
}

impl Deref for MembershipChange<'_> {
    type Target = Active;

    fn deref(&self) -> &Active {
        &self.active
    }
}

impl DerefMut for MembershipChange<'_> {
    fn deref_mut(&mut self) -> &mut Active {
        &mut self.active
    }
}

impl Drop for MembershipChange<'_> {
    fn drop(&mut self) {
        self.publish();
    }
}

impl Membership {
    /// Waits for the previous change to finish, and starts a new one.
    pub(super) async fn change(&self) -> MembershipChange<'_> {
        MembershipChange { active: self.active.lock().await, published: &self.status.published }
    }
}

/// Gives the rest of the node read access to the membership, and a way to call the leader.
pub struct StatusWatch {
    published: watch::Sender<PublishedStatus>,
}

impl Default for StatusWatch {
    fn default() -> Self {
        Self { published: watch::Sender::new(PublishedStatus::STARTING) }
    }
}

impl MembershipView for StatusWatch {
    fn info(&self) -> BoxFuture<'_, MembershipInfo> {
        Box::pin(async { self.info_of(settled(&self.published).await) })
    }

    fn info_now(&self) -> Option<MembershipInfo> {
        let shown = self.published.borrow().clone();
        (!shown.is_starting).then(|| self.info_of(shown))
    }

    fn cluster_state(&self) -> Option<state::Snapshot> {
        let cluster = self.published.borrow().member.as_ref()?.manager.clone()?;
        Some(cluster.snapshot())
    }
}

impl StatusWatch {
    /// Waits until the cluster plugins that this node should have differ from `known`, and returns
    /// them. They are `None` outside a cluster, and until a manager has sent them.
    pub async fn plugins_changed(
        &self,
        known: Option<&[ClusterPlugin]>,
    ) -> Option<Vec<ClusterPlugin>> {
        let mut published = self.published.subscribe();
        loop {
            let mut orders =
                published.borrow_and_update().member.as_ref().map(|it| it.orders.clone());
            let plugins = orders.as_mut().and_then(|it| it.borrow_and_update().plugins.clone());
            if plugins.as_deref() != known {
                return plugins;
            }
            tokio::select! {
                biased;
                _ = published.changed() => {}
                Some(()) = async { orders.as_mut()?.changed().await.ok() } => {}
            }
        }
    }

    /// Waits until the orders for cluster volumes differ from `known`. They are `None` until a
    /// manager has sent them, and empty outside a cluster.
    pub async fn csi_orders_changed(&self, known: Option<&CsiOrders>) -> Option<CsiOrders> {
        let mut published = self.published.subscribe();
        loop {
            let status = published.borrow_and_update().clone();
            let is_outside = matches!(status.clone().status(), MembershipStatus::None);
            let mut directives = status.member.map(|member| member.orders);
            let orders = match &mut directives {
                Some(directives) => directives.borrow_and_update().csi.clone(),
                None => is_outside.then(CsiOrders::default),
            };
            if orders.as_ref() != known {
                return orders;
            }

            tokio::select! {
                biased;
                _ = published.changed() => {}
                Some(()) = async { directives.as_mut()?.changed().await.ok() } => {}
            }
        }
    }

    /// Waits until this node is a manager.
    pub async fn next_manager(&self) -> ClusterApi {
        let mut published = self.published.subscribe();
        loop {
            let manager =
                published.borrow_and_update().member.as_ref().and_then(|it| it.manager.clone());
            if let Some(cluster) = manager {
                return cluster;
            }
            let _ = published.changed().await;
        }
    }

    /// Waits until the membership has failed to start.
    pub(super) async fn wait_for_failed_start(&self) {
        let mut published = self.published.subscribe();
        drop(published.wait_for(|now| now.member.is_none() && now.error.is_some()).await);
    }

    /// Waits until this node no longer runs the given manager.
    pub async fn manager_stopped(&self, cluster: &ClusterApi) {
        let mut published = self.published.subscribe();
        loop {
            let manager =
                published.borrow_and_update().member.as_ref().and_then(|it| it.manager.clone());
            if manager.is_none_or(|current| !current.is_same(cluster)) {
                return;
            }
            let _ = published.changed().await;
        }
    }

    /// Returns the status, waiting for a limited time if the membership is starting.
    pub async fn get(&self) -> MembershipStatus {
        settled(&self.published).await.status()
    }

    /// `None` outside a cluster.
    pub(super) async fn member(&self) -> Option<PublishedMember> {
        settled(&self.published).await.member
    }

    /// Like [`Self::member`], without waiting.
    pub(super) fn member_now(&self) -> Option<PublishedMember> {
        self.published.borrow().member.clone()
    }

    /// This node's certificate and the managers' addresses; `None` outside a cluster.
    pub(super) async fn contact(&self) -> Option<(Arc<NodeTls>, Vec<String>)> {
        let shown = settled(&self.published).await;
        let tls = Arc::clone(&shown.member.as_ref()?.tls);
        Some((tls, self.info_of(shown).managers))
    }

    /// Returns the status without waiting.
    pub fn get_now(&self) -> MembershipStatus {
        self.published.borrow().clone().status()
    }

    fn info_of(&self, shown: PublishedStatus) -> MembershipInfo {
        let is_starting = shown.is_starting;
        let error = shown.error.unwrap_or_default();
        let Some(member) = shown.member else {
            let error = if shown.locked { unlock::fault().message } else { error };
            return MembershipInfo {
                is_starting,
                error,
                locked: shown.locked,
                ..MembershipInfo::default()
            };
        };
        let identity = member.tls.identity();
        let expired = identity.is_expired(clock::SystemClock.now());
        let error = if expired { CERTIFICATE_EXPIRED.to_owned() } else { error };
        let orders = member.orders.borrow().clone();
        let managers = match orders.managers.is_empty() {
            true => member.settings.remotes.clone(),
            false => orders.managers.clone(),
        };
        MembershipInfo {
            member: true,
            node: Some(NodeId(identity.node)),
            cluster: Some(ClusterId(identity.cluster)),
            manager: member.manager.is_some(),
            connected: orders.connected,
            removed: orders.removed,
            is_starting,
            locked: false,
            address: member.settings.advertise.ip().to_string(),
            managers,
            error,
            outage: orders.outage.as_ref().filter(|_| !orders.removed).map(|outage| {
                format!(
                    "it has tried {}, and the last error was: {}. If the managers are up at \
                     another address, run `shoal swarm rejoin ADDRESS`",
                    outage.tried.join(", "),
                    outage.last_error
                )
            }),
            copy: copies::running_copy(&orders).map(str::to_owned),
        }
    }
}

/// Returns the published status. If a membership is starting, waits for it for a limited time.
async fn settled(shown: &watch::Sender<PublishedStatus>) -> PublishedStatus {
    let mut looks = shown.subscribe();
    let settled = looks.wait_for(|now| !now.is_starting);
    let settled = tokio::time::timeout(START_TIMEOUT, settled).await;
    let settled = settled.ok().and_then(Result::ok).map(|now| now.clone());
    settled.unwrap_or_else(|| shown.borrow().clone())
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_reader_waits_for_a_starting_membership() {
        let shown = watch::Sender::new(PublishedStatus::STARTING);
        let requested = Instant::now();
        let opens = async {
            sleep(Duration::from_secs(10)).await;
            shown.send_replace(PublishedStatus { is_starting: false, ..PublishedStatus::STARTING });
        };
        let (response, ()) = tokio::join!(settled(&shown), opens);
        assert!(matches!(response.status(), MembershipStatus::None));
        assert_eq!(requested.elapsed(), Duration::from_secs(10));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_does_not_wait_for_ever() {
        let shown = watch::Sender::new(PublishedStatus::STARTING);
        let requested = Instant::now();
        let response = settled(&shown).await.status();
        assert_eq!(requested.elapsed(), START_TIMEOUT);
        assert_eq!(response.not_a_manager().message, STARTING);
    }
}
