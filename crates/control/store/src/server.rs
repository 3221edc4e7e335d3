//! Handles the calls of other managers.
//!
//! A request only reaches openraft if it is addressed to this Raft ID, comes from the node that the
//! membership names, and is consistent with what this manager has applied.

use std::io;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest};
use streams::Watched;
use tokio::time::Instant;
use tonic::Status;
use wire::raft_v1::{self as pb, snapshot_part::Part};

use crate::convert::{self, ConvertError};
use crate::disk::is_full;
use crate::history::History;
use crate::leadership::has_quorum;
use crate::limits::SNAPSHOT_IDLE;
use crate::machine::Machine;
use crate::raft_types::{Ballot, LogId, SnapshotMeta, Types};
use crate::snapshot::SnapshotFile;
use crate::store::Core;
use crate::timers::{LeaderCall, end_lease};
use crate::transport::{Caller, Messages, Rpcs};
use crate::{codec, report, tasks};

type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotFile>;
type SnapshotParts = Watched<Messages<pb::SnapshotPart>>;

/// Serves one call.
pub(crate) struct RaftService<M: Machine> {
    pub(crate) core: Arc<Core<M>>,
    pub(crate) caller: Caller,
}

impl<M: Machine> RaftService<M> {
    /// The caller must address this member, and must be the node listed under its Raft ID. An
    /// unknown caller is only accepted while there is no leader, since it may be a leader that was
    /// added while this member was down. A removed manager therefore can't disturb a healthy
    /// cluster. Returns `true` if the caller is a known member.
    fn authorize(&self, route: Option<&pb::Route>) -> Result<bool, Status> {
        let core = &self.core;
        let route = route.ok_or_else(|| Status::invalid_argument("raft message lacks route"))?;
        if route.to != core.raft_id {
            core.strangers.record(self.caller.node, &route.sender_address);
            return Err(Status::failed_precondition(format!(
                "this manager has Raft ID {:x}, but the message is for {:x}",
                core.raft_id, route.to
            )));
        }

        // openraft logs an error for every call that reaches a stopped core.
        if let Some(reason) = core.halt.reason() {
            return Err(Status::unavailable(format!("the store has stopped: {reason}")));
        }

        let metrics = core.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_member = match metrics.membership_config.membership().get_node(&route.from) {
            Some(peer) if peer.node == self.caller.node.as_u128() => true,
            None if !self.has_other_leader(&metrics, Some(route.from)) => {
                // This manager may never get the entries that would introduce the caller.
                core.strangers.record(self.caller.node, &route.sender_address);
                false
            }
            _ => {
                core.strangers.record(self.caller.node, &route.sender_address);
                return Err(Status::permission_denied(format!(
                    "node {} is not the member with Raft ID {:x}",
                    self.caller.node, route.from
                )));
            }
        };

        // This covers what this manager has committed as a leader, and what it has inferred: a
        // change of members implies that the one before it is committed.
        core.contradiction.note_committed(metrics.cluster_committed);
        core.contradiction.note_members(*metrics.committed_membership_config.log_id());
        let snapshot_end = core.snapshots.last_entry().map_or(0, |id| id.index + 1);
        core.reversion.receive(route, core.wal.highest_end().max(snapshot_end), &core.health);
        Ok(is_member)
    }

    /// Candidates don't count. Two outdated members would otherwise keep each other from ever
    /// accepting a leader that neither knows.
    fn has_other_leader(&self, metrics: &RaftMetrics<Types>, caller: Option<u64>) -> bool {
        let lease = self.core.pacing.lease() * 2;
        let last_heartbeat = self.core.last_heartbeat.lock().as_ref().map(|call| call.at);
        let follows_other = last_heartbeat.is_some_and(|at| at.elapsed() < lease)
            && self.core.saved_vote().is_none_or(|vote| Some(vote.leader_id.node_id) != caller);
        follows_other || has_quorum(metrics, lease)
    }

    fn note_contact(&self, is_member: bool) {
        if is_member {
            *self.core.last_leader_contact.lock() = Some(Instant::now());
        }
    }

