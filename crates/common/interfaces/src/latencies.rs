//! Latency histograms for a manager's metrics. Recording a sample never blocks.

use std::sync::atomic::{AtomicU64, Ordering};

use base::Millis;

/// Upper bounds of the buckets, in microseconds. A longer time is in the last one, which has none.
const BOUNDS_US: [u64; 15] = [
    250,
    500,
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    5_000_000,
    30_000_000,
    300_000_000,
];

/// Histograms of one manager.
#[derive(Debug, Default)]
pub struct Latencies {
    /// Writing entries to the log and syncing them to the disk.
    pub log_sync: Histogram,
    /// From a proposal until it is stored by a majority and applied here; on the leader.
    pub commit: Histogram,
    /// From a task's creation until it has a node; on the leader.
    pub placement: Histogram,
    /// From then until the node has accepted the task; on the leader.
    pub assignment: Histogram,
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: [AtomicU64; BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    pub fn record(&self, time: std::time::Duration) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_US.partition_point(|bound| *bound < us);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Records a duration that was measured between two wall clocks.
    pub fn record_millis(&self, time: Millis) {
        self.record(time.as_duration());
    }

    /// Counts with the upper bound of each, in seconds; the last one is infinite.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        let bounds = BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
        bounds.zip(self.counts.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    /// The sum of all samples, in seconds.
    pub fn sum(&self) -> f64 {
        self.sum_us.load(Ordering::Relaxed) as f64 / 1e6
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_sample_is_counted_in_its_bucket() {
        let histogram = Histogram::default();
        for us in [0, 250, 251, 999, 1_000, u64::MAX / 4] {
            histogram.record(Duration::from_micros(us));
        }
        let counted: Vec<_> = histogram.buckets().filter(|(_, count)| *count > 0).collect();
        assert_eq!(counted, [(0.00025, 2), (0.0005, 1), (0.001, 2), (f64::INFINITY, 1)]);
    }
}
