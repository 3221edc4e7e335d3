//! Serializes changes to the node's data path, and lets urgent ones go first.
//!
//! The kernel has a single lock for all of this anyway. An urgent change waits for at most one
//! other, because managers stop a task ten seconds after telling the nodes to drain it, whether or
//! not they have.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

/// An async lock, so waiting for it costs no thread.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    inner: Arc<Mutex<()>>,
    /// Ordinary changes queue here, so only one of them at a time waits for the inner lock.
    outer: Arc<Mutex<()>>,
}

/// Its holder may change the node.
pub(crate) struct Turn {
    _inner: OwnedMutexGuard<()>,
    _outer: Option<OwnedMutexGuard<()>>,
}

impl Gate {
    pub(crate) async fn enter(&self) -> Turn {
        let outer = Arc::clone(&self.outer).lock_owned().await;
        Turn { _inner: Arc::clone(&self.inner).lock_owned().await, _outer: Some(outer) }
    }

    /// Goes ahead of the other waiters, except for one that may already be at the inner lock.
    pub(crate) async fn enter_first(&self) -> Turn {
        Turn { _inner: Arc::clone(&self.inner).lock_owned().await, _outer: None }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn who_goes_first_waits_for_the_change_under_way_only() {
        let (gate, order) = (Arc::new(Gate::default()), Arc::new(Mutex::new(Vec::new())));
        let under_way = gate.enter().await;
        let mut all = Vec::new();
        for name in ["second", "third", "first"] {
            let (gate, order) = (Arc::clone(&gate), Arc::clone(&order));
            all.push(tokio::spawn(async move {
                let is_first = name == "first";
                let turn = if is_first { gate.enter_first().await } else { gate.enter().await };
                order.lock().unwrap().push(name);
                drop(turn);
            }));
            // It waits when the next one comes.
            tokio::task::yield_now().await;
        }
        assert!(order.lock().unwrap().is_empty(), "one change at a time");
        drop(under_way);
        for one in all {
            one.await.unwrap();
        }
        assert_eq!(*order.lock().unwrap(), ["first", "second", "third"]);
    }
}
