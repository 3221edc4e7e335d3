//! A model of the managers' Raft group, which implements the `Store` interface.
//!
//! There is a single log. An entry is appended only while a majority can reach the leader, and each
//! manager applies the entries in order.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{IdGenerator, Millis};
use interfaces::store::{AppliedProposal, Leadership, ProposeError, Store};
use interfaces::{ChangeCursor, ChangeLog, Latencies};
use parking_lot::{Mutex, MutexGuard};
use state::{Proposal, RaftMember, Snapshot};
use testkit::fake::SuspendGate;
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep, sleep_until};

/// How long a group is without a leader after one was lost.
const ELECTION: Millis = Millis(700);
/// How long a manager that has resumed may believe that nothing has changed.
const STALE_BELIEF_MAX: Millis = Millis(300);
/// How often followers apply entries and leadership is checked.
const TICK: Duration = Duration::from_millis(10);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// One manager of the group.
struct Member {
    alive: bool,
    gate: SuspendGate,
    /// The manager is or was recently suspended, and hasn't learned the current leader since.
    deaf_for: Millis,
    /// When it last led with a majority.
    confirmed_at: Instant,
    applied: usize,
    view: Snapshot,
    changes: ChangeLog,
    leadership: watch::Sender<Leadership>,
}

struct Inner {
    seats: Vec<Member>,
    /// Encoded proposals, as the real log holds them.
    log: Vec<Vec<u8>>,
    leader: Option<usize>,
    term: u64,
    lost_for: Millis,
    /// Pairs of managers that can't reach each other.
    cut: BTreeSet<(usize, usize)>,
    random: IdGenerator,
    /// No entry is committed before this time.
    stalled_until: Instant,
    /// Keeps the stalled proposals in order.
    writer: Arc<tokio::sync::Mutex<()>>,
    /// Running digest of everything that was applied.
    digest: u64,
}

#[derive(Clone)]
pub(crate) struct RaftGroup {
    inner: Arc<Mutex<Inner>>,
}

/// One manager's store.
#[derive(Clone)]
pub(crate) struct SimStore {
    group: RaftGroup,
    seat: usize,
    latencies: Arc<Latencies>,
}

impl RaftGroup {
    pub(crate) fn new(gates: &[SuspendGate], random: IdGenerator) -> Self {
        let seat = |gate: &SuspendGate| Member {
            alive: true,
            gate: gate.clone(),
            deaf_for: Millis::ZERO,
            confirmed_at: Instant::now(),
            applied: 0,
            view: Snapshot::default(),
            changes: ChangeLog::default(),
            leadership: watch::Sender::new(Leadership::default()),
        };
        let inner = Inner {
            seats: gates.iter().map(seat).collect(),
            log: Vec::new(),
            leader: None,
            term: 0,
            lost_for: ELECTION,
            cut: BTreeSet::new(),
            random,
            stalled_until: Instant::now(),
            writer: Arc::default(),
            digest: 0xcbf2_9ce4_8422_2325,
        };
        let group = Self { inner: Arc::new(Mutex::new(inner)) };
        tokio::spawn(group.clone().tick());
        group
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub(crate) fn store(&self, seat: usize) -> SimStore {
        SimStore { group: self.clone(), seat, latencies: Arc::default() }
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        self.lock().leader
    }

    /// The state after the whole log: what is acknowledged.
    pub(crate) fn committed(&self) -> Snapshot {
        let mut inner = self.lock();
        let seat = inner.leader.unwrap_or(0);
        inner.catch_up(seat);
        inner.seats[seat].view.clone()
    }

    pub(crate) fn digest(&self) -> u64 {
        self.lock().digest
    }

    pub(crate) fn set_alive(&self, seat: usize, alive: bool) {
        let mut inner = self.lock();
        inner.seats[seat].alive = alive;
        if alive {
            // A restarted daemon replays its log, and the old daemon's watchers are gone.
            inner.seats[seat].changes = ChangeLog::default();
            inner.seats[seat].deaf_for = Millis::ZERO;
            inner.publish_leadership();
        }
        inner.depose_leader();
    }

    pub(crate) fn set_cut(&self, a: usize, b: usize, cut: bool) {
        let mut inner = self.lock();
        let pair = (a.min(b), a.max(b));
        if cut {
            inner.cut.insert(pair);
        } else {
            inner.cut.remove(&pair);
        }
        inner.depose_leader();
    }

    /// Suspends or resumes a manager's daemon. After resuming, it keeps its old view of the
    /// leadership for a while.
    pub(crate) fn set_stopped(&self, seat: usize, stopped: bool) {
        let mut inner = self.lock();
        inner.seats[seat].gate.set_stopped(stopped);
        inner.seats[seat].deaf_for = match stopped {
            true => Millis::MAX,
            false => Millis(inner.random.random_below(STALE_BELIEF_MAX.0)),
        };
        inner.depose_leader();
    }

    /// Stalls the managers' disks. The leader keeps its quorum, because that needs no write.
    pub(crate) fn stall_disks(&self, time: Millis) {
        self.lock().stalled_until = Instant::now() + time.as_duration();
    }

    /// Deposes and re-elects the leader faster than any loop can notice. Its loops learn of it
    /// after `delay`.
    pub(crate) fn skip_term(&self, delay: Millis) {
        let mut inner = self.lock();
        inner.term += 2;
        let leader = inner.leader.expect("a leader");
        inner.seats[leader].deaf_for = delay;
        inner.publish_leadership();
    }

    async fn tick(self) {
        loop {
            sleep(TICK).await;
            let mut inner = self.lock();
            inner.update_resumed();
            inner.depose_leader();
            inner.elect();
            if let Some(leader) = inner.leader {
                inner.seats[leader].confirmed_at = Instant::now();
                for seat in 0..inner.seats.len() {
                    if inner.is_up(seat) && inner.can_reach(leader, seat) {
                        inner.catch_up(seat);
                    }
                }
            }
        }
    }
}

impl Inner {
    fn can_reach(&self, a: usize, b: usize) -> bool {
        a == b || !self.cut.contains(&(a.min(b), a.max(b)))
    }

