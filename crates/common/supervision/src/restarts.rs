//! Starts a loop again after it has panicked.
//!
//! This is for loops whose panic probably comes from the object that they serve. A new process
//! would load the same object, so exiting would only turn one failure into a crash loop.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::process::log_error;
use crate::progress::watched;
use crate::{Backoff, Panic, catch_future};

/// The first delay is short, because the loop may have a lease to renew.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// A loop has recovered once it has run this long.
const STABLE_AFTER: Duration = Duration::from_secs(60);

type Reporter = Box<dyn Fn(Option<String>) + Send + Sync>;

/// The last panic of each failing loop, by its name and object.
static FAILING: Mutex<BTreeMap<(&str, String), String>> = Mutex::new(BTreeMap::new());

/// Describes this process's loops that have panicked, and have neither recovered nor ended. It
/// leaves out those that use [`Restarts::reporting`].
#[must_use]
pub fn describe_failing_loops() -> Option<String> {
    let failing = FAILING.lock();
    let ((name, object), error) = failing.first_key_value()?;
    Some(match failing.len() {
        1 => format!("loop {name} of {object} was restarted: {error}"),
        count => format!("{count} loops were restarted, including {name} of {object}: {error}"),
    })
}

/// The restart history of one loop.
pub struct Restarts {
    name: &'static str,
    object: String,
    backoff: Backoff,
    is_failing: bool,
    report: Reporter,
}

impl Restarts {
    #[must_use]
    pub fn new(name: &'static str, object: impl Display) -> Self {
        let object = object.to_string();
        let key = (name, object.clone());
        let report = move |error: Option<String>| {
            let mut failing = FAILING.lock();
            match error {
                Some(error) => failing.insert(key.clone(), error),
                None => failing.remove(&key),
            };
        };
        Self { name, object, backoff: BACKOFF, is_failing: false, report: Box::new(report) }
    }

    /// Calls `report` with the summary of each panic, and with `None` once the loop has recovered
    /// or ended.
    #[must_use]
    pub fn reporting(mut self, report: impl Fn(Option<String>) + Send + Sync + 'static) -> Self {
        self.report = Box::new(report);
        self
    }

    /// Runs the loop that `start` returns, until it ends without a panic.
    pub async fn run<F: Future>(mut self, mut start: impl FnMut() -> F) -> F::Output {
        loop {
            if let Ok(output) = self.attempt(start()).await {
                return output;
            }
        }
    }

    /// Runs the loop once, for callers that repair their state between attempts. A panic is
    /// returned when the next attempt is due.
    pub fn attempt<F: Future>(
        &mut self,
        work: F,
    ) -> impl Future<Output = Result<F::Output, Panic>> {
        let work = catch_future(watched(self.name, work));
        async move {
            let result = self.watch_recovery(work).await;
            if let Err(panic) = &result {
                sleep(self.record(panic)).await;
            }
            result
        }
    }

    async fn watch_recovery<F: Future>(&mut self, work: F) -> F::Output {
        let mut work = pin!(work);
        if self.is_failing {
            if let Ok(output) = timeout(STABLE_AFTER, &mut work).await {
                return output;
            }
            self.clear();
        }
        work.await
    }

    fn record(&mut self, panic: &Panic) -> Duration {
        log_error(format_args!("restarting loop {} of {}: {panic}", self.name, self.object));
        self.is_failing = true;
        (self.report)(Some(panic.summary()));
        self.backoff.next_delay()
    }

    fn clear(&mut self) {
        if std::mem::take(&mut self.is_failing) {
            self.backoff.reset();
            (self.report)(None);
        }
    }
}

impl Drop for Restarts {
    fn drop(&mut self) {
        self.clear();
    }
}
