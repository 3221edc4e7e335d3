//! The proxy's part of the network map, in one version for each group of nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use state::{Snapshot, StateEvent, StoredObject};
use types::web::{WebChanges, WebPart};
use web::{WebAudience, WebPlan, WebWatch};

/// All parts by key. Sessions share the version that they were last sent.
pub(super) type WebParts = Arc<BTreeMap<String, Arc<WebPart>>>;

#[derive(Debug, Default)]
pub(super) struct WebTable {
    parts: BTreeMap<WebAudience, WebParts>,
    watch: WebWatch,
    pub(super) is_stale: bool,
    /// The parts have never been derived completely, because that fails.
    pub(super) is_missing: bool,
}

impl WebTable {
    pub(super) fn mark(&mut self, view: &Snapshot, event: &StateEvent) {
        self.is_stale = self.is_stale || self.is_missing || self.watch.is_affected_by(view, event);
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

        let mut has_changed = false;
        for audience in WebAudience::ALL {
            let known = self.parts.entry(audience).or_default();
            // Unchanged parts keep their allocation, so comparing them for each session is cheap.
            let share = |part: WebPart| {
                let key = part.key();
                let same = known.get(&key).filter(|known| ***known == part).cloned();
                (key, same.unwrap_or_else(|| Arc::new(part)))
            };
            let parts: BTreeMap<_, _> = plan.parts(view, audience).into_iter().map(share).collect();
            if parts != **known {
                *known = Arc::new(parts);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Returns what a session doesn't have yet, and counts it as sent.
    pub(super) fn changes_since(&self, audience: WebAudience, sent: &mut WebParts) -> WebChanges {
        let Some(parts) = self.parts.get(&audience) else { return WebChanges::new() };
        if Arc::ptr_eq(sent, parts) {
            return WebChanges::new();
        }
        let before = std::mem::replace(sent, Arc::clone(parts));
        let removed = before.keys().filter(|key| !parts.contains_key(*key));
        let changed = parts.iter().filter(|(key, part)| before.get(*key) != Some(part));
        let changed = changed.map(|(key, part)| (key.clone(), Some(Arc::clone(part))));
        removed.map(|key| (key.clone(), None)).chain(changed).collect()
    }
}
