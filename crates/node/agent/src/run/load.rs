//! Sends the node's load reports, and its use of the services that may sleep.

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use wire::v1::node_message::Message as Out;
use wire::v1::{ManagerMessage, NodeMessage};

use super::Agent;
use crate::logs::LogUplink;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// A report isn't repeated in the next session, because its requests could be counted twice.
    pub(super) fn send_load(&mut self) {
        let report = (&*self.contact.links.load.reports.borrow_and_update()).into();
        if !self.is_congested() {
            self.send(Out::Load(report));
        }
    }

    pub(super) fn send_use(&mut self) {
        let uses = (&*self.contact.links.load.uses.borrow_and_update()).into();
        self.send(Out::Uses(uses));
    }

    /// Requests may have been waiting for a leader that can wake their service.
    pub(super) fn resend_use(&mut self) {
        if !self.contact.links.load.uses.borrow().is_empty() {
            self.send_use();
        }
    }
}
