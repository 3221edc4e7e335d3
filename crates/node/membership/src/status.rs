//! The published status of this node's membership.
//!
//! Readers never wait for the lock that a membership change holds, because leaving a cluster takes as
//! long as the slowest container needs to stop. They read the last published status instead, and wait
//! for a limited time only while a membership is starting.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use agent::NodeOrders;
use futures::future::BoxFuture;
use interfaces::Clock as _;
use interfaces::membership::{MembershipInfo, MembershipView};
use manager::ClusterApi;
use pki::NodeTls;
use tokio::sync::{MutexGuard, watch};
use types::{ClusterId, ErrorCode, Fault, NodeId};

use super::{Active, Member, Membership, lock};
use crate::settings::Settings;

/// How long a reader waits for a membership that is starting. A manager's store took 7 s to open on
/// a busy disk.
const BEGINNING_MAX: Duration = Duration::from_secs(15);
/// Swarm's words.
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
pub enum Standing {
    None,
    Worker,
    Starting,
    /// A member that cannot start, with the reason.
    Failed(String),
    /// A manager that waits for the cluster's unlock key.
    Locked,
    Manager(Box<ClusterApi>),
}

impl Standing {
    /// Returns Docker's error for a node that is not a manager.
    pub fn fault(&self) -> Fault {
        let message = match self {
            Self::Locked => return lock::fault(),
            Self::Failed(why) => return Fault::new(ErrorCode::NotAManager, STARTING).hint(why),
            Self::Worker => WORKER,
            Self::None => NONE,
            Self::Starting | Self::Manager(_) => STARTING,
        };
        Fault::new(ErrorCode::NotAManager, message)
    }
}

/// The status that readers see.
#[derive(Clone)]
pub(super) struct PublishedStanding {
    begins: bool,
    member: Option<PublishedMember>,
    error: Option<String>,
    locked: bool,
}

#[derive(Clone)]
pub(super) struct PublishedMember {
    pub settings: Settings,
    pub tls: Arc<NodeTls>,
    manager: Option<ClusterApi>,
    pub orders: watch::Receiver<NodeOrders>,
}

impl PublishedStanding {
    /// A daemon that has not read yet what its node is.
    pub(super) const BEGINS: Self = Self { begins: true, member: None, error: None, locked: false };

    fn of(active: &Active) -> Self {
        let member = |member: &Member| PublishedMember {
            settings: member.settings.clone(),
            tls: Arc::clone(&member.tls),
            manager: member.manager.as_ref().map(|manager| manager.cluster.clone()),
            orders: member.agent.orders.clone(),
        };
        let (member, error) = (active.member.as_ref().map(member), active.error.clone());
        Self { begins: false, member, error, locked: active.locked }
    }

    fn standing(self) -> Standing {
        match self.member {
            None if self.locked => Standing::Locked,
            None if self.begins => Standing::Starting,
            None => self.error.map_or(Standing::None, Standing::Failed),
            Some(PublishedMember { manager: Some(cluster), .. }) => {
                Standing::Manager(Box::new(cluster))
            }
            Some(_) => Standing::Worker,
        }
    }
}

/// Holds the lock for one change, and publishes the resulting status when it is dropped.
pub(super) struct Change<'a> {
    active: MutexGuard<'a, Active>,
    shown: &'a watch::Sender<PublishedStanding>,
}

impl Change<'_> {
    /// Makes readers wait for the membership that is starting.
    pub(super) fn begins(&self) {
        self.shown.send_replace(PublishedStanding::BEGINS);
    }

    /// Publishes the current status before the change is over.
    pub(super) fn show(&self) {
        self.shown.send_replace(PublishedStanding::of(&self.active));
    }
}

impl Deref for Change<'_> {
    type Target = Active;

    fn deref(&self) -> &Active {
        &self.active
    }
}

