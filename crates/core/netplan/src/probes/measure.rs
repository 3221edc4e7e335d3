//! Measures loss, latency and MTU on the paths to all peers of one network at once.
//!
//! A measurement always finishes, whatever the replies are: each stage sends a fixed number of
//! probes and waits a fixed time.

use std::collections::{BTreeMap, VecDeque};

use base::Millis;
use types::{NodeId, PathCheck};

use super::{NetworkPeers, SMALL_BYTES};

/// The results for one path.
#[derive(Clone, Copy, Debug)]
struct PathResult {
    node: NodeId,
    sent: u32,
    answered: u32,
    /// The sum of the round-trip times of the small probes.
    round_us: u64,
    /// The size of the largest packet that should pass.
    wanted: u32,
    /// The size of the largest packet that came back, or zero if none did.
    passes: u32,
    /// A packet that is this much larger than `passes` does not pass.
    step: u32,
    is_far: bool,
    /// The probes that have had no reply yet.
    in_flight: u32,
    probed_at: Millis,
}

impl PathResult {
    /// The path to another site has short queues in several processes, which all nodes' probes
    /// share. If one of those processes stalls, a burst would cause the loss that it then reports.
    fn must_wait(&self, now: Millis) -> bool {
        self.is_far && self.in_flight >= FAR_WINDOW && now.0 < self.probed_at.0 + FAR_PAUSE.0
    }

    /// Returns `true` while the largest size is still being searched for.
    fn is_open(&self) -> bool {
        self.answered > 0 && self.passes < self.wanted && self.step > 1
    }

    /// Returns how often each size is probed, so that random loss hardly ever hits all attempts.
    fn tries(&self) -> u32 {
        // A few probes can all succeed by luck, so count one extra as lost.
        let loss = f64::from(self.sent - self.answered + 1) / f64::from(self.sent + 2);
        let enough = |tries: &u32| loss.powf(f64::from(*tries)) <= ALL_LOST_MAX;
        (TRIES_MIN..TRIES_MAX).find(enough).unwrap_or(TRIES_MAX)
    }
}

/// A measurement in progress.
#[derive(Debug)]
pub struct PathMeasurement {
    paths: BTreeMap<u32, PathResult>,
    queue: VecDeque<(u32, u32)>,
    /// When to stop waiting for replies, once all probes of a stage have been sent.
    until: Option<Millis>,
    stage: u32,
    outstanding: usize,
    has_far_peers: bool,
}

impl PathMeasurement {
    #[must_use]
    pub fn new(peers: &NetworkPeers) -> Self {
        let path = |peer: &super::ProbePeer| PathResult {
            node: peer.node,
            sent: 0,
            answered: 0,
            round_us: 0,
            wanted: peer.mtu,
            passes: 0,
            step: peer.mtu.saturating_sub(SMALL_BYTES),
            is_far: peer.is_far,
            in_flight: 0,
            probed_at: Millis::ZERO,
        };
        let paths: BTreeMap<u32, PathResult> =
            peers.peers.iter().map(|(number, peer)| (*number, path(peer))).collect();
        let queue = paths.keys().map(|number| (*number, SMALL_BYTES)).collect();
        let has_far_peers = peers.peers.values().any(|peer| peer.is_far);
        Self { paths, queue, until: None, stage: 0, outstanding: 0, has_far_peers }
    }

    /// Returns the peers and sizes to probe now, a bounded number per [`MEASURE_TICK`], or `None`
    /// once the measurement is finished.
    pub fn next(&mut self, now: Millis) -> Option<Vec<(u32, u32)>> {
        if let Some(until) = self.until {
            if now < until && self.outstanding > 0 {
                return Some(Vec::new());
            }
            self.until = None;
            if !self.start_stage() {
                return None;
            }
        }
        let requested = self.take_due(now);
        for (number, size) in &requested {
            let counts = *size == SMALL_BYTES && self.stage > 0;
            if let Some(path) = self.paths.get_mut(number).filter(|_| counts) {
                path.sent += 1;
            }
        }
        self.outstanding += requested.len();
        if self.queue.is_empty() {
            let period = match self.stage {
                _ if self.has_far_peers => FAR_REPLY_TIMEOUT,
                0 => WARM_UP_PERIOD,
                _ => REPLY_TIMEOUT,
            };
            self.until = Some(Millis(now.0 + period.0));
        }
        Some(requested)
    }

