//! The proxy's part of the network map, in one version for each group of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slices::{EncodedPart, Item};
use state::{Snapshot, StateEvent, StoredObject};
use types::delivery::LoadOrder;
use types::web::WebPart;
use types::{Service, ServiceId};
use web::{WebAudience, WebPlan};

use crate::slice_table::{Feed, Place, SliceTable};
use crate::{SharedWebPlan, Urgency};

#[derive(Debug, Default)]
pub(super) struct WebTable {
    pub(super) plans: SharedWebPlan,
    /// The plan whose parts are in the table of slices. `None` until that has succeeded once.
    published: Option<WebPlan>,
    /// The keys of the parts that each source has in the table.
    keys: BTreeMap<Source, BTreeSet<(WebAudience, String)>>,
    deliveries: BTreeMap<ServiceId, DeliveryFacts>,
    changed_deliveries: BTreeSet<ServiceId>,
    /// The format level and the settings decide what is measured for every service.
    has_new_settings: bool,
    pub(super) is_stale: bool,
    /// The parts have never been derived completely, because that fails.
    pub(super) is_missing: bool,
}

/// What a set of parts is derived from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Host(String),
    Delivery(ServiceId),
    Passthrough,
}

/// What a service's parts depend on besides its spec.
#[derive(Debug, Default, PartialEq, Eq)]
struct DeliveryFacts {
    order: Option<LoadOrder>,
    has_preview_tasks: bool,
    /// `None` unless an update changes the routes' ports.
    uses_old_ports: Option<bool>,
}

impl DeliveryFacts {
    fn of(view: &Snapshot, service: &Service) -> Option<Self> {
        let facts = view.isolate("load-orders", service.id, || Self {
            order: web::load_order(view, service),
            has_preview_tasks: web::has_preview_tasks(service),
            uses_old_ports: web::uses_old_ports(view, service),
        });
        facts.filter(|facts| *facts != Self::default())
    }
}

impl WebTable {
    pub(super) fn mark(&mut self, view: &Snapshot, event: &StateEvent) {
        self.has_new_settings |= *event == StateEvent::Cluster;
        self.changed_deliveries.extend(self.changed_delivery(view, event));
        self.is_stale = self.is_stale
            || self.is_missing
            || WebPlan::may_change_with(event)
            || !self.changed_deliveries.is_empty();
    }

    fn changed_delivery(&self, view: &Snapshot, event: &StateEvent) -> Option<ServiceId> {
        match *event {
            StateEvent::Service(id) => Some(id),
            StateEvent::Task { service, .. } => {
                let facts = self.deliveries.get(&service)?;
                let now = || web::uses_old_ports(view, view.service(service)?);
                let has_moved = || facts.uses_old_ports.is_some() && facts.uses_old_ports != now();
                (facts.has_preview_tasks || has_moved()).then_some(service)
            }
            _ => None,
        }
    }

    /// Puts the parts into the table that may have changed.
    pub(super) fn refresh(&mut self, view: &Snapshot, table: &mut SliceTable) {
        self.is_stale = false;
        view.isolate("routes", StoredObject::Cluster, || self.derive(view, table));
        self.is_missing = self.published.is_none();
    }

    /// The changes are only forgotten at the end, so they are tried again after a panic.
    fn derive(&mut self, view: &Snapshot, table: &mut SliceTable) {
        let plan = self.plans.of(view);
        let policy = plan.key_policy(view);
        for host in plan.changed_hosts(view, &self.published.clone().unwrap_or_default()) {
            let parts = |audience| plan.host_parts(view, &policy, &host, audience);
            self.publish(table, Source::Host(host.clone()), parts);
        }
        self.publish(table, Source::Passthrough, |it| Vec::from_iter(plan.passthrough(view, it)));

        if self.has_new_settings || self.published.is_none() {
            self.changed_deliveries.extend(view.services().map(|service| service.id));
        }
        // The plan has just looked at these services' tasks, and the facts must agree with it.
        let changing_ports = self.deliveries.iter().filter(|(_, it)| it.uses_old_ports.is_some());
        self.changed_deliveries.extend(changing_ports.map(|(id, _)| *id));
        for id in self.changed_deliveries.clone() {
            self.publish_delivery(view, table, id);
        }

        self.changed_deliveries.clear();
        self.has_new_settings = false;
        self.published = Some(plan);
    }

    fn publish_delivery(&mut self, view: &Snapshot, table: &mut SliceTable, id: ServiceId) {
        let service = view.service(id);
        let facts = service.and_then(|service| DeliveryFacts::of(view, service));
        let parts = service.filter(|_| facts.is_some()).map(|it| web::delivery_parts(view, it));
        self.publish(table, Source::Delivery(id), |_| parts.clone().unwrap_or_default());

        match facts {
            Some(facts) => self.deliveries.insert(id, facts),
            None => self.deliveries.remove(&id),
        };
    }

    /// Replaces a source's parts for every audience.
    fn publish(
        &mut self,
        table: &mut SliceTable,
        source: Source,
        parts_for: impl Fn(WebAudience) -> Vec<WebPart>,
    ) {
        let mut new = BTreeMap::new();
        for audience in WebAudience::ALL {
            for part in parts_for(audience) {
                let key = part.key();
                new.insert((audience, key), Arc::new(part));
            }
        }

        let old = self.keys.remove(&source).unwrap_or_default();
        if !new.is_empty() {
            self.keys.insert(source, new.keys().cloned().collect());
        }
        for (audience, key) in old.iter().filter(|key| !new.contains_key(*key)) {
            put(table, *audience, key, None);
        }
        for ((audience, key), part) in new {
            put(table, audience, &key, Some(part));
        }
    }
}

fn put(table: &mut SliceTable, audience: WebAudience, key: &str, part: Option<Arc<WebPart>>) {
    let id = slices::web_part_id(key);
    let place = Place { feed: Feed::Web(audience), item: Item::Web(id) };
    let least = part.as_deref().map_or(Urgency::Urgent, Urgency::of_new_web_part);
    let encoded = part.map(|part| EncodedPart::web(key, &part));
    table.put_with(place, id, encoded, |usual| usual.max(least));
}
