//! Type-erased wrappers for [`Store`] and [`Clock`].
//!
//! Code that is generic over the store is compiled once per store, and at every `await` the
//! compiler must prove that the whole store is `Send`. For openraft that takes longer than the rest
//! of the build, so long-lived code holds these wrappers instead.

use std::sync::Arc;

use base::{Millis, Timestamp};
use futures::future::BoxFuture;
use state::{Proposal, RaftMember, Snapshot};
use tokio::sync::watch;
use types::NodeId;

use crate::{AppliedProposal, ChangeCursor, Clock, Latencies, Leadership, ProposeError, Store};

/// A type-erased [`Store`].
#[derive(Clone)]
pub struct AnyStore(Arc<dyn DynStore>);

/// A type-erased [`Clock`].
#[derive(Clone)]
pub struct AnyClock(Arc<dyn DynClock>);

impl AnyStore {
    pub fn new(store: impl Store) -> Self {
        Self(Arc::new(store))
    }
}

impl AnyClock {
    pub fn new(clock: impl Clock) -> Self {
        Self(Arc::new(clock))
    }
}

type ProposeResult<T> = Result<T, ProposeError>;

trait DynStore: Send + Sync {
    fn snapshot(&self) -> Snapshot;
    fn is_caught_up(&self) -> bool;
    fn propose_in(
        &self,
        term: Option<u64>,
        proposal: Proposal,
    ) -> BoxFuture<'_, ProposeResult<AppliedProposal>>;
    fn read_barrier(&self) -> BoxFuture<'_, ProposeResult<()>>;
    fn confirmation_age(&self, term: u64) -> Option<Millis>;
    fn leadership(&self) -> watch::Receiver<Leadership>;
    fn watch(&self) -> ChangeCursor;
    fn raft_id(&self) -> u64;
    fn latencies(&self) -> Arc<Latencies>;
    fn members(&self) -> Vec<RaftMember>;
    fn entry_digest(&self, index: u64) -> Option<[u8; 32]>;
    fn has_seen_handover(&self) -> bool;
    fn add_learner(
        &self,
        raft_id: u64,
        node: NodeId,
        address: String,
    ) -> BoxFuture<'_, ProposeResult<()>>;
    fn promote(&self, raft_id: u64) -> BoxFuture<'_, ProposeResult<()>>;
    fn remove(&self, raft_id: u64) -> BoxFuture<'_, ProposeResult<()>>;
    fn transfer_leadership(&self, to: u64) -> BoxFuture<'_, ProposeResult<()>>;
}

impl<S: Store> DynStore for S {
    fn snapshot(&self) -> Snapshot {
        Store::snapshot(self)
    }

    fn is_caught_up(&self) -> bool {
        Store::is_caught_up(self)
    }

    fn propose_in(
        &self,
        term: Option<u64>,
        proposal: Proposal,
    ) -> BoxFuture<'_, ProposeResult<AppliedProposal>> {
        Box::pin(Store::propose_in_term(self, term, proposal))
    }

    fn read_barrier(&self) -> BoxFuture<'_, ProposeResult<()>> {
        Box::pin(Store::read_barrier(self))
    }

    fn confirmation_age(&self, term: u64) -> Option<Millis> {
        Store::confirmation_age(self, term)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        Store::leadership(self)
    }

    fn watch(&self) -> ChangeCursor {
        Store::watch(self)
    }

    fn raft_id(&self) -> u64 {
        Store::raft_id(self)
    }

    fn latencies(&self) -> Arc<Latencies> {
        Store::latencies(self)
    }

    fn members(&self) -> Vec<RaftMember> {
        Store::members(self)
    }

    fn entry_digest(&self, index: u64) -> Option<[u8; 32]> {
        Store::entry_digest(self, index)
    }

    fn has_seen_handover(&self) -> bool {
        Store::has_seen_handover(self)
    }

    fn add_learner(
        &self,
        raft_id: u64,
        node: NodeId,
        address: String,
    ) -> BoxFuture<'_, ProposeResult<()>> {
        Box::pin(Store::add_learner(self, raft_id, node, address))
    }

    fn promote(&self, raft_id: u64) -> BoxFuture<'_, ProposeResult<()>> {
        Box::pin(Store::promote(self, raft_id))
    }

    fn remove(&self, raft_id: u64) -> BoxFuture<'_, ProposeResult<()>> {
        Box::pin(Store::remove(self, raft_id))
    }

    fn transfer_leadership(&self, to: u64) -> BoxFuture<'_, ProposeResult<()>> {
        Box::pin(Store::transfer_leadership(self, to))
    }
}

impl Store for AnyStore {
    fn snapshot(&self) -> Snapshot {
        self.0.snapshot()
    }

    fn is_caught_up(&self) -> bool {
        self.0.is_caught_up()
    }

    async fn propose_in_term(
        &self,
        term: Option<u64>,
        proposal: Proposal,
    ) -> ProposeResult<AppliedProposal> {
        self.0.propose_in(term, proposal).await
    }

    async fn read_barrier(&self) -> ProposeResult<()> {
        self.0.read_barrier().await
    }

    fn confirmation_age(&self, term: u64) -> Option<Millis> {
        self.0.confirmation_age(term)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership()
    }

    fn watch(&self) -> ChangeCursor {
        self.0.watch()
    }

    fn raft_id(&self) -> u64 {
        self.0.raft_id()
    }

    fn latencies(&self) -> Arc<Latencies> {
        self.0.latencies()
    }

    fn members(&self) -> Vec<RaftMember> {
        self.0.members()
    }

    fn entry_digest(&self, index: u64) -> Option<[u8; 32]> {
        self.0.entry_digest(index)
    }

    fn has_seen_handover(&self) -> bool {
        self.0.has_seen_handover()
    }

    async fn add_learner(&self, raft_id: u64, node: NodeId, address: String) -> ProposeResult<()> {
        self.0.add_learner(raft_id, node, address).await
    }

    async fn promote(&self, raft_id: u64) -> ProposeResult<()> {
        self.0.promote(raft_id).await
    }

    async fn remove(&self, raft_id: u64) -> ProposeResult<()> {
        self.0.remove(raft_id).await
    }

    async fn transfer_leadership(&self, to: u64) -> ProposeResult<()> {
        self.0.transfer_leadership(to).await
    }
}

trait DynClock: Send + Sync {
    fn now(&self) -> Timestamp;
    fn monotonic(&self) -> Millis;
    fn sleep_until(&self, at: Millis) -> BoxFuture<'_, ()>;
}

impl<C: Clock> DynClock for C {
    fn now(&self) -> Timestamp {
        Clock::now(self)
    }

    fn monotonic(&self) -> Millis {
        Clock::monotonic(self)
    }

    fn sleep_until(&self, at: Millis) -> BoxFuture<'_, ()> {
        Box::pin(Clock::sleep_until(self, at))
    }
}

impl Clock for AnyClock {
    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn monotonic(&self) -> Millis {
        self.0.monotonic()
    }

    async fn sleep_until(&self, at: Millis) {
        self.0.sleep_until(at).await;
    }
}
