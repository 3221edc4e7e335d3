//! Follows the network map, and derives from it what this node's proxy should serve.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use types::delivery::LoadOrders;
use types::web::{WebChanges, WebPart, key_id};
use types::{NetworkId, NetworkMapUpdate, ServiceId, TaskId};

#[derive(Debug, Default)]
pub(crate) struct DesiredState {
    /// A full network map has arrived. Until then, an earlier daemon's webd is left alone.
    pub is_known: bool,
    pub source: Option<Ipv4Addr>,
    pub orders: LoadOrders,
    parts: BTreeMap<String, Arc<WebPart>>,
    /// The keys of the parts that have changed since the last call of `take_changes`.
    unsent: BTreeSet<String>,
    mesh: Option<NetworkId>,
    /// The tasks in the routing mesh that take new connections.
    tasks: BTreeMap<(ServiceId, TaskId), IpAddr>,
    service_of: BTreeMap<TaskId, ServiceId>,
    /// The services that routes lead to.
    routed: BTreeSet<ServiceId>,
}

impl DesiredState {
    pub(crate) fn has_routes(&self) -> bool {
        // The routes' keys come last.
        self.parts.values().rev().any(|part| matches!(**part, WebPart::Route(_)))
    }

    pub(crate) fn key_ids(&self) -> BTreeMap<String, String> {
        let entry = |part: &Arc<WebPart>| match &**part {
            WebPart::Certificate { name, key, .. } => Some((name.clone(), key_id(key))),
            _ => None,
        };
        self.parts.values().filter_map(entry).collect()
    }

    pub(crate) fn apply(&mut self, update: &NetworkMapUpdate) {
        if update.full {
            let mut unsent = std::mem::take(&mut self.unsent);
            unsent.extend(self.parts.keys().cloned());
            *self = Self { is_known: true, unsent, ..Self::default() };
        }
        self.source = update.own.as_ref().map(|own| netplan::link_v4(own.number)).or(self.source);
        let mut touched = self.apply_endpoints(update);
        update.web.iter().for_each(|(key, part)| self.set(key.clone(), part.clone()));
        if !update.web.is_empty() {
            let mut routed = BTreeSet::<ServiceId>::new();
            for part in self.parts.values() {
                if let WebPart::Route(route) = &**part {
                    routed.extend(route.services().filter_map(|id| id.parse::<ServiceId>().ok()));
                }
            }
            touched.extend(routed.symmetric_difference(&self.routed));
            self.routed = routed;

            let order = |part: &Arc<WebPart>| match &**part {
                WebPart::Load { service, order } => Some((service.parse().ok()?, *order)),
                _ => None,
            };
            self.orders = self.parts.values().filter_map(order).collect();
        }
        for service in touched {
            let all = self.tasks.range((service, TaskId::MIN)..=(service, TaskId::MAX));
            let is_routed = self.routed.contains(&service);
            let tasks = all.take_while(|_| is_routed).map(|(key, at)| (key.1.to_string(), *at));
            let part = WebPart::Backends { service: service.to_string(), tasks: tasks.collect() };
            self.set(part.key(), is_routed.then(|| Arc::new(part)));
        }
    }

    /// Returns the services whose tasks may have changed.
    fn apply_endpoints(&mut self, update: &NetworkMapUpdate) -> BTreeSet<ServiceId> {
        let mut touched = BTreeSet::new();
        if self.mesh.take_if(|mesh| update.removed_networks.contains(mesh)).is_some() {
            self.tasks.clear();
            touched.extend(std::mem::take(&mut self.service_of).into_values());
        }
        self.mesh = update.networks.iter().find(|it| it.ingress).map(|it| it.id).or(self.mesh);
        let mesh = self.mesh;
        let changed = update.endpoints.iter().filter(|part| Some(part.network) == mesh);
        let removed = update.removed_endpoints.iter().filter(|key| Some(key.0) == mesh);
        for task in removed.map(|key| key.1).chain(changed.clone().map(|part| part.task)) {
            if let Some(service) = self.service_of.remove(&task) {
                self.tasks.remove(&(service, task));
                touched.insert(service);
            }
        }
        for part in changed.filter(|part| part.serving) {
            if let Some((service, address)) = part.service.zip(part.v4) {
                self.service_of.insert(part.task, service);
                self.tasks.insert((service, part.task), address.into());
                touched.insert(service);
            }
        }
        touched
    }

    fn set(&mut self, key: String, part: Option<Arc<WebPart>>) {
        if self.parts.get(&key) == part.as_ref() {
            return;
        }
        match part {
            Some(part) => self.parts.insert(key.clone(), part),
            None => self.parts.remove(&key),
        };
        self.unsent.insert(key);
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(crate) fn take_changes(&mut self, is_full: bool) -> WebChanges {
        let unsent = std::mem::take(&mut self.unsent);
        let keys = if is_full { self.parts.keys().cloned().collect() } else { unsent };
        keys.into_iter().map(|key| (key.clone(), self.parts.get(&key).cloned())).collect()
    }
}
