//! Keeps a simulated agent's slices of the network map, so that it can resume a session.
//!
//! Every agent decodes each slice that it receives. Equal slices then share their memory, because a
//! thousand copies of the map wouldn't fit beside the managers.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use slices::{Slice, SliceContent, SliceSet, SliceUpdate};
use types::Fault;
use wire::v1;

/// The slices that any agent has, by hash.
#[derive(Debug, Default)]
pub(super) struct SharedSlices(Mutex<HashMap<u64, Weak<Slice>>>);

#[derive(Debug, Default)]
pub(super) struct SliceStore(SliceSet);

/// The work that an update still needs.
#[derive(Default)]
pub(super) struct Undecoded {
    slices: Vec<Arc<Slice>>,
}

impl SharedSlices {
    fn deduplicate(&self, slices: &mut [Arc<Slice>]) {
        let mut shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for slice in slices {
            let known = shared.entry(slice.hash()).or_default();
            match known.upgrade() {
                Some(equal) => *slice = equal,
                None => *known = Arc::downgrade(slice),
            }
        }
    }
}

impl SliceStore {
    pub(super) fn inventory(&self) -> v1::SliceInventory {
        (&self.0.inventory()).into()
    }

    /// Stores the slices of one update at once, so that a new session can resume from them while
    /// they still wait for their turn to be decoded.
    pub(super) fn receive(
        &mut self,
        pieces: Vec<v1::SliceUpdate>,
        shared: &SharedSlices,
    ) -> Result<Undecoded, Fault> {
        let mut undecoded = Undecoded::default();
        let mut gathered: Option<SliceUpdate> = None;
        for piece in pieces {
            let mut piece = SliceUpdate::try_from(piece)?;
            shared.deduplicate(&mut piece.slices);
            match &mut gathered {
                Some(gathered) => gathered.join(piece),
                None => gathered = Some(piece),
            }
        }

        if let Some(update) = gathered {
            self.0.apply(&update);
            undecoded.slices = update.slices;
        }
        Ok(undecoded)
    }
}

impl Undecoded {
    pub(super) fn decode(self) -> Result<(), Fault> {
        let mut content = SliceContent::default();
        self.slices.iter().try_for_each(|slice| slice.read_into(&mut content))?;
        std::hint::black_box(content);
        Ok(())
    }
}
