//! Passes log subscriptions and connection requests on to the nodes' sessions.

use types::NodeId;
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::event_loop::Dispatcher;
use super::{NodeSubscriptions, SubscribedNodes};
use crate::options::subscriptions_max;

pub(super) struct OpenSubscription {
    follows: bool,
    nodes: Vec<NodeId>,
}

impl Dispatcher {
    pub(super) fn subscribe(&mut self, wanted: NodeSubscriptions) -> SubscribedNodes {
        let mut reached = SubscribedNodes::default();
        let Some(first) = wanted.values().next() else { return reached };
        let Ok(id) = wire::id::<base::Id>(&first.id, "id") else { return reached };
        let follows = first.for_follower;
        let alike = self.subscriptions.values().filter(|open| open.follows == follows);
        if alike.count() >= subscriptions_max(follows) {
            return SubscribedNodes { is_refused: true, ..reached };
        }

        for (node, message) in wanted {
            let session = self.sessions.get_mut(&node).filter(|session| session.has_hello);
            match session.is_some_and(|session| session.send(Out::Subscribe(message))) {
                true => reached.nodes.push(node),
                false => reached.unreachable.push(node),
            }
        }
        self.subscriptions.insert(id, OpenSubscription { follows, nodes: reached.nodes.clone() });
        reached
    }

    pub(super) fn call(&mut self, call: v1::Call, node: NodeId) -> Result<(), &'static str> {
        let session = self.sessions.get_mut(&node).filter(|session| session.has_hello);
        let session = session.ok_or("it is not connected to the managers")?;
        session.send(Out::Call(call)).then_some(()).ok_or("it is not reading its messages")
    }

    pub(super) fn unsubscribe(&mut self, id: base::Id) {
        for node in self.subscriptions.remove(&id).into_iter().flat_map(|open| open.nodes) {
            self.send(node, Out::Unsubscribe(v1::LogUnsubscribe { id: wire::id_bytes(id) }));
        }
    }
}
