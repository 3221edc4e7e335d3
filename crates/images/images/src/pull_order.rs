//! Applies the layers of a pull in order, although they finish downloading in any order.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;

use crate::error::{ImageError, blocking};
use crate::store::DiskStore;
use crate::store::layers::{LayerPosition, StagedLayer, StoredLayer};

/// A layer that has been downloaded, or that the store already had.
#[derive(Debug)]
pub(crate) enum FetchedLayer {
    Stored(StoredLayer),
    /// The layer is waiting for those below it. Other pulls of it wait for its lock.
    Staged {
        place: LayerPosition,
        loose: Box<StagedLayer>,
        turn: OwnedMutexGuard<()>,
    },
}

pub(crate) struct PendingLayers {
    store: Arc<DiskStore>,
    waiting: BTreeMap<usize, FetchedLayer>,
    names: Vec<String>,
    bytes: u64,
}

impl PendingLayers {
    pub(crate) fn new(store: Arc<DiskStore>) -> Self {
        Self { store, waiting: BTreeMap::new(), names: Vec::new(), bytes: 0 }
    }

    /// Adds the layer with index `at`, counted from the bottom, and applies all layers that are
    /// ready.
    pub(crate) async fn add(&mut self, at: usize, layer: FetchedLayer) -> Result<(), ImageError> {
        self.waiting.insert(at, layer);
        while let Some(layer) = self.waiting.remove(&self.names.len()) {
            let kept = match layer {
                FetchedLayer::Stored(kept) => kept,
                FetchedLayer::Staged { place, loose, turn } => {
                    let store = Arc::clone(&self.store);
                    let below = self.names.clone();
                    blocking("cannot finalize a layer", move || {
                        let _guard = turn;
                        store.store_on(&place, *loose, &below)
                    })
                    .await?
                }
            };
            self.bytes = self.bytes.saturating_add(kept.bytes);
            self.names.push(kept.name);
        }
        Ok(())
    }

    /// Returns the names of all layers, lowest first, and their total size.
    pub(crate) fn finish(self) -> (Vec<String>, u64) {
        (self.names, self.bytes)
    }
}
