//! Schedules the garbage collection of unused layers.
//!
//! A pull or a build adds layers before any record names them, so it holds a [`GcGuard`] guard
//! that postpones collection. No request is lost: each one is followed by a complete collection
//! that starts after the request, once no guard is held.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use crate::{ImageStore, Inner};

/// Coordinates the holders of guards with the collector.
#[derive(Debug, Default)]
pub(crate) struct GcScheduler {
    /// Guards hold this for reading, and the collector for writing. The collector only ever tries
    /// the lock, so that a pull never queues behind a waiting collector.
    lock: Arc<RwLock<()>>,
    /// A collection was requested, and none has started since.
    due: AtomicBool,
}

impl GcScheduler {
    /// The caller must try to collect afterwards, because nobody else may be about to.
    fn request(&self) {
        self.due.store(true, Ordering::SeqCst);
    }

    /// Collects if a collection is due. If the lock is taken, its holder collects afterwards. No
    /// request can slip through, because a request sets `due` before it tries the lock, and every
    /// holder reads `due` again after releasing it.
    fn run_if_due(&self, mut collect: impl FnMut()) {
        while self.due.load(Ordering::SeqCst)
            && let Ok(_alone) = self.lock.try_write()
        {
            if self.due.swap(false, Ordering::SeqCst) {
                collect();
            }
        }
    }
}

/// Postpones garbage collection. A collection that was requested meanwhile runs when the last guard
/// is dropped.
#[derive(Debug)]
pub struct GcGuard {
    inner: Arc<Inner>,
    guard: Option<OwnedRwLockReadGuard<()>>,
}

impl ImageStore {
    /// Holds off garbage collection until the guard is dropped.
    pub fn pause_gc(&self) -> BoxFuture<'_, GcGuard> {
        Box::pin(async move { pause_gc(&self.inner).await })
    }

    /// Deletes unused layers in the background, as soon as no [`GcGuard`] guard is held.
    pub fn request_gc(&self) {
        request_gc(&self.inner);
    }

    /// Empties the trash in the background.
    pub fn empty_trash_later(&self) {
        let store = Arc::clone(&self.inner.disk);
        tokio::task::spawn_blocking(move || store.empty_trash());
    }
}

/// Waits for a running collection, which is brief.
pub(crate) async fn pause_gc(inner: &Arc<Inner>) -> GcGuard {
    let guard = Arc::clone(&inner.gc.lock).read_owned().await;
    GcGuard { inner: Arc::clone(inner), guard: Some(guard) }
}

impl Drop for GcGuard {
    fn drop(&mut self) {
        // Release the lock first: a collection that was requested meanwhile could not take it, and
        // relies on the last holder to run it.
        self.guard = None;
        if self.inner.gc.due.load(Ordering::SeqCst) {
            spawn_collection(&self.inner);
        }
    }
}

/// Deletes unused layers and empties the trash, as soon as no guard is held.
pub(crate) fn request_gc(inner: &Arc<Inner>) {
    inner.gc.request();
    spawn_collection(inner);
}

/// Does nothing if tokio has shut down, which a thread that creates a container can outlive.
fn spawn_collection(inner: &Arc<Inner>) {
    let Ok(handle) = tokio::runtime::Handle::try_current() else { return };
    let inner = Arc::clone(inner);
    handle.spawn_blocking(move || collect_if_due(&inner));
}

/// Like [`request_gc`], but on the current thread.
pub(crate) fn collect_now(inner: &Inner) {
    inner.gc.request();
    collect_if_due(inner);
}

fn collect_if_due(inner: &Inner) {
    inner.gc.run_if_due(|| trash_unused_layers(inner));
    inner.disk.empty_trash();
}

fn trash_unused_layers(inner: &Inner) {
    if let Err(error) = inner.disk.trash_unused(&inner.held_layers()) {
        tracing::warn!(%error, "cannot remove unused layers");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_during_a_collection_causes_another() {
        let scheduler = GcScheduler::default();
        let mut looks = 0;
        scheduler.request();
        scheduler.run_if_due(|| {
            looks += 1;
            if looks == 1 {
                scheduler.request();
                scheduler.run_if_due(|| unreachable!("it is another's turn"));
            }
        });
        assert_eq!(looks, 2);
    }

    #[test]
    fn a_request_while_a_guard_is_held_is_not_lost() {
        let scheduler = GcScheduler::default();
        let kept = Arc::clone(&scheduler.lock).try_read_owned().unwrap();
        scheduler.request();
        scheduler.run_if_due(|| unreachable!("layers are being collected"));
        drop(kept);
        let mut looks = 0;
        scheduler.run_if_due(|| looks += 1);
        scheduler.run_if_due(|| looks += 1);
        assert_eq!(looks, 1);
    }

    #[test]
    fn no_concurrent_request_is_lost() {
        for _ in 0..200 {
            let scheduler = GcScheduler::default();
            let requested = std::sync::atomic::AtomicU64::new(0);
            let seen = AtomicBool::new(false);
            let seen_up_to = std::sync::atomic::AtomicU64::new(0);
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        requested.fetch_add(1, Ordering::SeqCst);
                        scheduler.request();
                        scheduler.run_if_due(|| {
                            seen.store(true, Ordering::SeqCst);
                            seen_up_to
                                .fetch_max(requested.load(Ordering::SeqCst), Ordering::SeqCst);
                        });
                    });
                }
            });
            assert!(seen.into_inner());
            assert_eq!(seen_up_to.into_inner(), 4);
        }
    }
}
