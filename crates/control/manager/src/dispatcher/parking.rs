//! Parks the sessions that must get no orders: that of a node whose release is too old, and all of
//! them while the state awaits an upgrade.
//!
//! A parked node gets no welcome, and its reports are ignored. Its heartbeats are still answered,
//! so it isn't marked as down, and its tasks keep their leases.

use std::collections::BTreeSet;

use base::Millis;
use cluster::Release;
use interfaces::Clock;
use types::NodeId;
use types::limits::OLDEST_PEER_LEVEL;
use wire::v1;

use super::event_loop::Dispatcher;

/// An old release may drop a session that isn't welcomed, and pause.
pub(super) const PARKED_GRACE: Millis = Millis::from_secs(60);

impl Dispatcher {
    /// Records the node's release. Returns `true` if that has parked its session.
    pub(super) fn park_if_needed(&mut self, node: NodeId, hello: &v1::Hello) -> bool {
        let is_supported = hello.format_level >= OLDEST_PEER_LEVEL;
        let release = if is_supported { Release::Supported } else { Release::TooOld };
        let known = self.handle.releases.lock().insert(node, release);
        if is_supported && !self.awaits_upgrade {
            return false;
        }

        if !is_supported && known != Some(release) {
            let name = self.view.node_name(node);
            tracing::warn!(node.id = %node, name, "refusing a node whose release is too old");
        }
        // The stored level keeps new tasks away from the node.
        if let Some(description) = hello.description.clone().filter(|_| !self.awaits_upgrade) {
            self.handle_description(node, description);
        }
        self.sessions.entry(node).and_modify(|session| session.is_parked = true);
        self.allow_renewals_if_safe(node);
        true
    }

    /// Keeps the leases of a node whose release has no separate stream for heartbeats.
    pub(super) fn answer_in_session(&mut self, node: NodeId, beat: v1::Heartbeat) {
        let Some(session) = self.sessions.get(&node) else { return };
        let reply = self.handle.responder.answer(node, session.number, beat);
        if let Some(reply) = reply.and_then(|reply| reply.message) {
            self.send(node, reply);
        }
    }

    /// Returns the nodes that hold up an upgrade and are silent. It only stops waiting for those
    /// whose grace period has passed, because the others may just be restarting.
    pub(super) fn give_up_silent_upgrades(&mut self) -> BTreeSet<NodeId> {
        self.liveness.update_overdue(&self.view, self.clock.monotonic());
        let is_silent =
            |node: &NodeId| !self.sessions.contains_key(node) || self.liveness.is_silent(*node);

        let mut releases = self.handle.releases.lock();
        let awaited = cluster::awaited_upgrades(&self.view, &releases).map(|node| node.id);
        let silent = BTreeSet::from_iter(awaited.filter(is_silent));
        let overdue = silent.intersection(self.liveness.overdue());
        releases.extend(overdue.map(|node| (*node, Release::GivenUp)));
        silent
    }
}
