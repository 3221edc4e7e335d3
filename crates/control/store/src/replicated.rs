//! Implements the `Store` interface on top of [`RaftStore`], with the cluster state as its state
//! machine.
//!
//! Events are published only after the view includes their changes.

use std::io::{self, Read};
use std::sync::Arc;

use base::Millis;
use futures::future::BoxFuture;
use interfaces::store::{AppliedProposal, Leadership, ProposeError, Store};
use interfaces::{AnyStore, ChangeCursor, ChangeLog, Latencies};
use state::{PanicGuard, Proposal, RaftMember, Snapshot, StateEvent};
use tokio::sync::watch;

use crate::{
    ApplyHalt, Machine, MembershipError, OnApply, OpenError, RaftStore, ReadError, SpaceNeeded,
    StoreOptions,
};

/// The state as a machine of the log.
#[derive(Default)]
pub struct StateMachine {
    state: Snapshot,
}

/// Result of applying one log entry.
#[derive(Clone)]
pub struct Reply {
    applied: AppliedProposal,
    caller: String,
    pub audit: Vec<types::audit::AuditRecord>,
    events: Arc<[StateEvent]>,
    state: Snapshot,
}

impl Machine for StateMachine {
    type Reply = Reply;
    type View = Snapshot;

    fn apply(&mut self, index: u64, payload: &[u8]) -> Result<Reply, ApplyHalt> {
        let halt =
            |error: wire::StorageFormatError| ApplyHalt { reason: base::chain(&error).to_string() };
        let proposal = wire::decode_proposal(payload).map_err(halt)?;
        let mut events = Vec::new();
        let before = (!proposal.caller.is_empty()).then(|| self.state.clone());
        let results = self.state.apply_proposal(index, &proposal, &mut events);
        let audit = before.map(|before| self.state.audit_records(&before, &proposal, &results));
        let applied = AppliedProposal { index, results };
        Ok(Reply {
            applied,
            caller: proposal.caller,
            audit: audit.unwrap_or_default(),
            events: events.into(),
            state: self.state.clone(),
        })
    }

    fn view(&self) -> Snapshot {
        self.state.clone()
    }

    fn epoch(view: &Snapshot) -> u64 {
        view.raft_group().epoch
    }

    fn encode_snapshot(
        view: &Snapshot,
        sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        wire::encode_snapshot(view, sink)
    }

    fn restore(source: &mut dyn Read) -> io::Result<Self> {
        let damaged =
            |error: wire::StorageFormatError| io::Error::new(io::ErrorKind::InvalidData, error);
        Ok(Self { state: wire::decode_snapshot(source).map_err(damaged)? })
    }
}

/// The replicated state of one manager; clones share it.
#[derive(Clone)]
pub struct ReplicatedStore {
    store: RaftStore<StateMachine>,
    changes: ChangeLog,
    leadership: watch::Receiver<Leadership>,
    guard: Option<Arc<dyn PanicGuard>>,
}

impl ReplicatedStore {
    /// Opens the store; `options` gets the machine and the hook from here.
    ///
    /// # Errors
    /// As [`RaftStore::open`].
    pub fn open(
        options: impl FnOnce(StateMachine, OnApply<Reply>) -> StoreOptions<StateMachine>,
    ) -> BoxFuture<'static, Result<Self, OpenError>> {
        let changes = ChangeLog::default();
        let log = changes.clone();
        let on_apply: OnApply<Reply> = Box::new(move |applied| match applied {
            crate::ApplyEvent::Entry { reply, .. } => {
                log.publish(&reply.state, &reply.caller, &reply.events);
            }
            crate::ApplyEvent::Restored { .. } => log.reset(),
        });
        Self::start(options(StateMachine::default(), on_apply), changes)
    }

    /// This is neither generic nor `async`, so that Raft is compiled here and not in the caller.
    fn start(
        options: StoreOptions<StateMachine>,
        changes: ChangeLog,
    ) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(async move {
            let store = RaftStore::open(options).await?;
            let (tx, leadership) = watch::channel(Leadership::default());
            let views = store.views();
            let awaits_upgrade = move || views.load().awaits_upgrade();
            let forwarding =
                forward_leadership(store.leadership(), changes.clone(), awaits_upgrade, tx);
            tokio::spawn(supervision::essential("leadership", forwarding));
            Ok(Self { store, changes, leadership, guard: None })
        })
    }

    /// Returns the handle that the manager's loops hold.
    #[must_use]
    pub fn erased(&self) -> AnyStore {
        AnyStore::new(self.clone())
    }

    /// Gives this guard to every snapshot that readers get. Entries are applied without it.
    #[must_use]
    pub fn with_guard(self, guard: Arc<dyn PanicGuard>) -> Self {
        Self { guard: Some(guard), ..self }
    }

    /// The store itself: bootstrap, members, figures, shutdown.
    #[must_use]
    pub fn raft(&self) -> &RaftStore<StateMachine> {
        &self.store
    }
}

/// Converts leadership updates for the `Store` interface, until the store or all readers are gone.
async fn forward_leadership(
    mut from: watch::Receiver<crate::RaftLeadership>,
    log: ChangeLog,
    awaits_upgrade: impl Fn() -> bool,
    to: watch::Sender<Leadership>,
) {
    let is_about_cluster = |event: &StateEvent| matches!(event, StateEvent::Cluster);
    loop {
        let mut changes = log.watch();
        let now = from.borrow_and_update().clone();
        let is_elected = now.is_me && now.ready;
        let awaits_upgrade = is_elected && awaits_upgrade();
        to.send_replace(Leadership {
            term: now.term,
            is_leader: is_elected && !awaits_upgrade,
            awaits_upgrade,
            leader: now.leader.map(|leader| (leader.raft_id, leader.address)),
        });
        tokio::select! {
            biased;
            () = to.closed() => return,
            changed = from.changed() => if changed.is_err() { return },
            () = changes.wait_for(is_about_cluster), if awaits_upgrade => {}
        }
    }
}

