//! Raft membership changes: bootstrap, adding learners, promotion, removal and leadership transfer.
//!
//! A change is not started if it would leave fewer than a majority of voters reachable.

use std::collections::{BTreeMap, BTreeSet};

use base::Id;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ChangeMembershipError, ClientWriteError, ForwardReason, InitializeError, RaftError,
};
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use tokio::time::Instant;

use crate::disk_monitor::best_successor;
use crate::errors::{MembershipError, ProposeError};
use crate::limits::{MEMBERS_MAX, PROMOTE_LAG_MAX, PROMOTE_POLL, TRANSFER_LIMIT};
use crate::machine::Machine;
use crate::raft_types::{Peer, Types};
use crate::store::{RaftStore, leader_of};

/// One member of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub raft_id: u64,
    pub node: Option<Id>,
    /// `host:port`.
    pub address: String,
    /// `true` if the member votes; a learner only receives.
    pub voter: bool,
    /// `true` if the leader has heard from the member lately; known on the leader only.
    pub reachable: Option<bool>,
    /// The last log index known to match the leader's. Only known on the leader.
    pub matched: Option<u64>,
    /// `true` if the member lacks entries that aren't new. Only known on the leader.
    pub lagging: bool,
    /// `true` if the member has all entries, or nearly. Only known on the leader.
    pub caught_up: bool,
}

type Change = ChangeMembers<u64, Peer>;
type WriteError = RaftError<Types, ClientWriteError<Types>>;

impl<M: Machine> RaftStore<M> {
    /// `true` if there may be managers that it doesn't know and that never call it. Nobody asks a
    /// learner for its vote, or a manager that has been removed since its disk image was taken.
    #[must_use]
    pub fn may_miss_managers(&self) -> bool {
        let core = self.core();
        self.members().len() == 1 || !core.raft.voter_ids().any(|id| id == core.raft_id)
    }

    /// The members as this manager knows them.
    #[must_use]
    pub fn members(&self) -> Vec<MemberStatus> {
        let metrics = self.core().raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let leads = metrics.state == ServerState::Leader;
        let last = metrics.last_log_index.unwrap_or(0);
        let ages = self.core().entry_ages.lock();

        let member = |(id, peer): (&u64, &Peer)| {
            let progress = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            let matched = progress.map(|log_id| log_id.index);
            let is_own = *id == self.core().raft_id;
            let lagging = leads && !is_own && ages.is_lagging(matched, Instant::now());
            let is_close = matched.is_some_and(|matched| matched + PROMOTE_LAG_MAX >= last);
            MemberStatus {
                raft_id: *id,
                node: Id::from_u128(peer.node),
                address: peer.address.clone(),
                voter: voters.contains(id),
                reachable: leads.then(|| self.core().is_reachable(&metrics, *id)),
                matched,
                lagging,
                caught_up: is_own || is_close && !lagging,
            }
        };
        membership.nodes().map(member).collect()
    }

