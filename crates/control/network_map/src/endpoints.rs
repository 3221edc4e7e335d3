//! Publishes tasks and standalone containers as endpoints of their networks.

use slices::{EncodedPart, Endpoint, Item};
use state::{Snapshot, StoredObject};
use types::{NetworkId, NodeId, TaskId};

use crate::slice_table::{Feed, Place};
use crate::versions::TaskVersion;
use crate::{NetworkMap, STEP, Urgency, parts};

/// Where a task's endpoints are published.
#[derive(Debug)]
pub(crate) struct PublishedTask {
    pub(crate) node: NodeId,
    /// The slice has the same name on each network.
    pub(crate) item: Item,
    pub(crate) networks: Vec<NetworkId>,
    /// `None` for a standalone container.
    pub(crate) version: Option<TaskVersion>,
}

impl NetworkMap {
    /// Returns the node's tasks and standalone containers that have endpoints.
    pub(crate) fn published_on(&self, view: &Snapshot, node: NodeId) -> Vec<TaskId> {
        let external = view.external_endpoints_on_node(node).map(|endpoint| endpoint.id);
        let all = view.task_ids_on_node(node).chain(external);
        all.filter(|task| self.tasks.contains_key(task)).collect()
    }

    pub(crate) fn refresh_endpoints_on(&mut self, view: &Snapshot, node: NodeId) {
        self.published_on(view, node).into_iter().for_each(|task| self.refresh_task(view, task));
    }

    pub(crate) fn refresh_task(&mut self, view: &Snapshot, id: TaskId) {
        view.isolate(STEP, StoredObject::Task(id), || self.derive_task(view, id));
    }

    fn derive_task(&mut self, view: &Snapshot, id: TaskId) {
        let mut new = parts::locate(view, id);
        if let Some(new) = &mut new {
            new.networks.retain(|network| self.networks.contains_key(network));
        }
        let new = new.filter(|new| !new.networks.is_empty());
        match (&new, self.tasks.contains_key(&id)) {
            (Some(_), false) => self.hostnames.insert(view, id),
            (Some(_), true) => {}
            (None, _) => self.hostnames.remove(id),
        }

        // Everything that reads the task comes first, so that a panic leaves the old parts intact.
        let mut parts = Vec::new();
        for (task, &network) in new.iter().flat_map(|it| it.networks.iter().map(move |n| (it, n))) {
            if let Some(place) = self.place_of(task, network) {
                parts.push((place, self.encode_endpoint(view, network, id)));
            }
        }

        let old = self.tasks.remove(&id);
        self.count_endpoints(view, old.as_ref(), new.as_ref());
        if let Some(old) = &old {
            let has_closed = view.task(id).is_some_and(|task| task.status.has_closed_connections);
            let places = old.networks.iter().filter_map(|network| self.place_of(old, *network));
            let left = Vec::from_iter(places.filter(|it| parts.iter().all(|(new, _)| new != it)));
            for place in left {
                self.table.put(place, id.0, None);
                if has_closed {
                    self.table.log_closed(place.feed, id);
                }
            }
        }

        // A standalone container only starts once its node has the endpoint.
        let is_awaited = new.as_ref().is_some_and(|new| new.version.is_none());
        for (place, part) in parts {
            let urgency = |usual| if is_awaited { Urgency::Urgent } else { usual };
            self.table.put_with(place, id.0, part, urgency);
        }
        let [before, after] = [&old, &new].map(|task| task.as_ref().and_then(|it| it.version));
        self.tasks.extend(new.map(|new| (id, new)));

        if self.versions.replace(before, after)
            && let Some(TaskVersion { service, .. }) = after.or(before)
        {
            view.isolate(STEP, service, || self.derive_service(view, service));
        }
    }

    /// New endpoints are counted first, so that a node that stays on a network never leaves it.
    fn count_endpoints(
        &mut self,
        view: &Snapshot,
        old: Option<&PublishedTask>,
        new: Option<&PublishedTask>,
    ) {
        if let Some(new) = new {
            new.networks.iter().for_each(|network| self.add_endpoint(view, *network, new.node));
        }
        if let Some(old) = old {
            old.networks.iter().for_each(|network| self.remove_endpoint(view, *network, old.node));
        }
    }

    /// On a per-node network, a node only needs its own standalone containers.
    fn place_of(&self, task: &PublishedTask, network: NetworkId) -> Option<Place> {
        let feed = match (self.networks.get(&network)?.is_per_node, task.item) {
            (false, _) => Feed::Network(network),
            (true, Item::Endpoints(None, _)) => Feed::Local(network, task.node),
            (true, _) => return None,
        };
        Some(Place { feed, item: task.item })
    }

    fn encode_endpoint(
        &self,
        view: &Snapshot,
        network: NetworkId,
        id: TaskId,
    ) -> Option<EncodedPart> {
        let is_ingress = self.ingress == Some(network);
        let mut part = parts::endpoint(view, network, is_ingress, id)?;

        // Nobody looks up names on the ingress network, whose endpoints are sent to every node.
        let mut name = None;
        if !is_ingress {
            self.hostnames.add_to(&mut part);
            name = parts::task_name(view, id);
        }

        let version = view.external_endpoint(id).map_or(0, |endpoint| endpoint.version);
        Some(EncodedPart::endpoint(&Endpoint { part, version }, name))
    }
}