    /// Checks the first request of a call.
    fn admit_first(
        &self,
        call: &mut AppendCall<M>,
        message: pb::AppendRequest,
    ) -> Result<AppendEntriesRequest<Types>, Status> {
        let is_member = self.authorize(message.route.as_ref())?;
        let request = call.admit(message)?;
        self.note_contact(is_member);
        Ok(request)
    }

    /// Returns the function that turns openraft's results into responses.
    fn responder(&self) -> impl Fn(AppendResult<Types>) -> pb::AppendResponse + use<M> {
        let core = Arc::clone(&self.core);
        let connection = self.caller.connection.clone();
        move |result| {
            // Any append counts as a heartbeat, unless its leader has been replaced.
            if !matches!(result, Err(AppendError::HigherVote(_))) {
                let call = LeaderCall { at: Instant::now(), connection: connection.clone() };
                *core.last_heartbeat.lock() = Some(call);
            }
            convert::append_response(result)
        }
    }

    /// Drops exactly the entries that contradict a snapshot's history.
    ///
    /// openraft would drop too few or too many. It leaves a log that ends before the snapshot, and
    /// after a crash it could take those entries for the newer ones. Otherwise it drops all that it
    /// doesn't know to be committed, before the snapshot that replaces them is on disk.
    async fn drop_superseded_entries(&self, vote: Ballot, history: &History) -> Result<(), Status> {
        let Some(snapshot) = history.last() else { return Ok(()) };
        let (first, end) = self.core.wal.range();
        let is_superseded =
            |index: &u64| log_id_at(&self.core, *index).is_some_and(|id| history.contradicts(&id));
        let superseded = (first..end.min(snapshot.index + 1)).rev().take_while(is_superseded);
        let Some(index) = superseded.last() else { return Ok(()) };

        // An append that conflicts at this index makes openraft truncate the log there.
        let prev_log_id = Some(LogId { index, ..snapshot });
        let conflict =
            AppendEntriesRequest { vote, prev_log_id, entries: vec![], leader_commit: None };
        self.core.raft.append_entries(conflict).await.map(drop).map_err(stopped)
    }

    async fn receive(
        &self,
        meta: SnapshotMeta,
        history: History,
        mut parts: SnapshotParts,
    ) -> Result<SnapshotFile, Status> {
        let snapshots = self.core.snapshots.clone();
        let creating = tasks::blocking(move || snapshots.create(meta, history));
        let mut writer = creating.await.map_err(not_written)?;
        loop {
            match next_part(&mut parts).await? {
                Part::Data(bytes) => {
                    self.core.catch_up.note_snapshot(writer.bytes());
                    let writing = tasks::blocking(move || writer.write(&bytes).map(|()| writer));
                    writer = writing.await.map_err(not_written)?;
                }
                Part::End(end) if end.bytes == writer.bytes() => {
                    return tasks::blocking(move || writer.finish()).await.map_err(not_written);
                }
                Part::End(_) | Part::Head(_) => {
                    return Err(Status::invalid_argument("snapshot has a missing or extra chunk"));
                }
            }
        }
    }
}

#[tonic::async_trait]
impl<M: Machine> Rpcs for RaftService<M> {
    async fn append(
        &self,
        mut messages: Messages<pb::AppendRequest>,
    ) -> Result<Messages<pb::AppendResponse>, Status> {
        // Check the first message here, so that a rejected caller gets a plain error.
        let first = messages.try_next().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("no raft message"))?;
        let route = first.route.clone();
        let mut call = AppendCall::new(&self.core);
        let first = self.admit_first(&mut call, first)?;

        // The input ends at the first rejected message, and the leader opens a new stream.
        let rest = messages.scan(call, move |call, message| {
            let message = message.ok().filter(|message| message.route == route);
            futures::future::ready(message.and_then(|message| call.admit(message).ok()))
        });

