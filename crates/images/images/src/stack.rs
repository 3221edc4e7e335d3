//! The layers of an image that is being pulled, put on top of each other as they arrive.
//!
//! Owns: their order.
//! Does not know: registries.
//! Invariant: a layer is settled after all below it, whichever came first.

use std::collections::BTreeMap;
use std::sync::Arc;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::blocking;
use tokio::sync::OwnedMutexGuard;

use crate::store::DiskStore;
use crate::store::layers::{LayerPosition, Loose, StoredLayer};

/// A layer that was downloaded, or need not be.
#[derive(Debug)]
pub(crate) enum FetchedLayer {
    Kept(StoredLayer),
    /// It waits for those below it, and whoever else wants it waits for its turn. Nobody waits for
    /// good: a turn is about a layer and all below it, so each waits for lower ones only.
    Loose {
        place: LayerPosition,
        loose: Box<Loose>,
        turn: OwnedMutexGuard<()>,
    },
}

pub(crate) struct Stack {
    store: Arc<DiskStore>,
    waiting: BTreeMap<usize, FetchedLayer>,
    names: Vec<String>,
    bytes: u64,
}

impl Stack {
    pub(crate) fn new(store: Arc<DiskStore>) -> Self {
        Self { store, waiting: BTreeMap::new(), names: Vec::new(), bytes: 0 }
    }

    /// Takes the layer with the number `at`, counted from below, and settles what can be.
    pub(crate) async fn add(&mut self, at: usize, layer: FetchedLayer) -> Result<(), RuntimeError> {
        self.waiting.insert(at, layer);
        while let Some(layer) = self.waiting.remove(&self.names.len()) {
            let kept = match layer {
                FetchedLayer::Kept(kept) => kept,
                FetchedLayer::Loose { place, loose, turn } => {
                    let (store, below) = (Arc::clone(&self.store), self.names.clone());
                    blocking("settle a layer", move || {
                        let _turn = turn;
                        store.keep_on(&place, *loose, &below)
                    })
                    .await?
                }
            };
            self.bytes = self.bytes.saturating_add(kept.bytes);
            self.names.push(kept.name);
        }
        Ok(())
    }

    /// Names of all layers, lowest first, and how much they hold.
    pub(crate) fn finish(self) -> (Vec<String>, u64) {
        (self.names, self.bytes)
    }
}
