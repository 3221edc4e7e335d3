//! Counts the responses and response times of each host name.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The upper bounds of the latency buckets. One more bucket has everything above them.
pub const LATENCY_BOUNDS_MS: [u64; 12] =
    [1, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameStats {
    pub name: String,
    /// The number of responses with a status of 1xx, 2xx, 3xx, 4xx and 5xx.
    pub responses: [u64; 5],
    /// The time until the response's headers, counted in the buckets of [`LATENCY_BOUNDS_MS`].
    pub latency: [u64; LATENCY_BOUNDS_MS.len() + 1],
    pub latency_sum_us: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    responses: [AtomicU64; 5],
    latency: [AtomicU64; LATENCY_BOUNDS_MS.len() + 1],
    latency_sum_us: AtomicU64,
}

impl Counters {
    pub(crate) fn record(&self, status: http::StatusCode, took: Duration) {
        let class = usize::from(status.as_u16() / 100).clamp(1, 5) - 1;
        let micros = took.as_micros() as u64;
        let bucket = LATENCY_BOUNDS_MS.partition_point(|bound| bound * 1_000 < micros);
        self.responses[class].fetch_add(1, Ordering::Relaxed);
        self.latency[bucket].fetch_add(1, Ordering::Relaxed);
        self.latency_sum_us.fetch_add(micros, Ordering::Relaxed);
    }

    pub(crate) fn read(&self, name: &str) -> NameStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        NameStats {
            name: name.to_owned(),
            responses: self.responses.each_ref().map(load),
            latency: self.latency.each_ref().map(load),
            latency_sum_us: load(&self.latency_sum_us),
        }
    }
}
