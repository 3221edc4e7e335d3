//! The proxy's part of the network map, which is the same for every node.

use std::collections::BTreeMap;
use std::sync::Arc;

use state::{Snapshot, StateEvent};
use types::web::{WebChanges, WebPart};
use web::{WebPlan, WebWatch};

/// All parts by key. Sessions share the version that they were last sent.
pub(super) type WebParts = Arc<BTreeMap<String, Arc<WebPart>>>;

#[derive(Debug, Default)]
pub(super) struct WebTable {
    parts: WebParts,
    watch: WebWatch,
    pub(super) is_stale: bool,
}

impl WebTable {
    pub(super) fn mark(&mut self, view: &Snapshot, event: &StateEvent) {
        self.is_stale = self.is_stale || self.watch.is_affected_by(view, event);
    }

    /// Derives the parts again. Returns `true` if they have changed.
    pub(super) fn refresh(&mut self, view: &Snapshot) -> bool {
        self.is_stale = false;
        self.watch = WebWatch::new(view);
        // Unchanged parts keep their allocation, so comparing them for each session is cheap.
        let share = |part: WebPart| {
            let key = part.key();
            let known = self.parts.get(&key).filter(|known| ***known == part).cloned();
            (key, known.unwrap_or_else(|| Arc::new(part)))
        };
        let parts: BTreeMap<_, _> = WebPlan::new(view).parts(view).into_iter().map(share).collect();
        let has_changed = parts != *self.parts;
        if has_changed {
            self.parts = Arc::new(parts);
        }
        has_changed
    }

    /// Returns what a session doesn't have yet, and counts it as sent.
    pub(super) fn changes_since(&self, sent: &mut WebParts) -> WebChanges {
        if Arc::ptr_eq(sent, &self.parts) {
            return WebChanges::new();
        }
        let before = std::mem::replace(sent, Arc::clone(&self.parts));
        let removed = before.keys().filter(|key| !self.parts.contains_key(*key));
        let changed = self.parts.iter().filter(|(key, part)| before.get(*key) != Some(part));
        let changed = changed.map(|(key, part)| (key.clone(), Some(Arc::clone(part))));
        removed.map(|key| (key.clone(), None)).chain(changed).collect()
    }
}
