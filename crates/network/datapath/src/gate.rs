//! The order in which changes to the node's data path are carried out.
//!
//! Owns: one change at a time, as the kernel has one lock for all of it. Does not know: changes.
//! Invariant: what goes first waits for one of the others at most: managers stop a task ten seconds
//! after a node was told to send nobody there any more, whether it has come to that or not.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

/// Waited for where waiting costs no thread.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    inner: Arc<Mutex<()>>,
    /// Of all that do not go first, one waits before the inner one.
    outer: Arc<Mutex<()>>,
}

/// Whoever holds it may change the node.
pub(crate) struct Turn {
    _inner: OwnedMutexGuard<()>,
    _outer: Option<OwnedMutexGuard<()>>,
}

impl Gate {
    pub(crate) async fn enter(&self) -> Turn {
        let outer = Arc::clone(&self.outer).lock_owned().await;
        Turn { _inner: Arc::clone(&self.inner).lock_owned().await, _outer: Some(outer) }
    }

    /// Before the others that wait, of which one may be at the inner lock already.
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
