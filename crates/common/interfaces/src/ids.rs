//! A source of IDs that several tasks can share.

use std::sync::Arc;

use base::{Id, IdGenerator};
use parking_lot::Mutex;

/// Clones draw from the same source.
#[derive(Clone)]
pub struct SharedIds(Arc<Mutex<IdGenerator>>);

impl SharedIds {
    #[must_use]
    pub fn new(source: IdGenerator) -> Self {
        Self(Arc::new(Mutex::new(source)))
    }

    #[must_use]
    pub fn generate(&self) -> Id {
        self.0.lock().generate()
    }

    /// Returns an independent source, for a caller that needs many IDs.
    #[must_use]
    pub fn fork(&self) -> IdGenerator {
        IdGenerator::new(self.generate().as_u128())
    }
}
