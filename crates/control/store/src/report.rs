//! The `Check` call, with which a manager reports its state to another.
//!
//! [`crate::compare`], [`crate::repair`] and the `recovery` crate draw the conclusions.

use std::collections::BTreeSet;
use std::time::Duration;

use base::Id;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use recovery::{Condition, LogSummary, Member, Members};
use tokio::time::{Instant, timeout};
use tonic::Status;
use wire::raft_v1 as pb;

use crate::codec::CodecError;
use crate::health::DamageKind;
use crate::history::History;
use crate::leadership::has_quorum;
use crate::limits::{CHECK_LIMIT, REPAIR_TURN_TIME};
use crate::machine::Machine;
use crate::raft_types::{LogId, Membership, Peer, SnapshotMeta, Types};
use crate::store::Core;
use crate::transport::Dialer;
use crate::{codec, convert, scrub};

/// Another manager's response.
#[derive(Clone)]
pub(crate) struct Report {
    pub(crate) address: String,
    pub(crate) raft_id: u64,
    pub(crate) is_leader: bool,
    /// The last entry of its log, committed or not.
    pub(crate) last_entry: Option<LogId>,
    pub(crate) membership: Membership,
    /// The entry that has set the membership.
    pub(crate) members_entry: Option<LogId>,
    pub(crate) epoch: u64,
    pub(crate) history: History,
    pub(crate) checkpoint: Option<pb::Checkpoint>,
    pub(crate) condition: Condition,
    pub(crate) may_repair: bool,
}

impl Report {
    fn read(address: &str, response: pb::CheckResponse) -> Result<Self, CodecError> {
        let meta = codec::decode_meta(response.meta)?;
        let condition = match (response.damage.is_empty(), response.awaits_disk) {
            (true, _) => Condition::Sound,
            (false, true) => Condition::AwaitsDisk,
            (false, false) => Condition::Damaged,
        };

        Ok(Self {
            address: address.to_owned(),
            raft_id: response.raft_id,
            is_leader: response.is_leader,
            last_entry: meta.last_log_id,
            membership: meta.last_membership.membership().clone(),
            members_entry: *meta.last_membership.log_id(),
            epoch: response.epoch,
            history: response.history.into_iter().map(convert::to_log_id).collect(),
            checkpoint: response.checkpoint,
            condition,
            may_repair: response.may_repair,
        })
    }

    pub(crate) fn summary(&self) -> LogSummary {
        let member = |(raft_id, peer): (&u64, &Peer)| {
            (*raft_id, Member { node: Id::from_u128(peer.node), address: peer.address.clone() })
        };
        LogSummary {
            epoch: self.epoch,
            raft_id: self.raft_id,
            leads: self.is_leader,
            condition: self.condition,
            last: self.last_entry.map(convert::log_end),
            applied: self.history.ids().copied().map(convert::log_end).collect(),
            members: Members {
                entry: self.members_entry.map(convert::log_end),
                by_raft_id: self.membership.nodes().map(member).collect(),
                voters: self.membership.get_joint_config().clone(),
            },
        }
    }
}

pub(crate) async fn request(
    dialer: &dyn Dialer,
    peer: &Peer,
    request: pb::CheckRequest,
) -> Result<Report, Status> {
    let response = timeout(CHECK_LIMIT, dialer.connect(peer)?.check(request)).await;
    let response = response.map_err(|_| Status::deadline_exceeded("the check timed out"))??;
    Report::read(&peer.address, response).map_err(|it| Status::internal(it.to_string()))
}

/// Asks all these managers at once.
pub(crate) async fn request_all(
    dialer: &dyn Dialer,
    peers: &[Peer],
    check: pb::CheckRequest,
) -> Vec<Result<Report, Status>> {
    futures::future::join_all(peers.iter().map(|peer| request(dialer, peer, check))).await
}

pub(crate) fn is_quorum(membership: &Membership, members: &BTreeSet<u64>) -> bool {
    recovery::is_quorum(membership.get_joint_config(), members)
}

/// What this manager would report to another.
pub(crate) fn own_summary<M: Machine>(core: &Core<M>) -> LogSummary {
    let report = Report::read(&core.peer.address, describe(core));
    report.expect("the store reads its own encoding").summary()
}

