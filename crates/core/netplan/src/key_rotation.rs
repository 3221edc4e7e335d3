//! Decides, during a WireGuard key rotation, which key generation to use for each peer and when to
//! drop an old one.
//!
//! A peer is switched to a newer key only after a handshake with that key, and is never switched
//! back while both sides have it. An old key is dropped only after all peers have reported for a
//! while that they no longer use it, or after a deadline. A peer that is down is only waited for
//! while it responds to probes, and the deadline never cuts off a peer that does. For example, the
//! containers of a node whose daemon has crashed stay reachable.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;

/// What a peer has reported about its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerKeyReport {
    /// The generations of the peer's keys.
    pub keys: BTreeSet<u32>,
    /// The newest generation that it uses for all peers, or zero.
    pub sends_with: u32,
    /// The managers have marked it as down, so its report won't change.
    pub is_down: bool,
}

/// Which key to use for each peer, and which keys to drop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyDecision {
    /// The generation used for each peer, by node number. Peers with none in common are absent.
    pub uses: BTreeMap<u32, u32>,
    /// The newest generation in use for every peer that is up, or zero if there is no key.
    pub sends_with: u32,
    /// This node's keys that nobody needs any more.
    pub droppable: BTreeSet<u32>,
}

/// The key generations of this node and its peers.
#[derive(Clone, Debug, Default)]
pub struct KeyRotation {
    /// This node's generations, with when each was first seen.
    own: BTreeMap<u32, Millis>,
    peers: BTreeMap<u32, PeerKeyReport>,
    /// The peers that don't respond to probes through the tunnel.
    silent: BTreeSet<u32>,
    /// The generations and peer numbers for which a handshake was seen.
    handshakes: BTreeSet<(u32, u32)>,
    uses: BTreeMap<u32, u32>,
    /// The newest generation, and the time since which no node has sent with an older one.
    unused_since: Option<(u32, Millis)>,
}

impl KeyRotation {
    /// Sets the generations for which this node has keys.
    pub fn set_own(&mut self, generations: &BTreeSet<u32>, now: Millis) {
        self.own.retain(|generation, _| generations.contains(generation));
        for generation in generations {
            self.own.entry(*generation).or_insert(now);
        }
        let own = &self.own;
        self.handshakes.retain(|(generation, _)| own.contains_key(generation));
    }

    /// Replaces the peers, by number.
    pub fn set_peers(&mut self, peers: BTreeMap<u32, PeerKeyReport>) {
        self.peers = peers;
        let peers = &self.peers;
        self.handshakes.retain(|(generation, number)| {
            peers.get(number).is_some_and(|output| output.keys.contains(generation))
        });
        self.uses.retain(|number, _| peers.contains_key(number));
    }

    /// Replaces the peers that don't respond to probes through the tunnel.
    pub fn set_silent(&mut self, numbers: BTreeSet<u32>) {
        self.silent = numbers;
    }

    /// Records a handshake with the peer's current key of this generation.
    pub fn saw_handshake(&mut self, generation: u32, number: u32) {
        let known = self.peers.get(&number).is_some_and(|output| output.keys.contains(&generation));
        if known && self.own.contains_key(&generation) {
            self.handshakes.insert((generation, number));
        }
    }

    /// Called when the peer's key of this generation has changed, which makes an earlier handshake
    /// meaningless.
    pub fn forget_handshake(&mut self, generation: u32, number: u32) {
        self.handshakes.remove(&(generation, number));
    }

    /// `true` if a session with any peer is expected soon.
    #[must_use]
    pub fn awaits_any(&self) -> bool {
        let own = self.own.keys();
        own.into_iter().any(|generation| {
            let with = self.peers.iter().filter(|(_, output)| output.keys.contains(generation));
            with.into_iter().any(|(number, _)| !self.handshakes.contains(&(*generation, *number)))
        })
    }

    pub fn decide(&mut self, now: Millis) -> KeyDecision {
        self.choose();
        let sends_with = self.sends_with();
        let droppable = self.droppable(sends_with, now);
        KeyDecision { uses: self.uses.clone(), sends_with, droppable }
    }

    fn choose(&mut self) {
        for (number, output) in &self.peers {
            let common = || output.keys.iter().filter(|key| self.own.contains_key(key)).copied();
            let before = self.uses.get(number).copied().filter(|used| common().any(|g| g == *used));
            let shaken = common().filter(|key| self.handshakes.contains(&(*key, *number))).max();
            // Keep the current key, or start with the oldest common one. Only a handshake moves a
            // peer to a newer key, and nothing moves it back.
            let chosen = before.or_else(|| common().min()).max(shaken);
            match chosen {
                Some(generation) => self.uses.insert(*number, generation),
                None => self.uses.remove(number),
            };
        }
    }

