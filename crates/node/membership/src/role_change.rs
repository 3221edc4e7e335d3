//! Starts and stops the manager when this node is promoted or demoted.
//!
//! A Raft log is only deleted once the leader has confirmed that it has the log's entries. An order
//! to become a worker doesn't show that, because it may come from a forced, restored or reverted
//! manager. Without the confirmation, the log is set aside.

use std::sync::Arc;
use std::time::Duration;

use agent::NodeDirectives;
use anyhow::Result;
use base::Millis;
use interfaces::Clock as _;
use pki::{CertificateRole, NodeTls};
use recovery::{ExclusionTimer, KeptReason, ManagerState, RoleStep};
use tokio::sync::watch;
use types::last_copy::{self, Deletion};
use types::{ErrorCode, Fault, Node, NodeRole};

use crate::{JOIN_TIMEOUT, Member, Membership, leader_calls};

/// How often the role is checked while the managers' directives stay the same.
const CHECK_PERIOD: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const VOTE_POLL_PERIOD: Duration = Duration::from_millis(50);

/// Keeps the manager in line with the certificate, and in the Raft group. This is separate from the
/// renewal, which can fail for days while the certificate is still valid.
pub(super) async fn run(node: Arc<Membership>, mut orders: watch::Receiver<NodeDirectives>) {
    let mut exclusion = ExclusionTimer::default();
    loop {
        let wanted = orders.borrow_and_update().clone();
        let Some(identity) = node.certificate().await else { return };

        if wanted.connected {
            node.withdraw_force_advice().await;
        }

        // A promotion or demotion has to wait for the new certificate.
        let has_role = !needs_other_role(&wanted, identity.role);
        let is_excluded = has_role && node.is_excluded(&wanted).await;
        let left = exclusion.left(is_excluded, node.clock.monotonic());
        let must_rejoin = left == Some(Millis::ZERO);
        let managers = recovery::leader_first(&wanted.leader, &wanted.managers);
        if has_role && let Err(error) = node.follow_role(&managers, must_rejoin).await {
            tracing::warn!(error = format!("{error:#}"), "cannot change role; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }
        if must_rejoin {
            exclusion = ExclusionTimer::default();
        }

        tokio::select! {
            biased;
            changed = orders.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(left.map_or(CHECK_PERIOD, Millis::as_duration)) => {}
        }
    }
}

/// Returns `true` if the managers want this node to have another role than its certificate has.
pub(super) fn needs_other_role(wanted: &NodeDirectives, certified: CertificateRole) -> bool {
    wanted.role.is_some_and(|wanted| wanted != node_role(certified))
}

fn node_role(certified: CertificateRole) -> NodeRole {
    match certified {
        CertificateRole::Manager => NodeRole::Manager,
        CertificateRole::Worker => NodeRole::Worker,
    }
}

impl Membership {
    /// Waits on a manager until a node that was just demoted no longer counts toward the quorum.
    pub async fn wait_until_demoted(
        &self,
        cluster: &manager::ClusterApi,
        node: &Node,
    ) -> Result<(), Fault> {
        let is_pending = || {
            let view = cluster.snapshot();
            let now = view.node(node.id);
            now.is_some_and(|it| it.manager.is_some() && it.spec.role == NodeRole::Worker)
        };
        // A manager that demotes itself gets no more entries, so it only sees itself stop.
        let is_manager = || self.status.member_now().is_some_and(|it| it.manager.is_some());
        let is_own = self.status.member_now().is_some_and(|it| it.tls.identity().node == node.id.0);
        let demoted = async {
            while is_pending() && (!is_own || is_manager()) {
                tokio::time::sleep(VOTE_POLL_PERIOD).await;
            }
        };

        tokio::time::timeout(JOIN_TIMEOUT, demoted).await.map_err(|_| {
            let message =
                format!("node {} is being demoted, but is still a manager", node.hostname());
            Fault::new(ErrorCode::TimedOut, message).hint("keep it running, and see `shoal status`")
        })
    }

    /// Lets a demotion that is under way stop this node's manager, before the node leaves.
    pub(super) async fn wait_until_retired(&self) {
        let is_retiring = || {
            let member = self.status.member_now()?;
            let id = types::NodeId(member.tls.identity().node);
            let wanted = member.manager?.snapshot().node(id)?.spec.role;
            let ordered = member.orders.borrow().role;
            [Some(wanted), ordered].contains(&Some(NodeRole::Worker)).then_some(())
        };
        let retired = async {
            while is_retiring().is_some() {
                tokio::time::sleep(VOTE_POLL_PERIOD).await;
            }
        };
        let _ = tokio::time::timeout(JOIN_TIMEOUT, retired).await;
    }

    /// Waits on a manager until a node that was just promoted can vote.
    pub async fn wait_until_promoted(&self, node: &Node) -> Result<(), Fault> {
        let promoted = async {
            while !self.has_vote(node).await {
                tokio::time::sleep(VOTE_POLL_PERIOD).await;
            }
        };

        let store = {
            let active = self.active.lock().await;
            let manager = active.member.as_ref().and_then(|member| member.manager.as_ref());
            manager.map(|manager| manager.store().raft().clone())
        };
        let has_vote = match store {
            Some(store) => store.wait_while_catching_up(JOIN_TIMEOUT, promoted).await.ok(),
            None => None,
        };

        has_vote.ok_or_else(|| {
            let message =
                format!("node {} is being promoted, but cannot vote yet", node.hostname());
            Fault::new(ErrorCode::TimedOut, message)
                .hint("it can once `shoal node ls` shows it as Reachable; check its daemon's log")
        })
    }

    async fn has_vote(&self, node: &Node) -> bool {
        let active = self.active.lock().await;
        let Some(Member { manager: Some(manager), .. }) = &active.member else { return false };
        let raft = manager.store().raft();

        // The list includes a change that is still in progress, which `is_voter` rules out.
        raft.members().iter().any(|it| it.node == Some(node.id.0) && it.voter) && raft.is_voter()
    }

    /// Starts or stops the manager to match the certificate's role. A manager that is no longer a
    /// Raft member rejoins, for example after it was demoted and immediately promoted again.
    pub(super) async fn follow_role(
        self: &Arc<Self>,
        managers: &[String],
        must_rejoin: bool,
    ) -> Result<()> {
        let mut active = self.change().await;
        let Some(member) = active.member.as_mut() else { return Ok(()) };

        let role = node_role(member.tls.identity().role);
        let has_log = self.dir.has_log();
        let state = match (&member.manager, &member.stopped) {
            (Some(_), _) | (_, Some(_)) if must_rejoin => ManagerState::Excluded,
            (Some(_), _) => ManagerState::Running,
            (None, Some(_)) => ManagerState::Faulty { has_log },
            (None, None) => ManagerState::Absent { has_log },
        };

        match recovery::decide_role(role, state) {
            RoleStep::Keep => {}
            RoleStep::Rejoin => self.rejoin_raft(member, managers).await?,
            RoleStep::Start => {
                member.settings.set_remotes(managers);
                self.dir.save(&member.settings)?;
                self.retire_manager(member, managers).await?;
                std::mem::take(&mut member.signpost).shutdown().await;

                let started = self.start_manager(&member.settings, &member.tls).await;
                member.manager = Some(self.discard_log_on_failure(started)?);
                tracing::info!("this node is now a manager");
            }
            RoleStep::Retire => {
                self.retire_manager(member, managers).await?;
                self.record_demotion();
                self.start_signpost(member);
                tracing::info!("this node is now a worker");
            }
        }

        // A worker isn't notified when the unlock key changes.
        if role == NodeRole::Worker {
            self.dir.keys().lock_with("")?;
        }
        Ok(())
    }

    /// Stops the manager if it runs, and deletes its log or sets it aside.
    pub(super) async fn retire_manager(
        &self,
        member: &mut Member,
        managers: &[String],
    ) -> Result<()> {
        let is_sound = member.has_sound_store();
        if let Some(manager) = member.manager.take() {
            manager.stop().await;
        }

        let is_replaced =
            !self.dir.has_log() || is_sound && self.leader_has_log(&member.tls, managers).await;
        match last_copy::check(Deletion::RaftLog { is_forced: false, is_replaced }) {
            Ok(permit) => {
                let identity = member.tls.identity();
                if identity.role == CertificateRole::Worker && self.dir.has_log() {
                    self.remove_snapshots(types::ClusterId(identity.cluster)).await?;
                }
                self.dir.clear_raft(permit)?;
            }
            Err(_) => self.dir.set_log_aside(self.clock.now(), KeptReason::Superseded)?,
        }
        member.stopped = None;
        Ok(())
    }

    /// The manager must have stopped, so that its log can't grow after the leader has responded.
    async fn leader_has_log(&self, tls: &Arc<NodeTls>, managers: &[String]) -> bool {
        let Some(last) = self.dir.raft_files().last_change().await else { return false };
        let confirmed = leader_calls::check_entry(tls, managers, last).await;
        if let Err(fault) = &confirmed {
            tracing::warn!(
                raft.index = last.index,
                %fault,
                "cannot confirm that the leader has this node's Raft log"
            );
        }
        confirmed.is_ok()
    }

    /// A new manager that fails to start has received no entry, and the next attempt must not
    /// mistake its files for an old log.
    pub(super) fn discard_log_on_failure<T>(&self, started: Result<T>) -> Result<T> {
        if started.is_err() {
            self.dir.clear_raft(last_copy::check(Deletion::IncompleteCopy)?)?;
        }
        started
    }
}