impl Store for ReplicatedStore {
    fn snapshot(&self) -> Snapshot {
        self.store.view().with_guard(self.guard.clone())
    }

    fn is_caught_up(&self) -> bool {
        self.store.is_caught_up()
    }

    async fn propose_in_term(
        &self,
        term: Option<u64>,
        proposal: Proposal,
    ) -> Result<AppliedProposal, ProposeError> {
        let view = self.store.view();
        if view.awaits_upgrade() && !proposal.only_raises_format_level() {
            return Err(ProposeError::AwaitsUpgrade);
        }

        let bytes = wire::encode_proposal(&proposal);
        let room = match proposal.is_allowed_on_low_disk(&view) {
            true => SpaceNeeded::Little,
            false => SpaceNeeded::Plenty,
        };
        drop(view);
        let started = std::time::Instant::now();
        tokio::select! {
            biased;
            reply = self.store.propose_with(bytes, room, term) => {
                if reply.is_ok() {
                    self.store.latencies().commit.record(started.elapsed());
                }
                reply.map(|reply| reply.applied).map_err(propose_error)
            }
            () = wait_until_deposed(self.leadership.clone(), LOST_WAIT) => {
                Err(ProposeError::TimedOut)
            }
        }
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        self.store.read_barrier().await.map_err(|error| match error {
            ReadError::NotLeader { leader } => {
                ProposeError::NotLeader { leader: leader.map(|leader| leader.address) }
            }
            ReadError::NoQuorum => ProposeError::NoQuorum,
            ReadError::Halted(reason) => ProposeError::Stopped { reason: reason.to_string() },
        })
    }

    fn confirmation_age(&self, term: u64) -> Option<Millis> {
        crate::leadership::confirmation_age(self.store.core(), term).map(Millis::from_duration)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    fn watch(&self) -> ChangeCursor {
        self.changes.watch()
    }

    fn has_seen_handover(&self) -> bool {
        self.store.core().last_handover.lock().is_some_and(|at| at.elapsed() < HANDOVER_TIME_MAX)
    }

    fn raft_id(&self) -> u64 {
        self.store.raft_id()
    }

    fn latencies(&self) -> Arc<Latencies> {
        Arc::clone(self.store.latencies())
    }

    fn members(&self) -> Vec<RaftMember> {
        self.store.member_states()
    }

    fn entry_digest(&self, index: u64) -> Option<[u8; 32]> {
        crate::entry_digest::of_applied(self.store.core(), index)
    }

    async fn add_learner(
        &self,
        raft_id: u64,
        node: types::NodeId,
        address: String,
    ) -> Result<(), ProposeError> {
        self.store.add_learner(raft_id, node.0, &address).await.map_err(membership_error)
    }

    async fn promote(&self, raft_id: u64) -> Result<(), ProposeError> {
        self.store.promote(raft_id).await.map_err(membership_error)
    }

    async fn remove(&self, raft_id: u64) -> Result<(), ProposeError> {
        self.store.remove(raft_id).await.map_err(membership_error)
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), ProposeError> {
        self.store.transfer_leader_to(to).await.map_err(membership_error)
    }
}

impl<M: Machine> RaftStore<M> {
    /// The members, as the leader's decisions need them.
    pub(crate) fn member_states(&self) -> Vec<RaftMember> {
        let item = |member: crate::MemberStatus| RaftMember {
            raft_id: member.raft_id,
            voter: member.voter,
            caught_up: member.caught_up,
            lagging: member.lagging,
            reachable: member.reachable.unwrap_or(false),
        };
        self.members().into_iter().map(item).collect()
    }
}

/// Returns once this manager has not been the leader for `wait`.
async fn wait_until_deposed(
    mut leadership: watch::Receiver<Leadership>,
    wait: std::time::Duration,
) {
    loop {
        if leadership.wait_for(|now| !now.is_elected()).await.is_err() {
            return;
        }
        let regained = leadership.wait_for(Leadership::is_elected);
        if tokio::time::timeout(wait, regained).await.is_err() {
            return;
        }
    }
}

/// A later change of leader has another cause than the handover.
const HANDOVER_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(3);
/// How long an in-flight proposal is waited for after leadership is lost.
const LOST_WAIT: std::time::Duration = std::time::Duration::from_secs(3);

fn propose_error(error: crate::ProposeError) -> ProposeError {
    match error {
        crate::ProposeError::NotLeader { leader } => {
            ProposeError::NotLeader { leader: leader.map(|leader| leader.address) }
        }
        crate::ProposeError::NoQuorum => ProposeError::NoQuorum,
        crate::ProposeError::TooLarge { bytes, max } => ProposeError::TooLarge { bytes, max },
        crate::ProposeError::NoSpace { path, missing_bytes } => {
            ProposeError::NoSpace { path, missing_bytes }
        }
        crate::ProposeError::Unknown => ProposeError::TimedOut,
        crate::ProposeError::Halted(reason) => ProposeError::Stopped { reason: reason.to_string() },
    }
}

fn membership_error(error: MembershipError) -> ProposeError {
    match error {
        MembershipError::NotLeader { leader } => {
            ProposeError::NotLeader { leader: leader.map(|leader| leader.address) }
        }
        error => ProposeError::Stopped { reason: base::chain(&error).to_string() },
    }
}
