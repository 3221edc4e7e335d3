//! Runs the WireGuard timers of all peers, and starts handshakes with new ones.
//!
//! Handshakes with new peers are paced, so they do not all start at once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use boringtun::noise::TunnResult;
use boringtun::noise::errors::WireGuardError;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::counters::DropCause;
use crate::engine::Shared;
use crate::peer::{Peer, PeerState};

/// The peers that still need their first handshake.
#[derive(Default)]
pub(crate) struct NewPeers {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    peers: VecDeque<Arc<Peer>>,
    stopped: bool,
}

impl NewPeers {
    pub(crate) fn add(&self, peers: impl IntoIterator<Item = Arc<Peer>>) {
        self.queue().peers.extend(peers);
        self.changed.notify_all();
    }

    pub(crate) fn stop(&self) {
        self.queue().stopped = true;
        self.changed.notify_all();
    }

    /// Returns some peers as soon as there are any, none after `limit`, or `None` once stopped.
    fn wait(&self, limit: Duration) -> Option<Vec<Arc<Peer>>> {
        let mut queue = self.queue();
        let is_idle = |queue: &mut Queue| queue.peers.is_empty() && !queue.stopped;
        self.changed.wait_while_for(&mut queue, is_idle, limit);
        let count = queue.peers.len().min(PACE);
        (!queue.stopped).then(|| queue.peers.drain(..count).collect())
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }
}

/// Runs until the queue of new peers is stopped.
pub(crate) fn run(shared: &Shared) {
    let mut buffer = [0; MESSAGE_MAX];
    let mut due = Instant::now() + PERIOD;
    let mut reset = Instant::now() + LIMIT_PERIOD;
    loop {
        let wait = due.saturating_duration_since(Instant::now());
        let Some(peers) = shared.newcomers.wait(wait) else { return };
        let paced = peers.len() == PACE;
        for peer in peers {
            let mut state = peer.state();
            if let Some(message) = state.initiate(&mut buffer).map(|message| message.len()) {
                send(shared, &peer, &state, &buffer[..message]);
            }
        }
        if paced {
            std::thread::sleep(PAUSE);
        }
        let now = Instant::now();
        if now >= reset {
            shared.limiter.reset_count();
            reset = now + LIMIT_PERIOD;
        }
        if now >= due {
            for peer in &shared.tables.newest().peers {
                update(shared, peer, &mut buffer);
            }
            shared
                .newcomers
                .add(shared.far.iter().flat_map(|far| far.tick(shared)).collect::<Vec<_>>());
            due = now + PERIOD;
        }
    }
}

fn update(shared: &Shared, peer: &Peer, buffer: &mut [u8]) {
    let mut state = peer.state();
    let Some(tunn) = state.tunn() else { return };
    let length = match tunn.update_timers(buffer) {
        TunnResult::WriteToNetwork(message) => Some(message.len()),
        TunnResult::Err(WireGuardError::ConnectionExpired) => {
            // The queued packets are gone too.
            state.unpark(&shared.parking);
            None
        }
        _ => state.initiate_early(peer.age(), buffer).map(|message| message.len()),
    };
    if let Some(length) = length {
        send(shared, peer, &state, &buffer[..length]);
    }
}

fn send(shared: &Shared, peer: &Peer, state: &PeerState, message: &[u8]) {
    let Some(to) = state.endpoint else { return };
    if shared.socket.send(message, to).is_err() {
        shared.counters.count_drop(DropCause::SendFailed);
        peer.counters.count_drop(DropCause::SendFailed);
    }
}

/// The protocol measures time from the last tick. A tick costs 0.1 µs per peer.
const PERIOD: Duration = Duration::from_millis(250);
const LIMIT_PERIOD: Duration = Duration::from_secs(1);
/// How many initiations are sent before a pause. That reaches 1,000 peers in under a second, and
/// leaves CPU time for established sessions.
const PACE: usize = 20;
const PAUSE: Duration = Duration::from_millis(8);
/// The size of an initiation, or of a keepalive.
const MESSAGE_MAX: usize = 148;