        let results = self.core.raft.stream_append(futures::stream::iter([first]).chain(rest));
        Ok(results.map_ok(self.responder()).map_err(stopped).boxed())
    }

    async fn heartbeat(&self, message: pb::AppendRequest) -> Result<pb::AppendResponse, Status> {
        let request = self.admit_first(&mut AppendCall::new(&self.core), message)?;
        self.core.raft.append_entries(request).await.map(self.responder()).map_err(stopped)
    }

    async fn vote(&self, message: pb::VoteRequest) -> Result<pb::VoteResponse, Status> {
        let raft = &self.core.raft;
        // Pre-votes go on while there is no leader, and must not pass for a sign of one.
        self.note_contact(self.authorize(message.route.as_ref())? && !message.pre);
        let followed = raft.server_metrics().borrow_watched().vote;
        let vote = convert::to_vote_request(&message, followed).map_err(malformed)?;

        check_can_save(&self.core, &vote.vote)?;
        if !self.core.reversion.is_covered_by(vote.last_log_id) {
            return Err(Status::failed_precondition("the candidate lacks committed entries"));
        }

        // openraft's own lease is the longest possible one, and can't be renewed once it has ended.
        let pacing = &self.core.pacing;
        let has_leader = pacing.last_call().is_some_and(|at| at.elapsed() < pacing.lease());
        if !has_leader {
            end_lease(&self.core, followed).await;
        }

        let response = if message.pre { raft.pre_vote(vote).await } else { raft.vote(vote).await };
        let mut response = response.map_err(stopped)?;
        response.vote_granted &= !(message.pre && has_leader && followed.committed);
        Ok(convert::to_vote_message(&response))
    }

    async fn snapshot(
        &self,
        parts: Messages<pb::SnapshotPart>,
    ) -> Result<pb::SnapshotResponse, Status> {
        let mut parts = Watched::new(parts, SNAPSHOT_IDLE);
        let Part::Head(head) = next_part(&mut parts).await? else {
            return Err(Status::invalid_argument("snapshot has no header"));
        };
        let is_member = self.authorize(head.route.as_ref())?;
        let ballot = convert::required_ballot(head.ballot).map_err(malformed)?;
        let meta = codec::decode_meta(head.meta).map_err(|error| malformed(error.into()))?;
        let history: History =
            head.history.into_iter().map(convert::to_log_id).chain(meta.last_log_id).collect();

        let check = |history: &History| match is_current(&self.core, &ballot) {
            true => self.core.contradiction.check_snapshot(ballot.leader_id, history),
            false => Ok(()),
        };
        check(&history)?;
        self.note_contact(is_member);
        let snapshot = self.receive(meta.clone(), history, parts).await?;

        // This manager may have applied more entries during the transfer.
        check(&snapshot.history)?;
        check_can_save(&self.core, &ballot)?;
        self.drop_superseded_entries(ballot, &snapshot.history).await?;
        let installing = self.core.raft.install_full_snapshot(ballot, Snapshot { meta, snapshot });
        let response = installing.await.map_err(stopped)?;
        Ok(pb::SnapshotResponse { ballot: Some(convert::ballot(&response.vote)) })
    }

    async fn transfer(&self, message: pb::TransferRequest) -> Result<pb::TransferResponse, Status> {
        self.note_contact(self.authorize(message.route.as_ref())?);
        let from = convert::required_ballot(message.from).map_err(malformed)?;
        let last = message.last.map(convert::to_log_id);

        *self.core.last_handover.lock() = Some(Instant::now());
        let transfer = TransferLeaderRequest::new(from, message.target, last);
        let response = self.core.raft.handle_transfer_leader(transfer).await.map_err(stopped)?;
        let refused = response.err().map_or_else(String::new, |error| error.to_string());
        Ok(pb::TransferResponse { refused })
    }

    async fn check(&self, request: pb::CheckRequest) -> Result<pb::CheckResponse, Status> {
        // The caller may have lost its Raft ID, so only its node identifies it.
        let node = self.caller.node;
        let metrics = self.core.raft.metrics().borrow_watched().clone();
        let is_member = metrics.membership_config.nodes().any(|(_, it)| it.node == node.as_u128());
        if !is_member && self.has_other_leader(&metrics, None) {
            return Err(Status::permission_denied(format!("node {node} is not a Raft member")));
        }

        Ok(report::prepare(&self.core, node, is_member, request).await)
    }
}