    fn take_due(&mut self, now: Millis) -> Vec<(u32, u32)> {
        let counts_loss = self.stage == 1;
        let mut due = Vec::new();
        self.queue.retain(|&(number, size)| {
            if due.len() == PER_TICK {
                return true;
            }
            let Some(path) = self.paths.get_mut(&number) else { return false };
            if counts_loss && path.must_wait(now) {
                return true;
            }

            path.in_flight += 1;
            path.probed_at = now;
            due.push((number, size));
            false
        });
        due
    }

    /// The first stage counts loss. Later ones narrow down the largest size on paths that drop
    /// full-size packets. Returns `false` if there are none.
    fn start_stage(&mut self) -> bool {
        self.stage += 1;
        self.outstanding = 0;
        if self.stage == 1 {
            self.queue_rounds();
            return !self.queue.is_empty();
        }
        if self.stage > STAGES_MAX {
            return false;
        }
        let open = self.paths.values().filter(|path| path.is_open()).count().max(1);
        let tries_max = (PROBES_MAX / open / SIZES as usize).max(TRIES_MIN as usize);
        for (number, path) in self.paths.iter_mut().filter(|(_, path)| path.is_open()) {
            let low = path.passes.max(SMALL_BYTES);
            let high = low.saturating_add(path.step).min(path.wanted);
            path.step = (high - low).div_ceil(SIZES).max(1);
            let between = (1..SIZES).map(|n| low + n * path.step).filter(|size| *size < high);
            let tries = (path.tries() as usize).min(tries_max);
            // Retry the upper bound too, as its probe may have been lost by chance.
            for size in between.chain([high]) {
                self.queue.extend(std::iter::repeat_n((*number, size), tries));
            }
        }
        !self.queue.is_empty()
    }

    fn queue_rounds(&mut self) {
        let rounds = (PROBES_MAX / self.paths.len().max(1)).clamp(ROUNDS_MIN, ROUNDS_MAX);
        for round in 0..rounds {
            for (number, path) in &self.paths {
                self.queue.push_back((*number, SMALL_BYTES));
                if round < FULL_ROUNDS {
                    self.queue.push_back((*number, path.wanted));
                }
            }
        }
    }

    pub fn record_reply(&mut self, number: u32, size: u32, round_us: u64) {
        let Some(path) = self.paths.get_mut(&number) else { return };
        self.outstanding = self.outstanding.saturating_sub(1);
        path.in_flight = path.in_flight.saturating_sub(1);
        if size == SMALL_BYTES && path.answered < path.sent {
            path.answered += 1;
            path.round_us = path.round_us.saturating_add(round_us);
        }
        path.passes = path.passes.max(size);
    }

    /// Returns the results so far.
    #[must_use]
    pub fn results(&self) -> Vec<PathCheck> {
        let check = |path: &PathResult| PathCheck {
            node: path.node,
            sent: path.sent,
            answered: path.answered,
            round_trip_us: path.round_us.checked_div(u64::from(path.answered)).unwrap_or_default(),
            wanted_mtu: path.wanted,
            measured_mtu: path.passes,
            tunnel: None,
        };
        self.paths.values().map(check).collect()
    }
}

/// How often the next batch of probes is sent.
pub const MEASURE_TICK: Millis = Millis(20);
const PER_TICK: usize = 40;
/// With this many unanswered probes, a peer in another site only gets one after each pause.
const FAR_WINDOW: u32 = 8;
const FAR_PAUSE: Millis = Millis(60);

/// The small probes of one measurement, which all peers share.
const PROBES_MAX: usize = 8_000;
const ROUNDS_MIN: usize = 4;
const ROUNDS_MAX: usize = 50;
/// The number of full-size probes. They are expected to pass, so a few are enough.
const FULL_ROUNDS: usize = 4;
/// The first packets between two hosts can be lost during neighbour discovery, so they are not
/// counted, and this is how long they are waited for.
const WARM_UP_PERIOD: Millis = Millis(500);
/// How long to wait after the last probe of a stage.
const REPLY_TIMEOUT: Millis = Millis(700);
/// A relayed reply crosses the internet four times, and over TCP it waits for retransmissions.
const FAR_REPLY_TIMEOUT: Millis = Millis(2_000);
/// Each stage splits the remaining range into this many sizes, so four stages cover 64 KiB.
const SIZES: u32 = 16;
const STAGES_MAX: u32 = 5;
/// The acceptable probability of mistaking a size that passes for one that does not. With many
/// peers, fewer probes are sent than this would need.
const ALL_LOST_MAX: f64 = 1e-4;
const TRIES_MIN: u32 = 2;
const TRIES_MAX: u32 = 20;
