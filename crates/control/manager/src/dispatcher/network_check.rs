//! Sends network check requests to nodes, and turns their bad path reports into conditions.
//!
//! A response is accepted once, and only from the node that was asked. The caller is told if the
//! node disconnects.

use std::collections::BTreeMap;

use base::Id;
use dispatch::is_down;
use interfaces::Clock;
use interfaces::store::Store;
use tokio::sync::oneshot;
use types::{BadPath, Condition, NetworkCheck, NetworkId, NodeId};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::run::Dispatcher;
use super::{CheckResult, DispatcherHandle, Message};

/// Callers limit their own requests to far fewer.
const QUESTIONS_MAX: usize = 1_024;

pub(super) type Questions = BTreeMap<Id, (NodeId, oneshot::Sender<CheckResult>)>;

/// A check request to one node.
pub(crate) struct Question {
    pub(crate) id: Id,
    pub(crate) node: NodeId,
    pub(crate) network: NetworkId,
    pub(crate) answer: oneshot::Sender<CheckResult>,
}

impl DispatcherHandle {
    /// Asks a node to check a network. Returns when it has responded or its session has ended.
    pub async fn check(&self, id: Id, node: NodeId, network: NetworkId) -> CheckResult {
        let (answer, answered) = oneshot::channel();
        let question = Question { id, node, network, answer };
        let _ = self.inbox.send(Message::Check(question)).await;
        answered.await.unwrap_or_else(|_| Err("its session with the managers is over".to_owned()))
    }

    /// The bad paths that nodes last reported to live peers. Only the leader knows them.
    #[must_use]
    pub fn bad_paths(&self) -> BTreeMap<NodeId, Vec<BadPath>> {
        self.bad_paths.borrow().clone()
    }
}

impl<S: Store, C: Clock> Dispatcher<S, C> {
    pub(super) fn ask(&mut self, question: Question) {
        let Question { id, node, network, answer } = question;
        self.questions.retain(|_, (_, waiting)| !waiting.is_closed());
        let session = self.sessions.get(&node).filter(|session| session.greeted);
        let message =
            v1::CheckNetwork { id: wire::bytes_of(id), network: wire::bytes_of(network.0) };
        let refused = match session {
            None => "it has no session with the managers",
            Some(_) if self.questions.len() >= QUESTIONS_MAX => "too many checks at a time",
            Some(session) if !session.send(Out::Check(message)) => "it does not take its messages",
            Some(_) => {
                self.questions.insert(id, (node, answer));
                return;
            }
        };
        let _ = answer.send(Err(refused.to_owned()));
    }

    pub(super) fn take_check(&mut self, node: NodeId, checked: v1::NetworkChecked) {
        let Ok(id) = wire::id::<Id>(&checked.id, "id") else { return };
        if self.questions.get(&id).is_none_or(|(asked, _)| *asked != node) {
            return;
        }
        let Some((_, answer)) = self.questions.remove(&id) else { return };
        let found = match checked.check {
            Some(check) => NetworkCheck::try_from(check).map_err(|fault| fault.to_string()),
            None => Err(checked.problem),
        };
        let _ = answer.send(found);
    }

    /// Fails the pending checks of this node.
    pub(super) fn drop_questions(&mut self, node: NodeId) {
        self.questions.retain(|_, (asked, _)| *asked != node);
    }

    /// Returns the condition for a node's bad paths, and publishes the paths. Peers that are
    /// suspected or down are left out, since the path isn't to blame.
    pub(super) fn path_condition(&self, node: NodeId) -> Option<Condition> {
        let bad = match self.sessions.get(&node) {
            None => Vec::new(),
            Some(session) => {
                let bad = session.bad_paths.iter().copied();
                bad.filter(|bad| !self.is_away(bad.node)).collect()
            }
        };
        let condition = dispatch::path_condition(&self.view, &bad);
        self.said.sees(node, bad);
        condition
    }

    fn is_away(&self, node: NodeId) -> bool {
        is_down(&self.view, node)
            || self.silence.is_silent(node)
            || self.sessions.get(&node).is_none_or(|session| !session.greeted)
    }
}
