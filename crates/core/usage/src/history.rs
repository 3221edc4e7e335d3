//! A node's usage history: a fixed number of points per service, and for their sum. Each point is
//! the mean over the measured part of its interval.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Load, UsageReport, UsageSample};

pub const POINTS: usize = 288;

/// The time that all points cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Span {
    Hour,
    Day,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UsageHistory {
    span: Span,
    /// Number of the last point, counted from the epoch.
    last: u64,
    measured_ms: Vec<u64>,
    total: Vec<Load>,
    services: BTreeMap<String, Vec<Load>>,
}

impl Span {
    #[must_use]
    pub const fn step_ms(self) -> u64 {
        match self {
            Self::Hour => 12_500,
            Self::Day => 300_000,
        }
    }
}

impl UsageHistory {
    #[must_use]
    pub fn new(span: Span) -> Self {
        let services = BTreeMap::new();
        Self { span, last: 0, measured_ms: vec![0; POINTS], total: unused(), services }
    }

    /// `false` for a stored history that is damaged, and must not be used.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let mut series = self.services.values().chain([&self.total]);
        self.measured_ms.len() == POINTS && series.all(|points| points.len() == POINTS)
    }

    /// Spreads a sample over the points that its time touches.
    pub fn record(&mut self, sample: &UsageSample) {
        let step_ms = self.span.step_ms();
        let mut from = sample.from.0;
        while from < sample.to.0 {
            let to = sample.to.0.min((from / step_ms + 1) * step_ms);
            self.advance(from / step_ms);
            self.blend(sample, to - from);
            from = to;
        }
    }

    /// The points of a service, or of all.
    #[must_use]
    pub fn report(&self, service: Option<&str>, newest: &UsageSample) -> UsageReport {
        let loads = service.map_or(Some(&self.total), |id| self.services.get(id));
        let point = |(index, measured_ms): (usize, &u64)| {
            (*measured_ms > 0).then(|| loads.map_or_else(Load::default, |loads| loads[index]))
        };
        let mut services = newest.services.clone();
        services.retain(|id, _| service.is_none_or(|wanted| wanted == id));
        let step_ms = self.span.step_ms();
        let points = self.measured_ms.iter().enumerate().map(point).collect();
        UsageReport { step_ms, last_ms: self.last.saturating_mul(step_ms), points, services }
    }

    /// If the clock was set back, the points move back with it.
    fn advance(&mut self, number: u64) {
        let steps = number.saturating_sub(self.last).min(POINTS as u64) as usize;
        self.last = number;
        if steps > 0 {
            shift(&mut self.measured_ms, steps);
            shift(&mut self.total, steps);
            self.services.retain(|_, points| {
                shift(points, steps);
                points.iter().rev().any(|load| *load != Load::default())
            });
        }
    }

    fn blend(&mut self, sample: &UsageSample, length_ms: u64) {
        let measured_ms = &mut self.measured_ms[POINTS - 1];
        *measured_ms = measured_ms.saturating_add(length_ms);
        let weight = length_ms as f32 / *measured_ms as f32;
        let blend = |points: &mut [Load], load| {
            let mean = &mut points[POINTS - 1];
            *mean = mean.zip(load, |old, new| old + (new - old) * weight);
        };
        let mut total = Load::default();
        for (id, load) in &sample.services {
            total += *load;
            self.services.entry(id.clone()).or_insert_with(unused);
        }
        if self.services.len() > SERVICES_MAX {
            self.services.retain(|id, _| sample.services.contains_key(id));
        }
        blend(&mut self.total, total);
        for (id, points) in &mut self.services {
            blend(points, sample.services.get(id).copied().unwrap_or_default());
        }
    }
}

fn unused() -> Vec<Load> {
    vec![Load::default(); POINTS]
}

fn shift<T: Clone + Default>(points: &mut Vec<T>, steps: usize) {
    points.drain(..steps);
    points.resize(POINTS, T::default());
}

/// 9 MB. Beyond that, services that have left the node lose their points; the sum keeps them.
const SERVICES_MAX: usize = 2_000;

#[cfg(test)]
mod tests {
    use base::Timestamp;
    use proptest::prelude::*;

    use super::*;

    fn sample(from_s: u64, to_s: u64, service: &str, cores: f32) -> UsageSample {
        let services = [(service.to_owned(), Load { cores, ..Load::default() })].into();
        UsageSample { from: Timestamp(from_s * 1_000), to: Timestamp(to_s * 1_000), services }
    }

    #[test]
    fn a_pause_is_a_gap_and_a_service_is_forgotten_after_a_day() {
        let mut day = UsageHistory::new(Span::Day);
        day.record(&sample(0, 150, "web", 2.));
        day.record(&sample(150, 310, "db", 4.));
        day.record(&sample(900, 910, "web", 8.));
        let end = |service| -> Vec<_> {
            let points = day.report(service, &UsageSample::default()).points;
            points[POINTS - 4..].iter().map(|point| point.map(|load| load.cores)).collect()
        };
        assert_eq!(end(Some("web")), [Some(1.), Some(0.), None, Some(8.)]);
        assert_eq!(end(None), [Some(3.), Some(4.), None, Some(8.)]);
        day.record(&sample(86_700, 86_710, "web", 1.));
        assert_eq!(day.services.keys().collect::<Vec<_>>(), ["web"]);
    }

    proptest! {
            #[test]
            fn points_preserve_the_cpu_time_of_their_samples(
                samples in prop::collection::vec((0..400_u64, 1..300_u64, 0.0..8_f32), 1..100),
            ) {
                let mut day = UsageHistory::new(Span::Day);
    let mut at = 0;
    let mut expected = 0.;
                for (pause, length, cores) in samples {
                    at += pause + length;
                    day.record(&sample(at - length, at, "web", cores));
                    expected += cores * length as f32;
                }
                let points = day.services["web"].iter().zip(&day.measured_ms);
                let held: f32 = points.map(|(load, ms)| load.cores * *ms as f32 / 1e3).sum();
                prop_assert!(day.is_valid() && (held - expected).abs() <= expected * 1e-3);
            }
        }
}
