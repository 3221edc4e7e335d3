//! The clock interface: wall time, which may jump, and monotonic time for deadlines.
//!
//! `monotonic` never goes backwards, and `sleep_until` never returns early by that clock.

use std::future::Future;

use base::{Millis, Timestamp};

/// A node's clocks.
pub trait Clock: Clone + Send + Sync + 'static {
    /// Wall time, for display and storage.
    fn now(&self) -> Timestamp;

    /// Time since an arbitrary start, the same for all processes of the host: for waiting and for
    /// liveness.
    fn monotonic(&self) -> Millis;

    /// Waits until `monotonic` is at least `at`.
    fn sleep_until(&self, at: Millis) -> impl Future<Output = ()> + Send;
}