/// Builds this manager's response to `caller`.
pub(crate) async fn prepare<M: Machine>(
    core: &Core<M>,
    caller: Id,
    is_member: bool,
    request: pb::CheckRequest,
) -> pb::CheckResponse {
    let patience = core.pacing.lease() * 4;

    // A caller that this manager doesn't know may look, but may not cause any work.
    let is_renewed = request.renew
        && is_member
        && leads(core)
        && timeout(patience, core.raft.write_blank()).await.is_ok_and(|written| written.is_ok());
    let checkpoint = match is_renewed || is_member && request.checkpoint_min > 0 {
        true => digest_from(core, request.checkpoint_min, patience).await,
        false => None,
    };
    let unverified = match request.verify && is_member {
        true => scrub::verify(core).await.err().map(|error| base::chain(&error).to_string()),
        false => None,
    };

    let mut response = pb::CheckResponse { checkpoint, ..describe(core) };
    if let Some(damage) = unverified {
        response.damage = damage;
    }
    let metrics = core.raft.metrics().borrow_watched().clone();
    response.may_repair =
        request.claim_repair && response.is_leader && claim_turn(core, &metrics, caller);
    response
}

fn describe<M: Machine>(core: &Core<M>) -> pb::CheckResponse {
    // The members are read last. If the applied entries reach their entry, it is committed.
    let history = core.history.lock().ids().map(convert::log_id).collect();
    let last_entry = core.raft.data_metrics().borrow_watched().last_log;
    let membership = (*core.raft.metrics().borrow_watched().membership_config).clone();

    pb::CheckResponse {
        raft_id: core.raft_id,
        is_leader: leads(core),
        meta: codec::encode_meta(&SnapshotMeta {
            last_log_id: last_entry,
            last_membership: membership,
        }),
        history,
        checkpoint: None,
        damage: known_damage(core, last_entry).unwrap_or_default(),
        may_repair: false,
        epoch: M::epoch(&core.view.load()),
        awaits_disk: core.halt.may_pass() && core.health.get().damage.is_none(),
    }
}

pub(crate) fn leads<M: Machine>(core: &Core<M>) -> bool {
    let metrics = core.raft.metrics();
    let metrics = metrics.borrow_watched();
    core.halt.reason().is_none()
        && metrics.state == ServerState::Leader
        && has_quorum(&metrics, core.pacing.lease() * 2)
}

/// A follower applies a checkpoint a moment after the leader.
async fn digest_from<M: Machine>(
    core: &Core<M>,
    index: u64,
    patience: Duration,
) -> Option<pb::Checkpoint> {
    let mut latest = core.checkpoints.watch();
    let reached = latest.wait_for(|it| it.as_ref().is_some_and(|it| it.entry.index >= index));
    drop(timeout(patience, reached).await);
    core.checkpoints.latest()?.digest().await
}

fn known_damage<M: Machine>(core: &Core<M>, last_entry: Option<LogId>) -> Option<String> {
    let health = core.health.get().clone();
    // A reverted manager that has fetched its entries again can be trusted like any other.
    let has_caught_up = core.reversion.is_undone(last_entry, &core.history.lock());
    let damage = health.damage.filter(|it| it.kind != DamageKind::Reverted || !has_caught_up);

    let halted = core.halt.reason().map(|reason| reason.to_string());
    damage.map(|damage| damage.reason).or(health.file_damage).or(halted)
}

/// The manager that the leader has last allowed to rejoin.
pub(crate) struct RepairTurn {
    node: Id,
    /// Its Raft IDs at that time. The repair is over once they have been removed.
    raft_ids: Vec<u64>,
    since: Instant,
}

fn claim_turn<M: Machine>(core: &Core<M>, metrics: &RaftMetrics<Types>, caller: Id) -> bool {
    let membership = metrics.membership_config.membership();
    let ids_of = |node: Id| -> Vec<u64> {
        let own = membership.nodes().filter(|(_, peer)| peer.node == node.as_u128());
        own.map(|(id, _)| *id).collect()
    };
    let own_ids = ids_of(caller);

    let mut turn = core.repair_turn.lock();
    let is_taken = turn.as_ref().is_some_and(|turn| {
        turn.node != caller
            && turn.since.elapsed() < REPAIR_TURN_TIME
            && ids_of(turn.node).iter().any(|id| turn.raft_ids.contains(id))
    });
    // A turn that an earlier leader gave only shows as a member that is still catching up.
    let is_joining = |id: u64| !own_ids.contains(&id) && core.is_reachable(metrics, id);
    if is_taken || membership.non_write_voter_ids().any(is_joining) {
        return false;
    }

    *turn = Some(RepairTurn { node: caller, raft_ids: own_ids, since: Instant::now() });
    true
}
