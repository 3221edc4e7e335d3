//! Detects nodes whose clocks differ from the managers'.
//!
//! The reference is the median of the managers' clocks, so a leader with a wrong clock is detected
//! too. If there are only two managers and they differ, the leader's clock wins. Readings live in
//! the leader's memory.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use types::limits::CLOCK_TOLERANCE;
use types::{ConditionCode, NodeCondition, NodeId};

/// A skewed clock must come this far inside the tolerance to count as correct again.
const HYSTERESIS_MS: u64 = 1_000;
/// The message is kept while the skew stays within this many seconds of the figure in it.
const TEXT_SLACK_SECS: u64 = 2;
/// Readings beyond it are of no use for arithmetic: three hundred years.
const READING_MAX_MS: i64 = 10_000_000_000_000;

/// How far a node's clock is ahead of the leader's, and the error of that measurement, in
/// milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockReading {
    ahead_ms: i64,
    error_ms: u64,
}

impl ClockReading {
    #[must_use]
    pub fn new(ahead_ms: i64, error_ms: u64) -> Self {
        Self { ahead_ms: ahead_ms.clamp(-READING_MAX_MS, READING_MAX_MS), error_ms }
    }
}

/// Judgement of a node's clock by its last reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClockVerdict {
    /// There is no reading yet, or it is too imprecise. The previous verdict stays.
    Unknown,
    InSync,
    Skewed(NodeCondition),
}

/// The last clock reading of every node.
#[derive(Debug, Default)]
pub struct ClockReadings {
    readings: BTreeMap<NodeId, ClockReading>,
    /// The skew, in seconds, that was last reported for each node.
    reported: BTreeMap<NodeId, i64>,
}

impl ClockReadings {
    pub fn record(&mut self, node: NodeId, reading: ClockReading) {
        self.readings.insert(node, reading);
    }

    /// Converts a time on `node`'s clock to the leader's, capped at `now`. A node without a reading
    /// is assumed to be in sync.
    #[must_use]
    pub fn to_leader_time(&self, node: NodeId, at: Timestamp, now: Timestamp) -> Timestamp {
        let reading = self.readings.get(&node);
        // A difference that may be none: two times of one node keep their distance.
        let known = reading.filter(|reading| reading.ahead_ms.unsigned_abs() > reading.error_ms);
        let at = match known.map_or(0, |reading| reading.ahead_ms) {
            ahead @ 0.. => at - Millis(ahead.unsigned_abs()),
            behind => at + Millis(behind.unsigned_abs()),
        };
        at.min(now)
    }

    /// Call this when a node is removed or unreachable.
    pub fn forget(&mut self, node: NodeId) {
        self.readings.remove(&node);
        self.reported.remove(&node);
    }

    /// Compares a node's clock with those of the connected `managers`, once all of them have been
    /// read. A minority of the managers may be wrong.
    pub fn evaluate(&mut self, node: NodeId, managers: &BTreeSet<NodeId>) -> ClockVerdict {
        let Some(reading) = self.readings.get(&node).copied() else { return ClockVerdict::Unknown };
        let Some(common) = self.median(managers) else { return ClockVerdict::Unknown };
        let ahead = reading.ahead_ms.saturating_sub(common.ahead_ms);
        let error = reading.error_ms.saturating_add(common.error_ms);
        let limit = CLOCK_TOLERANCE.0;
        let margin = if self.reported.contains_key(&node) { HYSTERESIS_MS } else { 0 };
        if ahead.unsigned_abs().saturating_sub(error) > limit {
            return ClockVerdict::Skewed(self.skew_condition(node, ahead));
        }
        if ahead.unsigned_abs().saturating_add(error) <= limit - margin {
            self.reported.remove(&node);
            return ClockVerdict::InSync;
        }
        ClockVerdict::Unknown
    }

    /// The median of the managers' clocks. Of two middle values, it picks the one closer to the
    /// leader's.
    fn median(&self, managers: &BTreeSet<NodeId>) -> Option<ClockReading> {
        let known = managers.iter().map(|node| self.readings.get(node).copied());
        let mut known = known.collect::<Option<Vec<ClockReading>>>()?;
        known.sort_unstable();
        let upper = *known.get(known.len() / 2)?;
        let lower = known[(known.len() - 1) / 2];
        Some(match lower.ahead_ms.unsigned_abs() <= upper.ahead_ms.unsigned_abs() {
            true => lower,
            false => upper,
        })
    }

    fn skew_condition(&mut self, node: NodeId, ahead_ms: i64) -> NodeCondition {
        let found = (ahead_ms + 500 * ahead_ms.signum()) / 1_000;
        let reported = self.reported.entry(node).or_insert(found);
        if reported.abs_diff(found) >= TEXT_SLACK_SECS {
            *reported = found;
        }
        let side = if *reported < 0 { "behind" } else { "ahead" };
        let message = format!("clock {} s {side}", reported.unsigned_abs());
        NodeCondition::new(ConditionCode::ClockOff, message)
    }
}

#[cfg(test)]
mod tests {
    use testkit::node_id;

    use super::*;

    /// Readings as `name=ahead` or `name=ahead~error`, in milliseconds; managers have capitals.
    fn clocks(text: &str) -> (ClockReadings, BTreeSet<NodeId>) {
        let mut clocks = ClockReadings::default();
        let mut managers = BTreeSet::new();
        for word in text.split_whitespace() {
            let (name, value) = word.split_once('=').unwrap();
            let (ahead, error) = value.split_once('~').unwrap_or((value, "0"));
            let reading = ClockReading::new(ahead.parse().unwrap(), error.parse().unwrap());
            clocks.record(node_id(name), reading);
            if name.to_uppercase() == name {
                managers.insert(node_id(name));
            }
        }
        (clocks, managers)
    }

