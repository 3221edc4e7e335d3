//! Catches panics in a supervised process, and records where they happened.

use std::any::Any;
use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::task::Poll;

use crate::process::is_supervised;

thread_local! {
    /// Only the panic hook is given the location.
    static LOCATION: Cell<Option<String>> = const { Cell::new(None) };
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
    static COUNT: Cell<u64> = const { Cell::new(0) };
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("panicked at {location}: {message}")]
pub struct Panic {
    location: String,
    message: String,
}

impl Panic {
    fn new(payload: Box<dyn Any + Send>) -> Self {
        let literal = payload.downcast_ref::<&str>().map(|text| (*text).to_owned());
        let message = literal.or_else(|| payload.downcast_ref::<String>().cloned());
        Self {
            location: LOCATION.take().unwrap_or_else(|| "an unknown location".to_owned()),
            message: message.unwrap_or_default(),
        }
    }

    /// The text for users. It leaves out the panic's message, which may quote a secret.
    #[must_use]
    pub fn summary(&self) -> String {
        format!("internal error at {}", self.location)
    }
}

/// Runs `work`. After a panic, the caller must discard or repair whatever `work` was changing.
///
/// # Errors
/// If `work` panics in a supervised process.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| match is_supervised() {
        true => Panic::new(payload),
        false => std::panic::resume_unwind(payload),
    })
}

/// Like [`catch`], but prints nothing, for work that may panic many times a second.
///
/// # Errors
/// If `work` panics in a supervised process.
pub fn catch_quietly<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    let was_quiet = IS_QUIET.replace(is_supervised());
    let result = catch(work);
    IS_QUIET.set(was_quiet);
    result
}

/// Like [`catch`], for a future.
pub fn catch_future<F: Future>(work: F) -> impl Future<Output = Result<F::Output, Panic>> {
    let mut work = Box::pin(work);
    poll_fn(move |cx| match catch(|| work.as_mut().poll(cx)) {
        Ok(polled) => polled.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
}

/// Counts this thread's panics from the first call on, including those that tokio has caught.
#[must_use]
pub fn panics_on_this_thread() -> u64 {
    install_hook();
    COUNT.get()
}

pub(crate) fn install_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            COUNT.set(COUNT.get() + 1);
            let _ = LOCATION.try_with(|cell| cell.set(info.location().map(ToString::to_string)));
            if !IS_QUIET.get() {
                print(info);
            }
        }));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupervised_process_hides_no_panic() {
        let before = panics_on_this_thread();
        assert!(catch_unwind(|| catch_quietly::<()>(|| panic!("a bug"))).is_err());
        assert_eq!(panics_on_this_thread(), before + 1);
    }
}