/// Checks the append requests of one call, each of which continues the one before it.
struct AppendCall<M: Machine> {
    core: Arc<Core<M>>,
    /// This manager had the entry that precedes one of the requests.
    logs_match: bool,
}

impl<M: Machine> AppendCall<M> {
    fn new(core: &Arc<Core<M>>) -> Self {
        Self { core: Arc::clone(core), logs_match: false }
    }

    fn admit(&mut self, message: pb::AppendRequest) -> Result<AppendEntriesRequest<Types>, Status> {
        let core = &*self.core;
        let mut request = convert::to_append_request(message).map_err(|error| {
            tracing::error!(error = %base::chain(&error), "append refused");
            malformed(error)
        })?;

        let last = request.entries.last().map(|entry| entry.log_id);
        if let Some(last) = last.filter(|last| Some(*last) < request.leader_commit) {
            core.catch_up.note_entry(last.index);
        }

        // openraft never forgets a commit, and accepts it even from a request that it rejects. So
        // it only learns of one once this manager follows that leader and their logs match.
        let follows = core.saved_vote() == Some(request.vote);
        self.logs_match = self.logs_match || request.prev_log_id.is_some_and(|id| has(core, id));
        request.leader_commit = request.leader_commit.filter(|_| follows && self.logs_match);

        if is_current(core, &request.vote) {
            let entries = request.entries.iter().map(|entry| entry.log_id);
            let ids = request.prev_log_id.into_iter().chain(entries);
            core.contradiction.check_entries(request.vote.leader_id, ids)?;
            core.contradiction.note_committed(request.leader_commit);
            // A leader that is refused must not hold off the election of another.
            core.pacing.note_call(request.vote);
        }
        check_can_save(core, &request.vote)?;
        Ok(request)
    }
}

fn has<M: Machine>(core: &Core<M>, id: LogId) -> bool {
    let is_applied = core.history.lock().contains(&id);
    is_applied || log_id_at(core, id.index) == Some(id)
}

fn log_id_at<M: Machine>(core: &Core<M>, index: u64) -> Option<LogId> {
    let entry = core.wal.read(index, index + 1, usize::MAX).ok()?.pop()?;
    Some(codec::decode_entry(entry).ok()?.log_id)
}

/// `false` if the ballot's leader has been replaced, so that openraft will reject it.
fn is_current<M: Machine>(core: &Core<M>, ballot: &Ballot) -> bool {
    core.saved_vote().is_none_or(|saved| ballot.leader_id >= saved.leader_id)
}

/// A new vote can't be saved before entries that wait for disk space, and openraft would do nothing
/// else until then.
fn check_can_save<M: Machine>(core: &Core<M>, ballot: &Ballot) -> Result<(), Status> {
    if core.wal.is_stalled() && is_current(core, ballot) && core.saved_vote() != Some(*ballot) {
        tasks::reached("vote on a full disk");
        return Err(Status::resource_exhausted("this manager has no disk space for its log"));
    }
    Ok(())
}

async fn next_part(parts: &mut SnapshotParts) -> Result<Part, Status> {
    let next = parts.try_next().await;
    let next = next.map_err(|_| Status::deadline_exceeded("snapshot transfer has stalled"))?;
    let part = next.transpose()?.and_then(|message| message.part);
    part.ok_or_else(|| Status::invalid_argument("snapshot is truncated"))
}

fn not_written(error: io::Error) -> Status {
    match is_full(&error) {
        true => Status::resource_exhausted(format!("no disk space for a snapshot: {error}")),
        false => Status::internal(format!("snapshot could not be written: {error}")),
    }
}

fn stopped(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

fn malformed(error: ConvertError) -> Status {
    Status::invalid_argument(base::chain(&error).to_string())
}
