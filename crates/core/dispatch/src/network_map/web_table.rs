//! The proxy's part of the network map, in one version for each group of nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use state::{Snapshot, StateEvent, StoredObject};
use types::delivery::LoadOrder;
use types::web::{WebChanges, WebPart};
use types::{Service, ServiceId};
use web::{WebAudience, WebPlan, WebWatch};

/// All parts by key. Sessions share the version that they were last sent.
#[derive(Clone, Debug, Default)]
pub(super) struct WebParts {
    /// No other content in the table has had this number. Zero has no parts.
    pub(super) version: u64,
    parts: Arc<BTreeMap<String, Arc<WebPart>>>,
}

impl WebParts {
    pub(super) fn changes_since(&self, before: &Self) -> WebChanges {
        let removed = before.parts.keys().filter(|key| !self.parts.contains_key(*key));
        let changed = self.parts.iter().filter(|(key, part)| before.parts.get(*key) != Some(part));
        let changed = changed.map(|(key, part)| (key.clone(), Some(Arc::clone(part))));
        removed.map(|key| (key.clone(), None)).chain(changed).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct WebTable {
    parts: BTreeMap<WebAudience, WebParts>,
    last_version: u64,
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

    /// Derives the parts again. Returns `true` if they have changed.
    pub(super) fn refresh(&mut self, view: &Snapshot) -> bool {
        self.is_stale = false;
        let is_first = self.is_missing || self.parts.is_empty();
        let has_changed = view.isolate("routes", StoredObject::Cluster, || self.derive(view));

        let was_missing =
            std::mem::replace(&mut self.is_missing, is_first && has_changed.is_none());
        has_changed.is_some_and(|has_changed| has_changed || was_missing)
    }

    fn derive(&mut self, view: &Snapshot) -> bool {
        self.watch = WebWatch::new(view);
        let plan = WebPlan::new(view);

        let facts = view.services().filter_map(|it| Some((it.id, DeliveryFacts::of(view, it)?)));
        self.deliveries = facts.collect();
        let services = self.deliveries.keys().filter_map(|id| view.service(*id));
        let for_all: Vec<_> = services.flat_map(|it| web::delivery_parts(view, it)).collect();

        let mut has_changed = false;
        for audience in WebAudience::ALL {
            let known = self.parts.entry(audience).or_default();
            // Unchanged parts keep their allocation, so comparing them for each session is cheap.
            let share = |part: WebPart| {
                let key = part.key();
                let same = known.parts.get(&key).filter(|known| ***known == part).cloned();
                (key, same.unwrap_or_else(|| Arc::new(part)))
            };
            let parts = plan.parts(view, audience).into_iter().chain(for_all.iter().cloned());
            let parts: BTreeMap<_, _> = parts.map(share).collect();
            if parts != *known.parts {
                self.last_version += 1;
                *known = WebParts { version: self.last_version, parts: Arc::new(parts) };
                has_changed = true;
            }
        }
        has_changed
    }

    pub(super) fn get(&self, audience: WebAudience) -> Option<&WebParts> {
        self.parts.get(&audience)
    }
}
