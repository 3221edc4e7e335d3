//! Runs the loops that the process can't work without.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::JoinSet;

use crate::progress::watched;
use crate::{catch, catch_future, fail, faults};

/// A loop often returns because another one has panicked and closed its channel. This delay lets
/// the real cause reach the log.
const RETURN_DELAY: Duration = Duration::from_millis(500);

/// Named tasks that must run until their owner stops them. Dropping the group cancels them.
#[derive(Debug, Default)]
pub struct TaskGroup {
    tasks: JoinSet<()>,
    is_stopping: Arc<AtomicBool>,
}

impl TaskGroup {
    /// Starts a task. The process exits if it panics, or returns before the group is stopped.
    pub fn spawn(&mut self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(work));
    }

    fn spawn_boxed(&mut self, name: &'static str, mut work: BoxFuture<'static, ()>) {
        let work = poll_fn(move |cx| match faults::is_set("return", name) {
            true => Poll::Ready(()),
            false => work.poll_unpin(cx),
        });
        let is_stopping = Arc::clone(&self.is_stopping);

        self.tasks.spawn(async move {
            essential(name, work).await;
            if !is_stopping.load(Ordering::SeqCst) {
                tokio::time::sleep(RETURN_DELAY).await;
            }
            if !is_stopping.load(Ordering::SeqCst) {
                fail(name, &"it returned unexpectedly");
            }
        });
    }

    /// Calls `signal`, which must make the tasks return, and waits until they have.
    ///
    /// # Panics
    /// If a task has failed in a process that isn't supervised.
    pub async fn stop(&mut self, signal: impl FnOnce()) {
        self.is_stopping.store(true, Ordering::SeqCst);
        signal();

        while let Some(ended) = self.tasks.join_next().await {
            if let Some(payload) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                std::panic::resume_unwind(payload);
            }
        }
    }

    /// Cancels the tasks without waiting for them.
    pub fn abort(&mut self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.tasks.abort_all();
    }

    /// Cancels the tasks, and waits until they have released everything.
    pub async fn shutdown(&mut self) {
        self.abort();
        self.stop(|| {}).await;
    }
}

impl Drop for TaskGroup {
    fn drop(&mut self) {
        self.abort();
    }
}

/// Wraps a loop that knows by itself when to end. The process exits if it panics.
pub fn essential<F: Future>(name: &'static str, work: F) -> impl Future<Output = F::Output> {
    faults::announce(name);
    catch_future(watched(name, work)).map(move |ended| ended.unwrap_or_else(|it| fail(name, &it)))
}

/// Like [`essential`], for the body of a thread.
pub fn essential_blocking<T>(name: &'static str, work: impl FnOnce() -> T) -> T {
    catch(work).unwrap_or_else(|panic| fail(name, &panic))
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn an_early_return_is_a_failure() {
        let mut group = TaskGroup::default();
        group.spawn("grouped", async {});

        let error = group.tasks.join_next().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("loop grouped failed"), "{error}");
    }

    #[tokio::test]
    async fn stopping_waits_for_the_tasks_and_is_no_failure() {
        let (stop, stopped) = oneshot::channel();
        let (finish, mut finished) = oneshot::channel();
        let mut group = TaskGroup::default();
        group.spawn("grouped", async { finish.send(stopped.await).unwrap() });

        group.stop(|| stop.send(()).unwrap()).await;
        assert_eq!(finished.try_recv(), Ok(Ok(())));
    }

    #[tokio::test]
    #[should_panic(expected = "a bug")]
    async fn a_panic_reaches_the_test_that_owns_the_group() {
        let mut group = TaskGroup::default();
        group.spawn("grouped", async { panic!("a bug") });
        group.stop(|| {}).await;
    }
}
