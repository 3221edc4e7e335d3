//! Decides between two sessions that have the same node's certificate.
//!
//! Usually the first is dead: its host has rebooted or lost its connection. But the second may come
//! from a copy of the node's disk. An agent has one session at a time, so if the first session
//! answers a probe that was sent after the second arrived, there are two agents.

use base::Millis;
use interfaces::Clock;
use types::NodeId;
use types::limits::SUSPICION_PERIOD;
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::NodeLink;
use super::event_loop::Dispatcher;
use super::messages::message;

/// How long the first session must be silent before one from another address replaces it. A mistake
/// here would hand the node to its copy.
const OTHER_ADDRESS_SILENCE: Millis = Millis::from_secs(6);
/// A session that sends messages but receives none is replaced after this long.
const PROBE_TIMEOUT: Millis = Millis::from_secs(8);

/// A second session, which waits unread until the first has answered or failed.
pub(super) struct Contender {
    address: String,
    link: NodeLink,
    probe: u64,
    /// When the first session was probed for the first time.
    since: Millis,
}

impl Dispatcher {
    /// Opens the session, or holds it back while the node's current session is probed.
    pub(super) fn admit(&mut self, node: NodeId, address: String, link: NodeLink) {
        if self.sessions.get(&node).is_none_or(|known| !known.is_identified()) {
            return self.open_session(node, address, link);
        }
        let probe = self.handle.next_number();
        let since = self.contenders.get(&node).map_or(self.clock.monotonic(), |known| known.since);
        self.contenders.insert(node, Contender { address, link, probe, since });
        self.needs_tick.notify_one();
        self.send(node, Out::Probe(v1::Probe { id: probe }));
    }

    /// When a contender takes over, unless the first session answers.
    fn takeover_time(&self, node: NodeId, contender: &Contender) -> Millis {
        let Some(session) = self.sessions.get(&node) else { return Millis::ZERO };
        let is_same_host = session.address == contender.address;
        let silence = if is_same_host { SUSPICION_PERIOD } else { OTHER_ADDRESS_SILENCE };
        // An idle node wasn't expected to send anything until it was probed.
        let expected_from = session.idle_until.unwrap_or_default().min(contender.since);
        let silent_since = session.last_received.max(expected_from);
        Millis((silent_since.0 + silence.0).min(contender.since.0 + PROBE_TIMEOUT.0))
    }

    /// Opens the sessions whose predecessors have ended or stayed silent.
    pub(super) fn admit_contenders(&mut self) {
        let now = self.clock.monotonic();
        let due = self.contenders.iter().filter(|(node, it)| self.takeover_time(**node, it) <= now);
        for node in due.map(|(node, _)| *node).collect::<Vec<NodeId>>() {
            self.admit_contender(node);
        }
    }

    pub(super) fn admit_contender(&mut self, node: NodeId) {
        let contender = self.contenders.remove(&node);
        if let Some(contender) = contender.filter(|_| self.view.node(node).is_some()) {
            self.open_session(node, contender.address, contender.link);
        }
    }

    pub(super) fn handle_probe_reply(&mut self, node: NodeId, reply: v1::Probe) {
        if self.contenders.get(&node).is_none_or(|contender| contender.probe != reply.id) {
            return;
        }
        let Some(copy) = self.contenders.remove(&node) else { return };
        let other = self.sessions.get(&node).map(|it| it.address.clone()).unwrap_or_default();
        tracing::warn!(
            node.id = %node,
            original = other,
            copy = copy.address,
            "rejected a second host with the identity of a connected node"
        );
        let rejection = Out::Duplicate(v1::Duplicate { other, rejected: true });
        let _ = copy.link.tx.try_send(message(rejection));
        self.report_copy(node, copy.address);
    }

    /// Tells a node that a copy of it is running at `address`.
    pub(super) fn report_copy(&mut self, node: NodeId, address: String) {
        self.send(node, Out::Duplicate(v1::Duplicate { other: address, rejected: false }));
    }
}
