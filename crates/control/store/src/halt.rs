//! Records why the store has stopped. Only the first reason is kept, so that follow-up errors don't
//! hide the cause.

use std::io;
use std::sync::Arc;

use tokio::sync::watch;

const CLOSED: &str = "the store was closed";

/// Set once; clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Halt(Arc<watch::Sender<Option<Arc<str>>>>);

impl Halt {
    pub(crate) fn new() -> Self {
        Self(Arc::new(watch::channel(None).0))
    }

    /// Records the reason and gives it back as an error for openraft.
    pub(crate) fn stop(&self, reason: impl Into<Arc<str>>) -> io::Error {
        let reason = reason.into();
        let error = io::Error::other(reason.to_string());
        if self.record(&reason) {
            tracing::error!(%reason, "store stopped");
        }
        error
    }

    /// Like [`Self::stop`], for an orderly shutdown, which is not logged as an error.
    pub(crate) fn close(&self) {
        self.record(&CLOSED.into());
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.borrow().as_deref() == Some(CLOSED)
    }

    /// Returns `true` if this is the first reason, which is the one that is kept.
    fn record(&self, reason: &Arc<str>) -> bool {
        self.0.send_if_modified(|current| {
            let is_first = current.is_none();
            current.get_or_insert_with(|| Arc::clone(reason));
            is_first
        })
    }

    pub(crate) fn reason(&self) -> Option<Arc<str>> {
        self.0.borrow().clone()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.0.subscribe()
    }
}
