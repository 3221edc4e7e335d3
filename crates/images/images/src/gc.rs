//! Schedules the garbage collection of unused layers.
//!
//! A pull or a build adds layers before any record names them, so it holds a [`LayersKept`] guard
//! that postpones collection. No request is lost: each one is followed by a complete collection
//! that starts after the request, once no guard is held.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use crate::{ImageStore, Inner};

/// Coordinates the holders of guards with the collector.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// Guards hold this for reading, and the collector for writing. The collector only ever tries
    /// the lock, so that a pull never queues behind a waiting collector.
    lock: Arc<RwLock<()>>,
    /// A collection was requested, and none has started since.
    due: AtomicBool,
}

impl Turns {
    /// The caller must try to collect afterwards, because nobody else may be about to.
    fn ask(&self) {
        self.due.store(true, Ordering::SeqCst);
    }

    /// Collects if a collection is due. If the lock is taken, its holder collects afterwards. No
    /// request can slip through, because a request sets `due` before it tries the lock, and every
    /// holder reads `due` again after releasing it.
    fn look_if_due(&self, mut look: impl FnMut()) {
        while self.due.load(Ordering::SeqCst)
            && let Ok(_alone) = self.lock.try_write()
        {
            if self.due.swap(false, Ordering::SeqCst) {
                look();
            }
        }
    }
}

/// Postpones garbage collection. A collection that was requested meanwhile runs when the last guard
/// is dropped.
#[derive(Debug)]
pub struct LayersKept {
    inner: Arc<Inner>,
    guard: Option<OwnedRwLockReadGuard<()>>,
}

impl ImageStore {
    /// Holds off garbage collection until the guard is dropped.
    pub fn keep_layers(&self) -> BoxFuture<'_, LayersKept> {
        Box::pin(async move { keep_layers(&self.inner).await })
    }

    /// Deletes unused layers in the background, as soon as no [`LayersKept`] guard is held.
    pub fn sweep_later(&self) {
        sweep_later(&self.inner);
    }

    /// Empties the trash in the background.
    pub fn empty_trash_later(&self) {
        let store = Arc::clone(&self.inner.store);
        tokio::task::spawn_blocking(move || store.empty_trash());
    }
}

/// Waits for a running collection, which is brief.
pub(crate) async fn keep_layers(inner: &Arc<Inner>) -> LayersKept {
    let guard = Arc::clone(&inner.sweeping.lock).read_owned().await;
    LayersKept { inner: Arc::clone(inner), guard: Some(guard) }
}

impl Drop for LayersKept {
    fn drop(&mut self) {
        // Release the lock first: a collection that was requested meanwhile could not take it, and
        // relies on the last holder to run it.
        self.guard = None;
        if self.inner.sweeping.due.load(Ordering::SeqCst) {
            look_later(&self.inner);
        }
    }
}

/// Deletes unused layers and empties the trash, as soon as no guard is held.
pub(crate) fn sweep_later(inner: &Arc<Inner>) {
    inner.sweeping.ask();
    look_later(inner);
}

/// Does nothing if tokio has shut down, which a thread that creates a container can outlive.
fn look_later(inner: &Arc<Inner>) {
    let Ok(handle) = tokio::runtime::Handle::try_current() else { return };
    let inner = Arc::clone(inner);
    handle.spawn_blocking(move || look(&inner));
}

/// Like [`request_gc`], but on the current thread.
pub(crate) fn sweep_now(inner: &Inner) {
    inner.sweeping.ask();
    look(inner);
}

fn look(inner: &Inner) {
    inner.sweeping.look_if_due(|| sweep(inner));
    inner.store.empty_trash();
}

fn sweep(inner: &Inner) {
    if let Err(error) = inner.store.sweep(&inner.held_layers()) {
        tracing::warn!(%error, "unused layers stay");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_during_a_look_is_followed_by_another() {
        let turns = Turns::default();
        let mut looks = 0;
        turns.ask();
        turns.look_if_due(|| {
            looks += 1;
            if looks == 1 {
                turns.ask();
                turns.look_if_due(|| unreachable!("it is another's turn"));
            }
        });
        assert_eq!(looks, 2);
    }

    #[test]
    fn who_asks_while_layers_are_collected_is_not_forgotten() {
        let turns = Turns::default();
        let kept = Arc::clone(&turns.lock).try_read_owned().unwrap();
        turns.ask();
        turns.look_if_due(|| unreachable!("layers are being collected"));
        drop(kept);
        let mut looks = 0;
        turns.look_if_due(|| looks += 1);
        turns.look_if_due(|| looks += 1);
        assert_eq!(looks, 1);
    }

    #[test]
    fn of_many_who_ask_at_once_none_is_lost() {
        for _ in 0..200 {
            let turns = Turns::default();
            let (asked, seen) = (std::sync::atomic::AtomicU64::new(0), AtomicBool::new(false));
            let seen_up_to = std::sync::atomic::AtomicU64::new(0);
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        asked.fetch_add(1, Ordering::SeqCst);
                        turns.ask();
                        turns.look_if_due(|| {
                            seen.store(true, Ordering::SeqCst);
                            seen_up_to.fetch_max(asked.load(Ordering::SeqCst), Ordering::SeqCst);
                        });
                    });
                }
            });
            assert!(seen.into_inner());
            assert_eq!(seen_up_to.into_inner(), 4);
        }
    }
}