    /// The peers that a rotation waits for. One without any keys sends nothing.
    fn awaited(&self) -> impl Iterator<Item = (&u32, &PeerKeyReport)> {
        self.peers.iter().filter(|(number, peer)| {
            let is_gone = peer.is_down && self.silent.contains(number);
            !is_gone && !peer.keys.is_empty()
        })
    }

    fn sends_with(&self) -> u32 {
        let newest = self.own.keys().next_back().copied().unwrap_or_default();
        let used = self.awaited().filter_map(|(number, _)| self.uses.get(number));
        let lowest = used.min().copied().unwrap_or(newest);
        // If a peer's generation is not one of ours, report the next older one that we have.
        self.own.range(..=lowest).next_back().map_or(0, |(generation, _)| *generation)
    }

    fn droppable(&mut self, sends_with: u32, now: Millis) -> BTreeSet<u32> {
        let Some((&newest, &created)) = self.own.last_key_value() else { return BTreeSet::new() };
        let unused =
            sends_with >= newest && self.awaited().all(|(_, peer)| peer.sends_with >= newest);
        // The waiting time starts again if a newer key appears or a peer falls back.
        let known = self.unused_since.filter(|(generation, _)| *generation == newest);
        self.unused_since = unused.then(|| known.unwrap_or((newest, now)));
        let linger = if self.awaited().next().is_some() { LINGER } else { Millis(0) };
        let passed = |since: Millis, time: Millis| now.0.saturating_sub(since.0) >= time.0;
        let over = self.unused_since.is_some_and(|(_, since)| passed(since, linger));
        let is_needed = |generation: &u32| {
            let mut responding = self.awaited().filter(|(number, _)| !self.silent.contains(number));
            // Without its daemon, a peer can't switch, even if this node already has.
            responding.any(|(number, peer)| {
                self.uses.get(number) == Some(generation)
                    || peer.is_down && peer.sends_with == *generation
            })
        };
        let older = self.own.range(..newest).map(|(generation, _)| *generation);
        older.filter(|it| over || passed(created, DEADLINE) && !is_needed(it)).collect()
    }
}

