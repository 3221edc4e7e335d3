//! Checks when a running dispatcher answers heartbeats, on a store that rejects every write.

use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use interfaces::{
    AnyClock, AnyStore, AppliedProposal, ChangeCursor, ChangeLog, Latencies, Leadership,
    ProposeError, SessionLink, Store,
};
use parking_lot::Mutex;
use state::{Proposal, RaftMember, Snapshot};
use testkit::fake::{SimClock, SuspendGate};
use testkit::{fixture, node_id};
use tokio::sync::watch;
use tokio::time::sleep;
use types::NodeId;
use wire::v1::node_message::Message as In;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Dispatcher, DispatcherHandle};
use crate::options::ManagerTiming;

#[derive(Clone)]
pub(super) struct ReadOnlyStore {
    view: Snapshot,
    changes: ChangeLog,
    pub confirmation_age: Arc<Mutex<Option<Millis>>>,
    write_error: ProposeError,
    pub leadership: watch::Sender<Leadership>,
}

impl ReadOnlyStore {
    pub(super) fn new(view: Snapshot) -> Self {
        Self {
            view,
            write_error: ProposeError::TimedOut,
            confirmation_age: Arc::default(),
            leadership: watch::Sender::default(),
            changes: ChangeLog::default(),
        }
    }
}

impl Store for ReadOnlyStore {
    fn snapshot(&self) -> Snapshot {
        self.view.clone()
    }

    fn is_caught_up(&self) -> bool {
        true
    }

    async fn propose_in_term(
        &self,
        _: Option<u64>,
        _: Proposal,
    ) -> Result<AppliedProposal, ProposeError> {
        Err(self.write_error.clone())
    }

    fn confirmation_age(&self, _: u64) -> Option<Millis> {
        *self.confirmation_age.lock()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn watch(&self) -> ChangeCursor {
        self.changes.watch()
    }

    fn raft_id(&self) -> u64 {
        1
    }

    fn latencies(&self) -> Arc<Latencies> {
        Arc::default()
    }

    fn members(&self) -> Vec<RaftMember> {
        Vec::new()
    }

    fn entry_digest(&self, _: u64) -> Option<[u8; 32]> {
        None
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        Err(ProposeError::NoQuorum)
    }

    async fn add_learner(&self, _: u64, _: NodeId, _: String) -> Result<(), ProposeError> {
        Err(ProposeError::NoQuorum)
    }

    async fn promote(&self, _: u64) -> Result<(), ProposeError> {
        Err(ProposeError::NoQuorum)
    }

    async fn remove(&self, _: u64) -> Result<(), ProposeError> {
        Err(ProposeError::NoQuorum)
    }

    async fn transfer_leadership(&self, _: u64) -> Result<(), ProposeError> {
        Err(ProposeError::NoQuorum)
    }
}

struct Leader {
    store: ReadOnlyStore,
    gate: SuspendGate,
    handle: DispatcherHandle,
    _stop: watch::Sender<bool>,
}

struct Connection {
    session: u64,
    link: SessionLink<NodeMessage, ManagerMessage>,
}

impl Leader {
    fn start() -> Self {
        Self::failing_with(ProposeError::TimedOut)
    }

    fn failing_with(write_error: ProposeError) -> Self {
        let store =
            ReadOnlyStore { write_error, ..ReadOnlyStore::new(fixture("node a ready").view) };
        let gate = SuspendGate::default();
        let clock = AnyClock::new(SimClock::default().of_node(&gate));
        let (dispatcher, handle) =
            Dispatcher::new(AnyStore::new(store.clone()), clock, ManagerTiming::default());
        let stop = watch::Sender::new(false);
        tokio::spawn(dispatcher.run(stop.subscribe()));

        let leader = Self { store, gate, handle, _stop: stop };
        leader.set_quorum(true);
        leader
    }

    fn set_quorum(&self, is_leader: bool) {
        let leader = is_leader.then(|| (1, "manager".to_owned()));
        self.store.leadership.send_replace(Leadership {
            term: 1,
            is_leader,
            awaits_upgrade: false,
            leader,
        });
        *self.store.confirmation_age.lock() = Some(Millis(if is_leader { 50 } else { 2_001 }));
    }

    async fn connect(&self) -> Connection {
        let (link, far) = SessionLink::pair(64);
        let session = self.handle.attach(node_id("a"), "10.0.0.9".into(), far).await;
        let hello = v1::Hello { format_level: types::limits::FORMAT_LEVEL, ..v1::Hello::default() };
        link.tx.try_send(NodeMessage { message: Some(In::Hello(hello)) }).unwrap();
        sleep(Duration::from_secs(1)).await;
        Connection { session, link }
    }

    fn answers(&self, connection: &Connection) -> bool {
        let beat = NodeMessage { message: Some(In::Heartbeat(v1::Heartbeat::default())) };
        self.handle.answer_heartbeat(node_id("a"), connection.session, beat).is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_outlasts_a_short_gap_in_the_quorum_without_being_renewed() {
    let leader = Leader::start();
    let node = leader.connect().await;
    for has_quorum in [true, false, true, false] {
        leader.set_quorum(has_quorum);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(leader.answers(&node), has_quorum);
        assert!(!node.link.rx.is_closed());
    }

    sleep(Duration::from_secs(2)).await;
    assert!(node.link.rx.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_confirmation_from_before_a_pause_renews_nothing() {
    let leader = Leader::start();
    let node = leader.connect().await;
    leader.gate.set_stopped(true);
    sleep(Duration::from_secs(60)).await;
    leader.gate.set_stopped(false);
    assert!(!leader.answers(&node));

    sleep(Duration::from_secs(1)).await;
    assert!(leader.answers(&node));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_may_have_been_stored_as_down_is_not_renewed() {
    let leader = Leader::start();
    let node = leader.connect().await;
    sleep(Duration::from_secs(16)).await;
    assert!(!leader.answers(&node));
    assert!(!leader.answers(&leader.connect().await));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_returns_is_renewed_if_the_disk_was_too_full_to_mark_it_as_down() {
    let leader = Leader::failing_with(ProposeError::NoSpace { path: "/".into(), missing_bytes: 1 });
    sleep(Duration::from_secs(16)).await;
    assert!(leader.answers(&leader.connect().await));
}

#[test]
fn a_calm_leader_ticks_once_a_second_and_often_while_a_node_is_silent() {
    let view = fixture("node a ready").view;
    let mut liveness = super::liveness::Liveness::start(&view, Millis::ZERO);
    let mut now = Millis::ZERO;
    let mut ticks_until = |end: u64, is_alive: bool| {
        let mut ticks = 0;
        while now.0 < end {
            if is_alive {
                liveness.record_contact(node_id("a"), Millis::from_secs(15), now);
                liveness.expect_heartbeat(node_id("a"), now, now);
            }
            liveness.tick(&view, now);
            liveness.take_verdicts(&view, now);
            now.0 += liveness.rest().0;
            ticks += 1;
        }
        (ticks, liveness.is_silent(node_id("a")))
    };

    assert_eq!(ticks_until(60_000, true), (60, false));
    assert_eq!(ticks_until(62_000, false), (2, false));
    assert_eq!(ticks_until(63_000, false), (10, true));
}