impl DerefMut for Change<'_> {
    fn deref_mut(&mut self) -> &mut Active {
        &mut self.active
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        self.show();
    }
}

impl Membership {
    /// Waits for the previous change to finish, and starts a new one.
    pub(super) async fn change(&self) -> Change<'_> {
        Change { active: self.active.lock().await, shown: &self.status.shown }
    }
}

/// Gives the rest of the node read access to the membership, and a way to call the leader.
pub struct StatusWatch {
    shown: watch::Sender<PublishedStanding>,
}

impl Default for StatusWatch {
    fn default() -> Self {
        Self { shown: watch::Sender::new(PublishedStanding::BEGINS) }
    }
}

impl MembershipView for StatusWatch {
    fn info(&self) -> BoxFuture<'_, MembershipInfo> {
        Box::pin(async { self.facts_of(settled(&self.shown).await) })
    }

    fn info_now(&self) -> Option<MembershipInfo> {
        let shown = self.shown.borrow().clone();
        (!shown.begins).then(|| self.facts_of(shown))
    }

    fn cluster_state(&self) -> Option<state::Snapshot> {
        let cluster = self.shown.borrow().member.as_ref()?.manager.clone()?;
        Some(cluster.snapshot())
    }
}

impl StatusWatch {
    /// Returns the status, waiting for a limited time if the membership is starting.
    pub async fn standing(&self) -> Standing {
        settled(&self.shown).await.standing()
    }

    /// `None` outside a cluster.
    pub(super) async fn member(&self) -> Option<PublishedMember> {
        settled(&self.shown).await.member
    }

    /// This node's certificate and the managers' addresses; `None` outside a cluster.
    pub(super) async fn contact(&self) -> Option<(Arc<NodeTls>, Vec<String>)> {
        let shown = settled(&self.shown).await;
        let tls = Arc::clone(&shown.member.as_ref()?.tls);
        Some((tls, self.facts_of(shown).managers))
    }

    /// Returns the status without waiting.
    pub fn standing_now(&self) -> Standing {
        self.shown.borrow().clone().standing()
    }

    fn facts_of(&self, shown: PublishedStanding) -> MembershipInfo {
        let (begins, error) = (shown.begins, shown.error.unwrap_or_default());
        let Some(member) = shown.member else {
            let error = if shown.locked { lock::fault().message } else { error };
            return MembershipInfo {
                begins,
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
            begins,
            locked: false,
            address: member.settings.advertise.ip().to_string(),
            managers,
            error,
        }
    }
}

/// Returns the published standing once no membership begins, or after a limit while one does.
async fn settled(shown: &watch::Sender<PublishedStanding>) -> PublishedStanding {
    let mut looks = shown.subscribe();
    let settled = looks.wait_for(|now| !now.begins);
    let settled = tokio::time::timeout(BEGINNING_MAX, settled).await;
    let settled = settled.ok().and_then(Result::ok).map(|now| now.clone());
    settled.unwrap_or_else(|| shown.borrow().clone())
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_question_waits_for_a_membership_that_begins() {
        let shown = watch::Sender::new(PublishedStanding::BEGINS);
        let asked = Instant::now();
        let opens = async {
            sleep(Duration::from_secs(10)).await;
            shown.send_replace(PublishedStanding { begins: false, ..PublishedStanding::BEGINS });
        };
        let (answer, ()) = tokio::join!(settled(&shown), opens);
        assert!(matches!(answer.standing(), Standing::None));
        assert_eq!(asked.elapsed(), Duration::from_secs(10));
    }

    #[tokio::test(start_paused = true)]
    async fn a_question_is_answered_though_a_membership_never_begins() {
        let shown = watch::Sender::new(PublishedStanding::BEGINS);
        let asked = Instant::now();
        let answer = settled(&shown).await.standing();
        assert_eq!(asked.elapsed(), BEGINNING_MAX);
        assert_eq!(answer.fault().message, STARTING);
    }
}
