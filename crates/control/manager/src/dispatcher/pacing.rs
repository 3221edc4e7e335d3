//! Tells each node when to send its next heartbeat.
//!
//! A node that is in use must be suspected within seconds of a failure, so it sends one every
//! second. Nothing depends on an idle node, which may wait longer until it is needed again.
//!
//! A heartbeat per second from thousands of nodes would keep the leader busy. In a large cluster,
//! nodes therefore send half as many, and tasks only count as use if they have a network.

use base::Millis;
use interfaces::Clock;
use state::Snapshot;
use types::NodeId;
use types::limits::{BEAT_PERIOD_MAX, HEARTBEAT_DEFAULT, IDLE_BEAT_PERIOD_MAX};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::event_loop::Dispatcher;
use super::liveness::down_grace;
use super::session::Session;

/// A cluster with more nodes is large.
const FREQUENT_NODES_MAX: usize = 500;
/// With this period, a node that has failed is suspected after four seconds at the latest.
const LARGE_CLUSTER_PERIOD: Millis = Millis::from_secs(2);

pub(super) fn is_large(view: &Snapshot) -> bool {
    view.node_count() > FREQUENT_NODES_MAX
}

fn period_in_use(view: &Snapshot) -> Millis {
    if is_large(view) { LARGE_CLUSTER_PERIOD } else { BEAT_PERIOD_MAX }
}

/// `true` if the node was told to wait longer than a node that is in use.
pub(super) fn is_idle(view: &Snapshot, session: &Session) -> bool {
    session.heartbeat_period > period_in_use(view)
}

impl Dispatcher {
    /// Works out how long the node may wait between heartbeats, for the replies from now on.
    pub(super) fn refresh_heartbeat_period(&self, node: NodeId) -> Millis {
        let configured = self.view.cluster().map_or(HEARTBEAT_DEFAULT, |it| it.spec.heartbeat());
        // A node that misses one heartbeat must not count as down.
        let tolerated = Millis(down_grace(&self.view).0 / 3).max(BEAT_PERIOD_MAX);
        let period = configured.min(self.longest_period(node)).min(tolerated);
        self.handle.responder.set_period(node, period);
        period
    }

    fn longest_period(&self, node: NodeId) -> Millis {
        // Any node may be needed as a volume's standby.
        let is_in_use = self.volumes.is_in_use()
            || self.networks.has_endpoints_for(node)
            || !is_large(&self.view) && self.view.usage(node).tasks > 0;
        let orders = self.sessions.get(&node).and_then(|session| session.sent_volumes.as_ref());
        let has_volumes = orders.is_some_and(|sent| !sent.orders.is_empty());
        let has_address =
            self.view.cluster().is_some_and(|it| !it.floating_orders(node).is_empty());
        if self.managers.contains(&node) || has_volumes || has_address {
            BEAT_PERIOD_MAX
        } else if is_in_use {
            period_in_use(&self.view)
        } else {
            IDLE_BEAT_PERIOD_MAX
        }
    }

    /// Asks the node for a heartbeat if it may no longer wait as long as it was told to.
    pub(super) fn wake_if_needed(&mut self, node: NodeId) {
        let longest = self.refresh_heartbeat_period(node);
        let session = self.sessions.get(&node).filter(|session| session.idle_until.is_some());
        if session.is_none_or(|session| session.heartbeat_period <= longest) {
            return;
        }
        let now = self.clock.monotonic();
        let idle_until = self.sessions.get_mut(&node).and_then(|session| session.idle_until.take());
        if idle_until.is_some_and(|until| until > now) {
            self.expect_heartbeat_from(node, now);
        }
        self.send(node, Out::HeartbeatRequest(v1::HeartbeatRequest {}));
    }

    /// Restarts the timers that measure the node's silence, because it has sent a message.
    pub(super) fn record_contact(&mut self, node: NodeId) {
        let now = self.clock.monotonic();
        let is_parked = self.sessions.get(&node).is_some_and(|session| session.is_parked);
        let least = if is_parked { super::parking::PARKED_GRACE } else { Millis::ZERO };
        self.liveness.record_contact(node, down_grace(&self.view).max(least), now);
        let idle_until = self.sessions.get(&node).and_then(|session| session.idle_until);
        self.expect_heartbeat_from(node, now.max(idle_until.unwrap_or_default()));
    }

    /// Counts the node's silence from `since`, which for an idle node is in the future.
    fn expect_heartbeat_from(&mut self, node: NodeId, since: Millis) {
        self.liveness.expect_heartbeat(node, since, self.clock.monotonic());
        self.flush_if_suspects_are_stale();
        self.handle.volumes.send_modify(|facts| _ = facts.last_heard.insert(node, since));
    }
}