    /// The nodes that are off, with their texts, in the order of the readings.
    fn off(text: &str) -> String {
        let (mut clocks, managers) = clocks(text);
        let names = text.split_whitespace().filter_map(|word| word.split_once('='));
        let item = |(name, _): (&str, &str)| match clocks.evaluate(node_id(name), &managers) {
            ClockVerdict::Skewed(condition) => Some(format!("{name}: {}", condition.message)),
            ClockVerdict::InSync => None,
            ClockVerdict::Unknown => Some(format!("{name}: unknown")),
        };
        names.filter_map(item).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn skew_is_relative_to_the_majority_of_managers() {
        for (readings, want) in [
            ("A=0 B=9000 C=-900", ""),
            ("A=0 B=0 C=60000", "C: clock 60 s ahead"),
            ("A=0 B=-12400 C=300", "B: clock 12 s behind"),
            // The leader itself, from which all readings are taken.
            ("A=0 B=60000 C=60100", "A: clock 60 s behind"),
            ("A=0 B=-60000 C=-60000", "A: clock 60 s ahead"),
            // Two that differ: the leader's counts. So it does with two against two.
            ("A=0 B=60000", "B: clock 60 s ahead"),
            ("A=0 B=0 C=60000 D=60000", "C: clock 60 s ahead, D: clock 60 s ahead"),
            // Workers are judged, and do not judge.
            ("A=0 w=60000 x=60000", "w: clock 60 s ahead, x: clock 60 s ahead"),
            ("A=0", ""),
        ] {
            assert_eq!(off(readings), want, "{readings}");
        }
    }

    #[test]
    fn a_reading_counts_only_as_far_as_its_error_allows() {
        for (readings, want) in [
            ("A=0 b=10000", ""),
            ("A=0 b=10001", "b: clock 10 s ahead"),
            ("A=0 b=10100~99", "b: clock 10 s ahead"),
            ("A=0 b=10100~100", "b: unknown"),
            ("A=0~60 b=10100~60", "b: unknown"),
            ("A=0 b=9000~1001", "b: unknown"),
            ("A=0 b=9000~1000", ""),
            ("A=0 b=60000~49000", "b: clock 60 s ahead"),
            ("A=0 b=9223372036854775807~18446744073709551615", "b: unknown"),
        ] {
            assert_eq!(off(readings), want, "{readings}");
        }
    }

    #[test]
    fn a_clock_at_the_edge_does_not_flap() {
        let (mut clocks, managers) = clocks("A=0 b=10001");
        let mut reported = Vec::new();
        for ahead in [10_001, 9_999, 9_001, 11_499, 11_500, 9_000, 9_999, 10_001] {
            clocks.record(node_id("b"), ClockReading::new(ahead, 0));
            reported.push(match clocks.evaluate(node_id("b"), &managers) {
                ClockVerdict::Skewed(condition) => condition.message,
                verdict => format!("{verdict:?}"),
            });
        }
        let want = [
            "clock 10 s ahead",
            "Unknown",
            "Unknown",
            "clock 10 s ahead",
            "clock 12 s ahead",
            "InSync",
            "InSync",
            "clock 10 s ahead",
        ];
        assert_eq!(reported, want);
    }

    #[test]
    fn node_times_are_converted_to_the_leaders_clock() {
        let (clocks, _) = clocks("A=0 ahead=600000 behind=-600000 near=40~50");
        let now = Timestamp(10_000_000);
        for (name, output, want) in [
            ("ahead", 10_590_000, 9_990_000),
            ("behind", 9_390_000, 9_990_000),
            ("near", 9_990_000, 9_990_000),
            ("unread", 9_990_000, 9_990_000),
            // Heard of already, so it has been.
            ("unread", 10_600_000, 10_000_000),
            ("behind", 9_500_000, 10_000_000),
        ] {
            let at = clocks.to_leader_time(node_id(name), Timestamp(output), now);
            assert_eq!(at, Timestamp(want), "{name} {output}");
        }
    }

    #[test]
    fn a_clock_without_a_reading_has_no_verdict() {
        let (mut clocks, managers) = clocks("A=0 b=60000");
        assert_eq!(clocks.evaluate(node_id("c"), &managers), ClockVerdict::Unknown);
        clocks.forget(node_id("b"));
        assert_eq!(clocks.evaluate(node_id("b"), &managers), ClockVerdict::Unknown);
    }

    #[test]
    fn verdicts_wait_for_all_connected_managers() {
        let (mut clocks, mut managers) = clocks("A=0 B=-60000 w=-60000");
        managers.insert(node_id("C"));
        let judge = |clocks: &mut ClockReadings| {
            ["A", "B", "w"].map(|name| match clocks.evaluate(node_id(name), &managers) {
                ClockVerdict::Skewed(condition) => condition.message,
                verdict => format!("{verdict:?}"),
            })
        };
        assert_eq!(judge(&mut clocks), ["Unknown"; 3]);
        clocks.record(node_id("C"), ClockReading::new(-60_000, 0));
        assert_eq!(judge(&mut clocks), ["clock 60 s ahead", "InSync", "InSync"]);
    }
}