    /// `true` if this manager is a voter in a final membership. During a change, both the old and
    /// the new majority are needed.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        let metrics = self.core().raft.metrics();
        let metrics = metrics.borrow_watched();
        let config = &metrics.membership_config;
        let [voters] = config.membership().get_joint_config().as_slice() else { return false };
        voters.contains(&self.core().raft_id) && *config.log_id() <= metrics.last_applied
    }

    /// `true` if this manager belongs to a cluster.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        self.core().has_history()
    }

    /// Starts a cluster with only this manager, and waits until it leads. Fails if it already
    /// belongs to one.
    pub async fn bootstrap(&self) -> Result<(), MembershipError> {
        let members = BTreeMap::from([(self.core().raft_id, self.core().peer.clone())]);
        match self.core().raft.initialize(members).await {
            Ok(()) => {}
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                return Err(MembershipError::Initialized);
            }
            Err(_) => return Err(self.stopped().into()),
        }
        let mut leadership = self.leadership();
        let limit = self.core().tuning.proposal_timeout.as_duration();
        let ready = leadership.wait_for(|leadership| leadership.ready);
        match tokio::time::timeout(limit, ready).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.stopped().into()),
            Err(_) => Err(ProposeError::Unknown.into()),
        }
    }

    /// Adds a non-voting member, or updates its address. Fails if this manager doesn't lead, or the
    /// Raft ID belongs to another node.
    pub async fn add_learner(
        &self,
        raft_id: u64,
        node: Id,
        address: &str,
    ) -> Result<(), MembershipError> {
        let peer = Peer { node: node.as_u128(), address: address.to_owned() };
        let members = self.members();
        let change = match members.iter().find(|member| member.raft_id == raft_id) {
            Some(member) if member.node != Some(node) => {
                return Err(MembershipError::Taken(raft_id));
            }
            Some(member) if member.address == address => return Ok(()),
            Some(_) => Change::SetNodes(BTreeMap::from([(raft_id, peer)])),
            None if members.len() >= MEMBERS_MAX => {
                return Err(MembershipError::TooMany(MEMBERS_MAX));
            }
            None => Change::AddNodes(BTreeMap::from([(raft_id, peer)])),
        };
        self.change_membership(change, Retain::Yes).await
    }

    /// Makes a learner a voter once it has caught up; waits for that within the limit of a
    /// proposal.
    ///
    /// # Errors
    /// When it has not caught up in time, or this manager does not lead.
    pub async fn promote(&self, raft_id: u64) -> Result<(), MembershipError> {
        let deadline = Instant::now() + self.core().tuning.proposal_timeout.as_duration();
        loop {
            let member = self.members().into_iter().find(|it| it.raft_id == raft_id);
            let missing = || self.not_leader().unwrap_or(MembershipError::NotFound);
            let member = member.ok_or_else(missing)?;
            if member.voter {
                return Ok(());
            }
            if let Some(error) = self.not_leader() {
                return Err(error);
            }
            if member.caught_up {
                break;
            }
            if Instant::now() > deadline {
                let behind = self.metrics().last_index.saturating_sub(member.matched.unwrap_or(0));
                return Err(MembershipError::Behind { behind });
            }
            tokio::time::sleep(PROMOTE_POLL).await;
        }
        self.change_membership(Change::AddVoterIds(BTreeSet::from([raft_id])), Retain::Yes).await
    }

    /// Removes a member. The leader cannot remove itself: it hands leadership over and answers
    /// `NotLeader`; the next leader removes it when asked.
    ///
    /// # Errors
    /// When it is the last manager, unknown, or too few others would be reachable.
    pub async fn remove(&self, raft_id: u64) -> Result<(), MembershipError> {
        if let Some(error) = self.not_leader() {
            return Err(error);
        }
        let is_voter = {
            let metrics = self.core().raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            if membership.get_node(&raft_id).is_none() {
                return Err(MembershipError::NotFound);
            }
            let voters: BTreeSet<u64> = membership.voter_ids().collect();
            if voters.contains(&raft_id) {
                self.check_quorum_without(&metrics, &voters, raft_id)?;
            }
            voters.contains(&raft_id)
        };
        if raft_id == self.core().raft_id {
            self.transfer_leader().await?;
            let leader = self.leadership().borrow().leader.clone();
            return Err(MembershipError::NotLeader { leader });
        }
        let ids = BTreeSet::from([raft_id]);
        let change = if is_voter { Change::RemoveVoters(ids) } else { Change::RemoveNodes(ids) };
        self.change_membership(change, Retain::No).await
    }

    /// Hands leadership to the voter that has most of the log. Returns when this manager no
    /// longer leads.
    ///
    /// # Errors
    /// When it does not lead, or nobody took over in time.
    pub async fn transfer_leader(&self) -> Result<(), MembershipError> {
        if let Some(error) = self.not_leader() {
            return Err(error);
        }
        let target = {
            let metrics = self.core().raft.metrics();
            let metrics = metrics.borrow_watched();
            best_successor(&metrics, &self.core().pacing, &BTreeSet::new()).ok_or_else(|| {
                match metrics.membership_config.voter_ids().count().saturating_sub(1) {
                    0 => MembershipError::LastManager,
                    voters => {
                        let needed = voters / 2 + 1;
                        MembershipError::LossOfQuorum { reachable: 0, voters, needed }
                    }
                }
            })?
        };
        match self.transfer_leader_to(target).await {
            Err(MembershipError::NotLeader { .. }) => Ok(()),
            outcome => outcome,
        }
    }

    /// Hands leadership to one voter. Returns when it leads.
    ///
    /// # Errors
    /// When this manager does not lead, there is no such voter, or it did not take over in time.
    pub async fn transfer_leader_to(&self, raft_id: u64) -> Result<(), MembershipError> {
        if let Some(error) = self.not_leader() {
            return Err(error);
        }
        if raft_id == self.core().raft_id {
            return Ok(());
        }
        if !self.members().iter().any(|member| member.raft_id == raft_id && member.voter) {
            return Err(MembershipError::NotFound);
        }
        let mut leadership = self.leadership();
        let deadline = Instant::now() + TRANSFER_LIMIT;
        // A target that lacks entries refuses, so it is asked again when it may have them.
        while Instant::now() < deadline {
            let leads = self.not_leader().is_none();
            if leads && self.core().raft.trigger().transfer_leader(raft_id).await.is_err() {
                return Err(self.stopped().into());
            }
            let leads = leadership.wait_for(|now| {
                now.leader.as_ref().is_some_and(|leader| leader.raft_id == raft_id)
            });
            let pause = self.core().pacing.lease();
            match tokio::time::timeout(pause, leads).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => return Err(self.stopped().into()),
                Err(_) => {}
            }
            // Another voter may have won. If no leader is known yet, the election is still running.
            if let Some(MembershipError::NotLeader { leader: Some(leader) }) = self.not_leader() {
                return Err(MembershipError::NotLeader { leader: Some(leader) });
            }
        }
        Err(MembershipError::InProgress)
    }

    fn check_quorum_without(
        &self,
        metrics: &RaftMetrics<Types>,
        voters: &BTreeSet<u64>,
        removed: u64,
    ) -> Result<(), MembershipError> {
        let left: Vec<u64> = voters.iter().copied().filter(|id| *id != removed).collect();
        if left.is_empty() {
            return Err(MembershipError::LastManager);
        }
        let reachable = left.iter().filter(|id| self.core().is_reachable(metrics, **id)).count();
        let needed = left.len() / 2 + 1;
        if reachable < needed {
            let voters = left.len();
            return Err(MembershipError::LossOfQuorum { reachable, voters, needed });
        }
        Ok(())
    }

    fn not_leader(&self) -> Option<MembershipError> {
        let leadership = self.core().raft.metrics();
        let leads = leadership.borrow_watched().state == ServerState::Leader;
        let leader = || self.leadership().borrow().leader.clone();
        (!leads).then(|| MembershipError::NotLeader { leader: leader() })
    }

    /// Makes one change; waits while another one, or the leader's first entry, is under way.
    async fn change_membership(
        &self,
        change: Change,
        retain: Retain,
    ) -> Result<(), MembershipError> {
        let deadline = Instant::now() + self.core().tuning.proposal_timeout.as_duration();
        loop {
            // Without a lease, the change would stay in the log with an unknown outcome.
            while self.leads_without_lease() {
                if Instant::now() > deadline {
                    return Err(MembershipError::InProgress);
                }
                tokio::time::sleep(PROMOTE_POLL).await;
            }

            let retain = matches!(retain, Retain::Yes);
            let changing = self.core().raft.change_membership(change.clone(), retain);
            let outcome = tokio::time::timeout_at(deadline, changing).await;
            let error = match outcome {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => self.map_change_error(error),
                Err(_) => Some(ProposeError::Unknown.into()),
            };
            if let Some(error) = error {
                return Err(error);
            }

            if Instant::now() > deadline {
                return Err(MembershipError::InProgress);
            }
            tokio::time::sleep(PROMOTE_POLL).await;
        }
    }

    /// `None` when the change should be tried again.
    fn map_change_error(&self, error: WriteError) -> Option<MembershipError> {
        let error = match error {
            RaftError::Fatal(_) => return Some(self.stopped().into()),
            RaftError::APIError(error) => error,
        };
        match error {
            ClientWriteError::ForwardToLeader(forward) => {
                let retry = forward.reason == ForwardReason::LeaseExpired;
                (!retry).then(|| MembershipError::NotLeader { leader: leader_of(&forward) })
            }
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => None,
            ClientWriteError::ChangeMembershipError(ChangeMembershipError::LearnerNotFound(_)) => {
                Some(MembershipError::NotFound)
            }
            ClientWriteError::ChangeMembershipError(ChangeMembershipError::EmptyMembership(_)) => {
                Some(MembershipError::LastManager)
            }
            _ => Some(ProposeError::Unknown.into()),
        }
    }
}

/// Treatment of removed voters: they stay as learners, or leave the membership.
#[derive(Clone, Copy)]
enum Retain {
    Yes,
    No,
}
