//! Obeys a leader only if it has everything that this node has seen, as `recovery` decides.
//!
//! The session with any other leader stays open, so that its `shoal status` can report the problem.
//! Meanwhile the node keeps doing what it did, and looks for the real leader.

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use recovery::{LeaderPosition, Obedience, Seen, Stamp};
use wire::v1::manager_message::Message as In;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, Connection};
use crate::db::{Batch, DbError};
use crate::logs::LogUplink;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Handles the first message of a session.
    pub(super) fn follow(&mut self, welcome: v1::Welcome) -> Result<(), DbError> {
        let v1::Welcome { epoch, incarnation, .. } = welcome;
        let leader = LeaderPosition { epoch, incarnation, stamp: welcome.stamp.map(to_stamp) };
        match self.seen().judge(&leader) {
            Obedience::Obey => self.obey(welcome, &leader)?,
            Obedience::Ignore => {
                self.set_heartbeat(welcome.heartbeat_ms);
                self.ignore(leader);
            }
            Obedience::Reject => {
                tracing::warn!(
                    "rejected the managers: this node belongs to another restore of the swarm"
                );
                self.close_session("the managers belong to another restore of the swarm");
            }
        }
        Ok(())
    }

    fn obey(&mut self, welcome: v1::Welcome, leader: &LeaderPosition) -> Result<(), DbError> {
        if (welcome.epoch, welcome.incarnation) != (self.stored.epoch, self.stored.incarnation) {
            self.enter_fork(leader)?;
        }
        if let Some(stamp) = welcome.stamp {
            self.set_ahead(false);
            if self.advance(welcome.epoch, to_stamp(stamp)) {
                self.save_node()?;
            }
        }

        self.search.stop();
        self.leader_check.abort_all();
        self.apply_welcome(welcome);
        if welcome.incarnation != 0 || welcome.awaits_survivors || self.has_survivors() {
            self.report_survivors();
        }
        self.learn_advertised_address();
        Ok(())
    }

    fn ignore(&mut self, leader: LeaderPosition) {
        let Connection::Up(session) = &mut self.connection else { return };
        tracing::warn!(
            manager = session.address,
            "ignoring the leader's orders, because it lacks changes that this node has seen"
        );
        session.outdated = Some(leader);
        self.set_ahead(true);

        // If there are other managers, their leader may give this node's leases to another node.
        let is_only_manager = self.managers.managers().len() <= 1;
        self.configure_heartbeats(|settings| settings.renews_leases = is_only_manager);
    }

    /// `true` if the message would change this node, and comes from a leader that is behind.
    pub(super) fn is_ignored(&self, message: &In) -> bool {
        let is_order = !matches!(
            message,
            In::Redirect(_)
                | In::Heartbeat(_)
                | In::HeartbeatRequest(_)
                | In::Probe(_)
                | In::Subscribe(_)
                | In::Unsubscribe(_)
                | In::Check(_)
                | In::Call(_)
        );
        is_order && matches!(&self.connection, Connection::Up(it) if it.outdated.is_some())
    }

    /// Starts a new session if an ignored order shows that the leader is no longer behind.
    pub(super) fn reconsider(&mut self, order: &In) {
        let Connection::Up(session) = &self.connection else { return };
        let Some(leader) = session.outdated else { return };
        let stamp = match order {
            In::Directive(directive) => directive.stamp.map(to_stamp),
            In::Assignments(tasks) => leader.stamp.map(|it| Stamp { index: tasks.index, ..it }),
            _ => None,
        };

        if stamp.is_some()
            && self.seen().judge(&LeaderPosition { stamp, ..leader }) == Obedience::Obey
        {
            self.close_session("the leader is no longer behind");
        }
    }

    /// This node's own manager may have been the leader that was behind. What the agent has seen
    /// there then says nothing about the real cluster.
    pub(super) fn follow_verified_managers(&mut self) -> Result<(), DbError> {
        let managers = self.verified_managers.borrow_and_update().clone();
        let orders = self.orders.borrow().clone();
        if orders.connected && !orders.is_ahead || orders.original.is_some() {
            return Ok(());
        }

        self.managers.learn(managers);
        self.stored.managers = self.managers.managers().to_vec();
        self.set_seen(Seen { stamp: Stamp::default(), ..self.seen() });
        self.save_node()?;

        self.orders.send_modify(|orders| orders.managers.clone_from(&self.stored.managers));
        self.managers.succeeded();
        self.close_session("this node's manager has found the others");
        Ok(())
    }

    /// Records an order that the node obeys. Returns `true` if more than the index has changed.
    pub(super) fn advance(&mut self, epoch: u64, stamp: Stamp) -> bool {
        let before = self.seen();
        let after = before.advanced(epoch, stamp);
        self.set_seen(after);
        Seen { stamp: Stamp { index: before.stamp.index, ..after.stamp }, ..after } != before
    }

    pub(super) fn seen(&self) -> Seen {
        let stored = &self.stored;
        let stamp =
            Stamp { term: stored.term, index: stored.index, node_version: stored.node_version };
        Seen { epoch: stored.epoch, incarnation: stored.incarnation, stamp }
    }

    pub(super) fn set_seen(&mut self, seen: Seen) {
        self.slices.set_order_index(seen.stamp.index, self.node.clock.monotonic());
        self.stored.epoch = seen.epoch;
        self.stored.incarnation = seen.incarnation;
        self.stored.term = seen.stamp.term;
        self.stored.index = seen.stamp.index;
        self.stored.node_version = seen.stamp.node_version;
    }

    pub(super) fn set_ahead(&self, is_ahead: bool) {
        self.orders
            .send_if_modified(|it| std::mem::replace(&mut it.is_ahead, is_ahead) != is_ahead);
    }

    pub(super) fn save_node(&self) -> Result<(), DbError> {
        self.db.write(&Batch { node: Some(self.stored.clone()), ..Batch::default() })
    }
}

pub(super) fn to_stamp(stamp: v1::OrderStamp) -> Stamp {
    Stamp { term: stamp.term, index: stamp.index, node_version: stamp.node_version }
}
