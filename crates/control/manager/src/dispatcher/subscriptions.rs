//! Passes log subscriptions and connection requests on to the nodes' sessions.

use std::collections::BTreeMap;

use interfaces::store::Store;
use types::{NodeId, TaskId};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::SubscribedNodes;
use super::event_loop::Dispatcher;
use crate::options::SUBSCRIPTIONS_MAX;

impl Dispatcher {
    pub(super) fn subscribe(
        &mut self,
        wanted: &v1::LogSubscription,
        tasks: &[TaskId],
    ) -> SubscribedNodes {
        let view = self.store.snapshot();
        let mut reached = SubscribedNodes::default();
        let Ok(id) = wire::id::<base::Id>(&wanted.id, "id") else { return reached };
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            return reached;
        }
        let mut by_node: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
        for task in tasks.iter().filter_map(|id| view.task(*id)) {
            if let Some(node) = task.node {
                by_node.entry(node).or_default().push(task.id);
            }
        }
        for (node, tasks) in by_node {
            let tasks = tasks.iter().map(|id| wire::id_bytes(id.0)).collect();
            let message = v1::LogSubscription { tasks, ..wanted.clone() };
            let session = self.sessions.get_mut(&node).filter(|session| session.has_hello);
            match session.is_some_and(|session| session.send(Out::Subscribe(message))) {
                true => reached.nodes.push(node),
                false => reached.unreachable.push(node),
            }
        }
        self.subscriptions.insert(id, reached.nodes.iter().copied().collect());
        reached
    }

    pub(super) fn call(&mut self, call: v1::Call, node: NodeId) -> Result<(), &'static str> {
        let session = self.sessions.get_mut(&node).filter(|session| session.has_hello);
        let session = session.ok_or("it is not connected to the managers")?;
        session.send(Out::Call(call)).then_some(()).ok_or("it is not reading its messages")
    }

    pub(super) fn unsubscribe(&mut self, id: base::Id) {
        for node in self.subscriptions.remove(&id).unwrap_or_default() {
            self.send(node, Out::Unsubscribe(v1::LogUnsubscribe { id: wire::id_bytes(id) }));
        }
    }
}