    fn is_up(&self, seat: usize) -> bool {
        self.seats[seat].alive && !self.seats[seat].gate.is_stopped()
    }

    fn has_majority(&self, seat: usize) -> bool {
        let received = (0..self.seats.len())
            .filter(|other| self.is_up(*other) && self.can_reach(seat, *other))
            .count();
        self.is_up(seat) && received > self.seats.len() / 2
    }

    /// Managers that have resumed learn about the others again after a moment.
    fn update_resumed(&mut self) {
        let mut news = false;
        for seat in &mut self.seats {
            let deaf = seat.deaf_for > Millis::ZERO;
            if deaf && !seat.gate.is_stopped() {
                seat.deaf_for = Millis(seat.deaf_for.0.saturating_sub(TICK.as_millis() as u64));
                news |= seat.deaf_for == Millis::ZERO;
            }
        }
        if news {
            self.publish_leadership();
        }
    }

    /// Deposes a leader that has died or lost its majority. A sole manager keeps its term while it
    /// is suspended.
    fn depose_leader(&mut self) {
        let is_unopposed = matches!(&self.seats[..], [only] if only.alive);
        if !is_unopposed && self.leader.is_some_and(|leader| !self.has_majority(leader)) {
            self.leader = None;
            self.lost_for = Millis::ZERO;
            self.publish_leadership();
        }
    }

    fn elect(&mut self) {
        if self.leader.is_some() {
            return;
        }
        self.lost_for = Millis(self.lost_for.0 + TICK.as_millis() as u64);
        if self.lost_for < ELECTION {
            return;
        }
        let able: Vec<usize> = (0..self.seats.len()).filter(|s| self.has_majority(*s)).collect();
        if able.is_empty() {
            return;
        }
        let chosen = able[self.random.random_below(able.len() as u64) as usize];
        self.catch_up(chosen);
        self.leader = Some(chosen);
        self.term += 1;
        self.publish_leadership();
    }

    fn publish_leadership(&self) {
        let hearing = |(_, seat): &(usize, &Member)| seat.deaf_for == Millis::ZERO;
        for (number, seat) in self.seats.iter().enumerate().filter(hearing) {
            let known = self.leader.filter(|leader| seat.alive && self.can_reach(*leader, number));
            seat.leadership.send_replace(Leadership {
                awaits_upgrade: false,
                term: self.term,
                is_leader: known == Some(number),
                leader: known.map(|leader| (leader as u64 + 1, address(leader))),
            });
        }
    }

    fn catch_up(&mut self, seat: usize) {
        while self.seats[seat].applied < self.log.len() {
            self.apply_next(seat);
        }
    }

    fn apply_next(&mut self, number: usize) -> AppliedProposal {
        let seat = &mut self.seats[number];
        let bytes = &self.log[seat.applied];
        seat.applied += 1;
        let index = seat.applied as u64;
        let proposal = wire::decode_proposal(bytes).expect("what was encoded can be decoded");
        let mut events = Vec::new();
        let results = seat.view.apply_proposal(index, &proposal, &mut events);
        seat.changes.publish(&seat.view, &proposal.caller, &events);
        AppliedProposal { index, results }
    }