/// How long old keys are kept after the last node has switched. Earlier packets may still be queued
/// on a busy machine.
pub const LINGER: Millis = Millis::from_secs(3);
/// A silent peer that never switches must not keep an old key alive forever.
pub const DEADLINE: Millis = Millis::from_secs(120);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn report(keys: &[u32], sends_with: u32) -> PeerKeyReport {
        PeerKeyReport { keys: keys.iter().copied().collect(), sends_with, is_down: false }
    }

    fn peers<const N: usize>(all: [(u32, PeerKeyReport); N]) -> BTreeMap<u32, PeerKeyReport> {
        all.into_iter().collect()
    }

    fn own(generations: &[u32]) -> BTreeSet<u32> {
        generations.iter().copied().collect()
    }

    fn uses(decision: &KeyDecision) -> Vec<(u32, u32)> {
        decision.uses.iter().map(|(number, generation)| (*number, *generation)).collect()
    }

    #[test]
    fn peers_switch_one_by_one_and_the_old_key_is_dropped_after_the_last() {
        let mut rotation = KeyRotation::default();
        assert_eq!(rotation.decide(Millis(0)), KeyDecision::default());
        rotation.set_own(&own(&[1]), Millis(0));
        rotation.set_peers(peers([(2, report(&[1], 1)), (3, report(&[1], 1))]));
        let decision = rotation.decide(Millis(0));
        assert_eq!((uses(&decision), decision.sends_with), (vec![(2, 1), (3, 1)], 1));
        assert!(decision.droppable.is_empty() && rotation.awaits_any());

        rotation.set_own(&own(&[1, 2]), Millis(1_000));
        rotation.saw_handshake(2, 2);
        assert_eq!(uses(&rotation.decide(Millis(1_000))), [(2, 1), (3, 1)], "it has no such key");
        rotation.set_peers(peers([(2, report(&[1, 2], 1)), (3, report(&[1, 2], 1))]));
        rotation.saw_handshake(2, 2);
        let decision = rotation.decide(Millis(2_000));
        assert_eq!((uses(&decision), decision.sends_with), (vec![(2, 2), (3, 1)], 1));
        rotation.saw_handshake(2, 3);
        let decision = rotation.decide(Millis(2_000));
        assert_eq!((uses(&decision), decision.sends_with), (vec![(2, 2), (3, 2)], 2));
        assert!(decision.droppable.is_empty(), "they still send with the old one");
        rotation.set_peers(peers([(2, report(&[1, 2], 2)), (3, report(&[1, 2], 1))]));
        assert!(rotation.decide(Millis(3_000)).droppable.is_empty());
        rotation.set_peers(peers([(2, report(&[2], 2)), (3, report(&[1, 2], 2))]));
        let since = Millis(3_000);
        assert!(rotation.decide(since).droppable.is_empty(), "something may be on its way");
        assert!(rotation.decide(Millis(since.0 + LINGER.0 - 1)).droppable.is_empty());
        let now = Millis(since.0 + LINGER.0);
        assert_eq!(rotation.decide(now).droppable, own(&[1]));
        rotation.set_own(&own(&[2]), now);
        let decision = rotation.decide(now);
        assert_eq!((uses(&decision), decision.sends_with), (vec![(2, 2), (3, 2)], 2));
        assert!(decision.droppable.is_empty());
    }

    #[test]
    fn a_peer_that_is_down_holds_nothing_up_and_is_reached_when_it_returns() {
        let mut rotation = KeyRotation::default();
        let down = PeerKeyReport { is_down: true, ..report(&[1], 1) };
        rotation.set_own(&own(&[1, 2]), Millis(0));
        rotation.set_peers(peers([(2, report(&[1, 2], 2)), (3, down)]));
        rotation.saw_handshake(2, 2);
        rotation.set_silent([3].into());

        // Its containers may still run, so it is reached for as long as the old key exists.
        let decision = rotation.decide(Millis(0));
        assert_eq!((uses(&decision), decision.sends_with), (vec![(2, 2), (3, 1)], 2));
        assert!(decision.droppable.is_empty());
        assert_eq!(rotation.decide(LINGER).droppable, own(&[1]));

        rotation.set_own(&own(&[2]), LINGER);
        rotation.set_peers(peers([(2, report(&[2], 2)), (3, report(&[1, 2], 1))]));
        assert_eq!(uses(&rotation.decide(LINGER)), [(2, 2), (3, 2)]);
    }

    #[test]
    fn a_peer_that_responds_to_probes_is_never_cut_off() {
        for is_down in [false, true] {
            let mut rotation = KeyRotation::default();
            rotation.set_own(&own(&[1, 2]), Millis(0));
            rotation.set_peers(peers([(2, PeerKeyReport { is_down, ..report(&[1], 1) })]));
            rotation.decide(Millis(0));
            let late = Millis(10 * DEADLINE.0);
            assert!(rotation.decide(late).droppable.is_empty());

            rotation.set_silent([2].into());
            assert_eq!(rotation.decide(late).droppable, own(&[1]));
        }
    }

    #[test]
    fn a_peer_whose_daemon_dies_before_it_has_switched_is_not_cut_off() {
        let mut rotation = KeyRotation::default();
        rotation.set_own(&own(&[1, 2]), Millis(0));
        rotation.set_peers(peers([(2, PeerKeyReport { is_down: true, ..report(&[1, 2], 1) })]));
        rotation.saw_handshake(2, 2);
        let decision = rotation.decide(DEADLINE);
        assert_eq!((uses(&decision), decision.droppable), (vec![(2, 2)], own(&[])));
    }

    #[test]
    fn a_silent_peer_that_never_switches_holds_the_old_key_until_the_deadline() {
        let mut rotation = KeyRotation::default();
        rotation.set_silent([3].into());
        rotation.set_own(&own(&[1]), Millis(0));
        rotation.set_peers(peers([(2, report(&[1], 1)), (3, report(&[1], 1))]));
        rotation.decide(Millis(0));
        rotation.set_own(&own(&[1, 2]), Millis(5_000));
        rotation.set_peers(peers([(2, report(&[1, 2], 2)), (3, report(&[1], 1))]));
        rotation.saw_handshake(2, 2);
        let just_before = Millis(5_000 + DEADLINE.0 - 1);
        let decision = rotation.decide(just_before);
        assert_eq!((uses(&decision), decision.sends_with), (vec![(2, 2), (3, 1)], 1));
        assert!(decision.droppable.is_empty());
        assert_eq!(rotation.decide(Millis(just_before.0 + 1)).droppable, own(&[1]));
        rotation.set_own(&own(&[2]), just_before);
        let decision = rotation.decide(just_before);
        assert_eq!((uses(&decision), decision.sends_with), (vec![(2, 2)], 2));
        // The peer comes back, and is routed to without a handshake, as there is only one choice.
        rotation.set_peers(peers([(2, report(&[2], 2)), (3, report(&[1, 2], 1))]));
        assert_eq!(uses(&rotation.decide(just_before)), [(2, 2), (3, 2)]);
    }

    #[test]
    fn a_node_without_peers_drops_old_keys_at_once_and_one_without_keys_reports_none() {
        let mut rotation = KeyRotation::default();
        rotation.set_own(&own(&[4, 5]), Millis(0));
        let decision = rotation.decide(Millis(0));
        assert_eq!((decision.sends_with, decision.droppable), (5, own(&[4])));
        // A peer that has published no key doesn't block the rotation.
        rotation.set_peers(peers([(2, PeerKeyReport::default())]));
        let decision = rotation.decide(Millis(0));
        assert_eq!((decision.sends_with, decision.droppable), (5, own(&[4])));
        rotation.set_own(&own(&[]), Millis(0));
        assert_eq!(rotation.decide(Millis(0)).sends_with, 0);
    }

    #[test]
    fn a_handshake_with_a_key_that_was_replaced_does_not_count() {
        let mut rotation = KeyRotation::default();
        rotation.set_own(&own(&[1, 2]), Millis(0));
        rotation.set_peers(peers([(2, report(&[1, 2], 1))]));
        rotation.saw_handshake(2, 2);
        rotation.forget_handshake(2, 2);
        assert_eq!(uses(&rotation.decide(Millis(0))), [(2, 1)]);
        rotation.saw_handshake(2, 2);
        rotation.decide(Millis(0));
        rotation.forget_handshake(2, 2);
        assert_eq!(uses(&rotation.decide(Millis(0))), [(2, 2)], "there is no way back");
    }

    #[derive(Clone, Debug)]
    enum Event {
        Own(BTreeSet<u32>),
        Peer(u32, BTreeSet<u32>, u32),
        Gone(u32),
        Handshake(u32, u32),
        Wait(u64),
    }

    fn event() -> impl Strategy<Value = Event> {
        let generations = || prop::collection::btree_set(1u32..4, 0..3);
        prop_oneof![
            generations().prop_map(Event::Own),
            (2u32..6, generations(), 0u32..4).prop_map(|(n, keys, s)| Event::Peer(n, keys, s)),
            (2u32..6).prop_map(Event::Gone),
            (1u32..4, 2u32..6).prop_map(|(g, n)| Event::Handshake(g, n)),
            (0u64..100_000).prop_map(Event::Wait),
        ]
    }

    proptest! {
        #[test]
        fn a_used_key_is_shared_and_never_dropped_early(
            events in prop::collection::vec(event(), 1..60)
        ) {
            let mut rotation = KeyRotation::default();
            let mut now = 0;
            let mut known = BTreeMap::new();
            let mut mine = BTreeSet::new();
            for event in events {
                match event {
                    Event::Own(generations) => {
                        mine = generations;
                        rotation.set_own(&mine, Millis(now));
                    }
                    Event::Peer(number, keys, sends_with) => {
                        let peer = PeerKeyReport { keys, sends_with, is_down: false };
                        known.insert(number, peer);
                        rotation.set_peers(known.clone());
                    }
                    Event::Gone(number) => {
                        known.remove(&number);
                        rotation.set_peers(known.clone());
                    }
                    Event::Handshake(generation, number) => {
                        rotation.saw_handshake(generation, number)
                    }
                    Event::Wait(time) => now += time,
                }
                let decision = rotation.decide(Millis(now));
                for (number, output) in &known {
                    let used = decision.uses.get(number);
                    let common = output.keys.intersection(&mine).count();
                    prop_assert_eq!(used.is_some(), common > 0);
                    prop_assert!(
                        used.is_none_or(|g| output.keys.contains(g) && mine.contains(g))
                    );
                    prop_assert!(used.is_none_or(|g| *g >= decision.sends_with));
                }
                let newest = mine.iter().next_back();
                prop_assert!(newest.is_none_or(|newest| !decision.droppable.contains(newest)));
                for dropped in &decision.droppable {
                    let used = decision.uses.values().any(|used| used == dropped);
                    prop_assert!(!used, "no peer is silent");
                }
                let again = rotation.decide(Millis(now));
                prop_assert_eq!(again, decision, "asking changes nothing");
            }
        }
    }
}
