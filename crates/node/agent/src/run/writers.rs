//! Reports the holders of writable data that aren't assigned tasks, so that the managers keep tasks
//! on other nodes away from that data.

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use types::limits;
use wire::agent_v1::StoredTask;
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, Connection};
use crate::logs::LogUplink;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Call this once a set of assignments is applied. The first one makes the report due, and a
    /// later one only if it may have changed which tasks are unknown.
    pub(super) fn follow_assigned_writers(&mut self, may_differ: bool) {
        if let Connection::Up(session) = &mut self.connection
            && (!std::mem::replace(&mut session.has_assignments, true) || may_differ)
        {
            self.report_writers();
        }
    }

    /// Sends the report, unless the session has it already.
    pub(super) fn report_writers(&mut self) {
        if !matches!(&self.connection, Connection::Up(session) if session.has_assignments) {
            return;
        }
        let is_known = |id| self.tasks.contains_key(&id) && !self.is_survivor(id);
        let found = self.node.runtime.unknown_writers(&is_known);
        let writers = found.iter().take(limits::UNKNOWN_WRITERS_PER_NODE_MAX).map(Into::into);
        let report = v1::WriterReport { writers: writers.collect() };

        if let Connection::Up(session) = &mut self.connection
            && session.sent_writers.as_ref() != Some(&report)
        {
            session.sent_writers = Some(report.clone());
            self.send(Out::Writers(report));
        }
    }

    /// The only manager's stored tasks may come from an older copy of its disk. One that has yet to
    /// start on writable data waits until this node's own manager has assigned it again.
    pub(super) fn hold_stored_task(&self, stored: &mut StoredTask) {
        let is_only_manager =
            self.own_address.is_some() && self.stored.managers == self.own_address.as_slice();
        if let Some(assignment) = &mut stored.assignment
            && assignment.data_claim.is_some()
            && is_only_manager
        {
            let reason = "waiting for this node's manager".to_owned();
            assignment.start_hold = Some(v1::StartHold { reason, needs_user: false });
        }
    }
}
