//! Runs blocking work on tokio's thread pool.
//!
//! `tokio::task::spawn_blocking` compiles a copy of tokio's task machinery for every closure that
//! is passed to it. Boxing the closure and its result lets all callers share one copy.

use std::any::Any;

use tokio::task::{JoinError, JoinHandle};

type AnyValue = Box<dyn Any + Send>;

/// Runs `work` on the blocking pool. Once started, it keeps running even if the future is dropped.
///
/// # Errors
/// If `work` panics, or the runtime shuts down before it starts.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let value = spawn(Box::new(move || Box::new(work()))).await?;
    Ok(*value.downcast().expect("the closure returns a T"))
}

#[inline(never)]
fn spawn(work: Box<dyn FnOnce() -> AnyValue + Send>) -> JoinHandle<AnyValue> {
    tokio::task::spawn_blocking(work)
}
