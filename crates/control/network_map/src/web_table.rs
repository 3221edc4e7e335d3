//! The proxy's part of the network map, in one version for each group of nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use slices::{EncodedPart, Item};
use state::{Snapshot, StateEvent, StoredObject};
use types::delivery::LoadOrder;
use types::web::WebPart;
use types::{Service, ServiceId};
use web::{WebAudience, WebPlan, WebWatch};

use crate::slice_table::{Feed, Place, SliceTable};

#[derive(Debug, Default)]
pub(super) struct WebTable {
    /// The parts that are in the table of slices, by key.
    parts: BTreeMap<WebAudience, BTreeMap<String, Arc<WebPart>>>,
    watch: WebWatch,
    deliveries: BTreeMap<ServiceId, DeliveryFacts>,
    pub(super) is_stale: bool,
    /// The parts have never been derived completely, because that fails.
    pub(super) is_missing: bool,
}

/// What a service's parts depend on besides its spec.
#[derive(Debug, Default, PartialEq, Eq)]
struct DeliveryFacts {
    order: Option<LoadOrder>,
    hold_index: Option<u64>,
    has_preview_tasks: bool,
    /// `None` unless an update changes the routes' ports.
    uses_old_ports: Option<bool>,
}

impl DeliveryFacts {
    fn of(view: &Snapshot, service: &Service) -> Option<Self> {
        let facts = view.isolate("load-orders", service.id, || Self {
            order: web::load_order(view, service),
            hold_index: service.hold().map(|hold| hold.index),
            has_preview_tasks: web::has_preview_tasks(service),
            uses_old_ports: web::uses_old_ports(view, service),
        });
        facts.filter(|facts| *facts != Self::default())
    }
}

impl WebTable {
    pub(super) fn mark(&mut self, view: &Snapshot, event: &StateEvent) {
        self.is_stale = self.is_stale
            || self.is_missing
            || self.watch.is_affected_by(view, event)
            || self.affects_delivery(view, event);
    }

    fn affects_delivery(&self, view: &Snapshot, event: &StateEvent) -> bool {
        match event {
            StateEvent::Service(id) => {
                let facts = view.service(*id).and_then(|it| DeliveryFacts::of(view, it));
                facts.as_ref() != self.deliveries.get(id)
            }
            StateEvent::Task { service, .. } => self.deliveries.get(service).is_some_and(|facts| {
                let now = || web::uses_old_ports(view, view.service(*service)?);
                facts.has_preview_tasks
                    || facts.uses_old_ports.is_some() && facts.uses_old_ports != now()
            }),
            _ => false,
        }
    }

    /// Derives the parts again, and puts those that have changed into the table.
    pub(super) fn refresh(&mut self, view: &Snapshot, table: &mut SliceTable) {
        self.is_stale = false;
        let is_first = self.is_missing || self.parts.is_empty();
        let derived = view.isolate("routes", StoredObject::Cluster, || self.derive(view, table));
        self.is_missing = is_first && derived.is_none();
    }

    fn derive(&mut self, view: &Snapshot, table: &mut SliceTable) {
        self.watch = WebWatch::new(view);
        let plan = WebPlan::new(view);

        let facts = view.services().filter_map(|it| Some((it.id, DeliveryFacts::of(view, it)?)));
        self.deliveries = facts.collect();
        let services = self.deliveries.keys().filter_map(|id| view.service(*id));
        let for_all: Vec<_> = services.flat_map(|it| web::delivery_parts(view, it)).collect();

        for audience in WebAudience::ALL {
            let parts = plan.parts(view, audience).into_iter().chain(for_all.iter().cloned());
            let parts: BTreeMap<String, WebPart> = parts.map(|part| (part.key(), part)).collect();
            let known = self.parts.entry(audience).or_default();

            for (key, _) in known.extract_if(.., |key, _| !parts.contains_key(key)) {
                publish(table, audience, &key, None);
            }
            for (key, part) in parts {
                if known.get(&key).is_none_or(|known| **known != part) {
                    let part = Arc::new(part);
                    publish(table, audience, &key, Some(&part));
                    known.insert(key, part);
                }
            }
        }
    }
}

fn publish(table: &mut SliceTable, audience: WebAudience, key: &str, part: Option<&Arc<WebPart>>) {
    let id = slices::web_part_id(key);
    let place = Place { feed: Feed::Web(audience), item: Item::Web(id) };
    table.put(place, id, part.map(|part| EncodedPart::web(key, part)));
}