    /// Appends an entry if the leader can reach a majority.
    fn append(
        &mut self,
        seat: usize,
        term: Option<u64>,
        proposal: &Proposal,
    ) -> Result<AppliedProposal, ProposeError> {
        if self.leader != Some(seat) || term.is_some_and(|term| term != self.term) {
            let leader = self.leader.map(address);
            return Err(ProposeError::NotLeader { leader });
        }
        if !self.has_majority(seat) {
            return Err(ProposeError::NoQuorum);
        }
        let bytes = wire::encode_proposal(proposal);
        for byte in &bytes {
            self.digest = (self.digest ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
        self.catch_up(seat);
        self.log.push(bytes);
        Ok(self.apply_next(seat))
    }
}

/// The address of a manager in the simulated world.
pub(crate) fn address(seat: usize) -> String {
    format!("manager-{seat}:2377")
}

impl SimStore {
    /// A proposal that times out on a stalled disk is still committed afterwards, in its order.
    async fn commit(
        &self,
        term: Option<u64>,
        proposal: Proposal,
    ) -> Result<AppliedProposal, ProposeError> {
        let (writer, until) = {
            let mut inner = self.group.lock();
            if inner.stalled_until < Instant::now() && inner.writer.try_lock().is_ok() {
                return inner.append(self.seat, term, &proposal);
            }
            (Arc::clone(&inner.writer), inner.stalled_until)
        };

        let store = self.clone();
        let write = tokio::spawn(async move {
            let _turn = writer.lock().await;
            sleep_until(until).await;
            store.group.lock().append(store.seat, term, &proposal)
        });
        match tokio::time::timeout(PROPOSAL_TIMEOUT, write).await {
            Ok(Ok(applied)) => applied,
            _ => Err(ProposeError::TimedOut),
        }
    }
}

impl Store for SimStore {
    fn snapshot(&self) -> Snapshot {
        self.group.lock().seats[self.seat].view.clone()
    }

    fn is_caught_up(&self) -> bool {
        true
    }

    fn latencies(&self) -> Arc<Latencies> {
        Arc::clone(&self.latencies)
    }

    async fn propose_in_term(
        &self,
        term: Option<u64>,
        proposal: Proposal,
    ) -> Result<AppliedProposal, ProposeError> {
        let (wait, unlucky, gate) = {
            let mut inner = self.group.lock();
            let gate = inner.seats[self.seat].gate.clone();
            (2 + inner.random.random_below(8), inner.random.random_below(200) == 0, gate)
        };
        sleep(Duration::from_millis(wait)).await;
        let applied = self.commit(term, proposal).await;
        // A suspended caller gets the response only after it resumes.
        gate.wait_until_resumed().await;
        // Occasionally the response is lost although the entry is in the log.
        if unlucky && applied.is_ok() { Err(ProposeError::TimedOut) } else { applied }
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        let inner = self.group.lock();
        match inner.leader == Some(self.seat) && inner.has_majority(self.seat) {
            true => Ok(()),
            false => Err(ProposeError::NoQuorum),
        }
    }

    fn confirmation_age(&self, term: u64) -> Option<Millis> {
        let inner = self.group.lock();
        let seat = &inner.seats[self.seat];
        let is_same_term = seat.leadership.borrow().term == term;
        is_same_term.then(|| Millis::from_duration(seat.confirmed_at.elapsed()))
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.group.lock().seats[self.seat].leadership.subscribe()
    }

    fn watch(&self) -> ChangeCursor {
        self.group.lock().seats[self.seat].changes.watch()
    }

    fn raft_id(&self) -> u64 {
        self.seat as u64 + 1
    }

    fn members(&self) -> Vec<RaftMember> {
        let inner = self.group.lock();
        let member = |seat: usize| RaftMember {
            raft_id: seat as u64 + 1,
            voter: true,
            caught_up: true,
            lagging: false,
            reachable: inner.can_reach(self.seat, seat),
        };
        (0..inner.seats.len()).map(member).collect()
    }

    fn entry_digest(&self, _: u64) -> Option<[u8; 32]> {
        None
    }

    async fn add_learner(&self, _: u64, _: types::NodeId, _: String) -> Result<(), ProposeError> {
        Err(ProposeError::Stopped { reason: "members are fixed in this model".into() })
    }

    async fn promote(&self, _: u64) -> Result<(), ProposeError> {
        Err(ProposeError::Stopped { reason: "members are fixed in this model".into() })
    }

    async fn remove(&self, _: u64) -> Result<(), ProposeError> {
        Err(ProposeError::Stopped { reason: "members are fixed in this model".into() })
    }

    async fn transfer_leadership(&self, _: u64) -> Result<(), ProposeError> {
        Err(ProposeError::Stopped { reason: "members are fixed in this model".into() })
    }
}
