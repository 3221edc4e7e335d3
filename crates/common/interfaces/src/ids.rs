//! A source of IDs that several tasks can share.

use std::sync::{Arc, Mutex, PoisonError};

use base::{Id, IdSource};

/// Clones draw from the same source.
#[derive(Clone)]
pub struct SharedIds(Arc<Mutex<IdSource>>);

impl SharedIds {
    #[must_use]
    pub fn new(source: IdSource) -> Self {
        Self(Arc::new(Mutex::new(source)))
    }

    #[must_use]
    pub fn mint(&self) -> Id {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).mint()
    }

    /// Returns an independent source, for a caller that needs many IDs.
    #[must_use]
    pub fn fork(&self) -> IdSource {
        IdSource::new(self.mint().as_u128())
    }
}
