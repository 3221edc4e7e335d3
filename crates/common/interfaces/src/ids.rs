//! A source of IDs that several tasks can share.

use std::sync::{Arc, Mutex, PoisonError};

use base::{Id, IdGenerator};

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
        self.0.lock().unwrap_or_else(PoisonError::into_inner).generate()
    }

    /// Returns an independent source, for a caller that needs many IDs.
    #[must_use]
    pub fn fork(&self) -> IdGenerator {
        IdGenerator::new(self.generate().as_u128())
    }
}
