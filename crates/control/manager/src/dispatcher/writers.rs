//! Stores the nodes' reports of writers that aren't tasks, and tracks the nodes whose report a
//! restarted only manager still lacks.
//!
//! A node counts as heard only once its report is in the store. So whoever reads the roll call
//! first, and the state second, misses no writer.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::Millis;
use dispatch::roll_call;
use interfaces::Clock;
use prost::Message as _;
use state::{Change, ChangeSet, Snapshot};
use types::writable_data::UnknownWriter;
use types::{Feature, NodeId, limits};
use wire::v1;

use super::event_loop::{Dispatcher, dispatch_change_set};

/// The nodes whose writers the leader of `term` doesn't know yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct RollCall {
    pub term: Option<u64>,
    pub unheard: Arc<BTreeSet<NodeId>>,
}

impl Dispatcher {
    pub(super) fn start_roll_call(&mut self) {
        self.unstored_writers.clear();
        let unheard = self.led_term.map(|_| roll_call::nodes_to_hear(&self.view));
        self.set_unheard(unheard.unwrap_or_default());
    }

    fn set_unheard(&mut self, unheard: BTreeSet<NodeId>) {
        let unheard = Arc::new(unheard);
        self.tasks.unheard = Arc::clone(&unheard);
        self.handle.roll_call.send_replace(RollCall { term: self.led_term, unheard });
    }

    pub(super) fn handle_writer_report(&mut self, node: NodeId, report: v1::WriterReport) {
        let Some(session) = self.sessions.get_mut(&node) else { return };
        let forms = report.writers.into_iter().take(limits::UNKNOWN_WRITERS_PER_NODE_MAX);
        session.writers = Some(forms.filter_map(storable).collect());
        self.unstored_writers.insert(node);
        self.flush_soon();
    }

    /// `true` if a change to the state may be what [`Self::record_writers`] waits for.
    pub(super) fn awaits_writers(&self) -> bool {
        !self.tasks.unheard.is_empty()
            || !self.unstored_writers.is_empty() && self.view.supports(Feature::DataSharing)
    }

    /// Ends the wait for nodes that are down, which no change to the state does.
    pub(super) fn expire_roll_call(&mut self) {
        if !self.tasks.unheard.is_empty() && self.term_age() >= roll_call::DOWN_NODE_WAIT {
            self.flush_soon();
        }
    }

    fn term_age(&self) -> Millis {
        Millis(self.clock.monotonic().0.saturating_sub(self.handle.elected_at.borrow().0))
    }

    /// Appends the reports that the store lacks, and strikes the other nodes off the roll call.
    pub(super) fn record_writers(&mut self, view: &Snapshot, change_sets: &mut Vec<ChangeSet>) {
        if !view.supports(Feature::DataSharing) {
            return;
        }
        let mut record = |id, writers: &[UnknownWriter]| {
            let change = Change::SettleNode { id, in_use: Vec::new(), writers: writers.to_vec() };
            change_sets.push(dispatch_change_set(change));
        };

        let mut heard = BTreeSet::new();
        self.unstored_writers.retain(|&id| {
            let writers = self.sessions.get(&id).and_then(|session| session.writers.as_deref());
            let Some(writers) = writers else { return false };
            // After a fork, the writers are stored with the node's adoptions.
            if writers != view.unknown_writers(id) && view.unsettled_nodes().all(|it| it != id) {
                record(id, writers);
            }
            // Assignments are made from the network map's state, which may be older.
            let views = [view, &self.networks.view];
            let is_stored = views.iter().all(|view| view.unknown_writers(id) == writers);
            heard.extend(is_stored.then_some(id));
            !is_stored
        });
        let recorded = view.cluster().into_iter().flat_map(|it| it.unknown_writers.keys());
        recorded.filter(|id| view.node(**id).is_none()).for_each(|id| record(*id, &[]));

        let elapsed = self.term_age();
        let is_unheard = |id: &NodeId| {
            // A node that has just connected is still down in the state.
            let is_expected =
                |node| self.sessions.contains_key(id) || roll_call::is_expected(node, elapsed);
            !heard.contains(id) && view.node(*id).is_some_and(|node| is_expected(node))
        };
        if !self.tasks.unheard.iter().all(is_unheard) {
            self.set_unheard(self.tasks.unheard.iter().copied().filter(is_unheard).collect());
            self.tasks.push_held_nodes();
            self.flush_soon();
        }
    }
}

/// A node's report is not validated like a spec, and must not fill a proposal. Without its peers, a
/// writer only keeps more tasks waiting.
fn storable(mut form: v1::UnknownWriter) -> Option<UnknownWriter> {
    let fits = |form: &v1::UnknownWriter| form.encoded_len() <= limits::STATUS_TEXT_BYTES_MAX;
    if !fits(&form) {
        form.sharing.iter_mut().for_each(|sharing| sharing.peers.clear());
    }
    Some(form).filter(fits)?.try_into().ok()
}
