//! Sends network check requests to nodes, and turns their bad path reports into conditions.
//!
//! A response is accepted once, and only from the node that was asked. The caller is told if the
//! node disconnects.

use std::collections::BTreeMap;

use base::Id;
use dispatch::{ReachabilityProblems, is_down};
use interfaces::Clock;
use tokio::sync::oneshot;
use types::limits::IDLE_BEAT_PERIOD_MAX;
use types::{BadPath, NetworkCheck, NetworkId, NodeCondition, NodeId};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::event_loop::Dispatcher;
use super::session::Session;
use super::{CheckResult, DispatcherCommand, DispatcherHandle};

/// Callers limit their own requests to far fewer.
const PENDING_CHECKS_MAX: usize = 1_024;
/// How late the heartbeat of a healthy idle node may be.
const LATENESS_MS: u64 = 250;

pub(super) type PendingChecks = BTreeMap<Id, (NodeId, oneshot::Sender<CheckResult>)>;

/// A check request to one node.
pub(crate) struct PendingCheck {
    pub(crate) id: Id,
    pub(crate) node: NodeId,
    pub(crate) network: NetworkId,
    pub(crate) reply: oneshot::Sender<CheckResult>,
}

impl DispatcherHandle {
    /// Asks a node to check a network. Returns when it has responded or its session has ended.
    pub async fn check(&self, id: Id, node: NodeId, network: NetworkId) -> CheckResult {
        let (reply, responded) = oneshot::channel();
        let question = PendingCheck { id, node, network, reply };
        let _ = self.inbox.send(DispatcherCommand::Check(question)).await;
        responded.await.unwrap_or_else(|_| Err("it disconnected from the managers".to_owned()))
    }

    /// The bad paths that nodes last reported to live peers. Only the leader knows them.
    #[must_use]
    pub fn bad_paths(&self) -> BTreeMap<NodeId, Vec<BadPath>> {
        self.bad_paths.borrow().clone()
    }

    /// Everything that nodes report which keeps services from being reached.
    pub(crate) fn reachability<'a>(&self, view: &'a state::Snapshot) -> ReachabilityProblems<'a> {
        let failed = self.failed_requests.borrow().clone();
        let problems = ReachabilityProblems::new(view, self.bad_paths());
        problems.with_failed_requests(failed).with_web_plan(self.checked_web_plan(view))
    }

    /// Returns `None` if deriving the plan panics, which must not keep problems from being listed.
    pub(crate) fn checked_web_plan(&self, view: &state::Snapshot) -> Option<web::WebPlan> {
        view.isolate("web-plan", state::StoredObject::Cluster, || self.web_plan.of(view))
    }
}

impl Dispatcher {
    pub(super) fn request_check(&mut self, question: PendingCheck) {
        let PendingCheck { id, node, network, reply } = question;
        self.pending_checks.retain(|_, (_, waiting)| !waiting.is_closed());
        let session = self.sessions.get_mut(&node).filter(|session| session.has_hello);
        let message =
            v1::CheckNetwork { id: wire::id_bytes(id), network: wire::id_bytes(network.0) };
        let rejected = match session {
            None => "it is not connected to the managers",
            Some(_) if self.pending_checks.len() >= PENDING_CHECKS_MAX => {
                "too many concurrent checks"
            }
            Some(session) => {
                if session.send(Out::Check(message)) {
                    self.pending_checks.insert(id, (node, reply));
                    return;
                }
                "it is not reading its messages"
            }
        };
        let _ = reply.send(Err(rejected.to_owned()));
    }

    pub(super) fn handle_check_result(&mut self, node: NodeId, checked: v1::NetworkChecked) {
        let Ok(id) = wire::id::<Id>(&checked.id, "id") else { return };
        if self.pending_checks.get(&id).is_none_or(|(requested, _)| *requested != node) {
            return;
        }
        let Some((_, response)) = self.pending_checks.remove(&id) else { return };
        let found = match checked.check {
            Some(check) => NetworkCheck::try_from(check).map_err(|fault| fault.to_string()),
            None => Err(checked.problem),
        };
        let _ = response.send(found);
    }

    /// Fails the pending checks of this node.
    pub(super) fn cancel_checks(&mut self, node: NodeId) {
        self.pending_checks.retain(|_, (requested, _)| *requested != node);
    }

    /// Returns the condition for a node's bad paths, and publishes the paths. Peers that are
    /// suspected or down are left out, since the path isn't to blame.
    pub(super) fn path_condition(&self, node: NodeId) -> Option<NodeCondition> {
        let bad = match self.sessions.get(&node) {
            None => Vec::new(),
            Some(session) => {
                let bad = session.bad_paths.iter().copied();
                bad.filter(|bad| !self.is_suspected_or_down(bad.node)).collect()
            }
        };
        let condition = dispatch::path_condition(&self.view, &bad);
        self.published.set_bad_paths(node, bad);
        condition
    }

    fn is_suspected_or_down(&self, node: NodeId) -> bool {
        // A path is reported sooner than an idle node at its end is suspected.
        let overdue = self.clock.monotonic().0.saturating_sub(IDLE_BEAT_PERIOD_MAX.0 + LATENESS_MS);
        let is_heard = |session: &Session| session.has_hello && session.last_received.0 >= overdue;
        is_down(&self.view, node)
            || self.liveness.is_silent(node)
            || !self.sessions.get(&node).is_some_and(is_heard)
    }
}
