//! Turns a service's measured load into a number of tasks.
//!
//! It scales up by the mean of a minute and down by the peak of ten minutes. The band between the
//! two keeps a steady load from changing anything.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use base::Millis;

const UP_WINDOW: Millis = Millis::from_secs(60);
const DOWN_WINDOW: Millis = Millis::from_secs(600);
/// Half of the samples that each window has if none is missing.
const UP_SAMPLES_MIN: usize = 3;
const DOWN_SAMPLES_MIN: usize = 30;
const TOLERANCE: f64 = 0.1;
/// Saturated tasks hide the true load, so their number is doubled, but by at most this many.
const BLIND_STEP_MAX: u64 = 4;
pub(super) const OVERLOAD_ALERT_AFTER: Millis = Millis::from_secs(600);

#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub at: Millis,
    /// The load of an average task, divided by the target.
    pub level: f64,
    pub running: u64,
    /// The tasks are at their CPU limit.
    pub is_saturated: bool,
}

impl Sample {
    /// The number of tasks that would be exactly at the target.
    fn needed(&self) -> f64 {
        self.level * self.running as f64
    }
}

#[derive(Debug, Default)]
pub(super) struct Autoscaler {
    samples: VecDeque<Sample>,
    /// The time of the first sample, or of the last one that called for more tasks.
    calm_since: Option<Millis>,
    overloaded_since: Option<Millis>,
}

impl Autoscaler {
    /// Records a sample, and returns how many tasks there should be. `wanted` includes the tasks
    /// that are still starting.
    pub(super) fn decide(
        &mut self,
        sample: Sample,
        wanted: u64,
        range: RangeInclusive<u64>,
    ) -> u64 {
        let now = sample.at;
        if self.last_minute(now).next().is_none() {
            self.overloaded_since = None;
        }
        self.samples.retain(|old| old.at.0 + DOWN_WINDOW.0 > now.0);
        self.samples.push_back(sample);

        let more = self.scale_up(sample, wanted);
        if more.is_some() || self.calm_since.is_none() {
            self.calm_since = Some(now);
        }
        let is_overloaded = more.is_some() && wanted >= *range.end();
        self.overloaded_since = is_overloaded.then_some(self.overloaded_since.unwrap_or(now));

        let count = more.or_else(|| self.scale_down(now, wanted)).unwrap_or(wanted);
        count.min(*range.end()).max(*range.start())
    }

    /// The last minute's load of an average task, divided by the target.
    pub(super) fn level(&self, now: Millis) -> Option<f64> {
        mean(self.last_minute(now).map(|sample| sample.level))
    }

    /// Returns `true` if the maximum has been too low for long enough to raise an alert.
    pub(super) fn is_overloaded(&self, now: Millis) -> bool {
        self.level(now).is_some()
            && self.overloaded_since.is_some_and(|since| since.0 + OVERLOAD_ALERT_AFTER.0 <= now.0)
    }

    /// Returns `true` if there are enough samples to say that the service isn't overloaded.
    pub(super) fn has_recovered(&self, now: Millis) -> bool {
        self.overloaded_since.is_none() && self.last_minute(now).count() >= UP_SAMPLES_MIN
    }

    /// The newest sample comes first.
    fn last_minute(&self, now: Millis) -> impl Iterator<Item = &Sample> {
        self.samples.iter().rev().take_while(move |sample| sample.at.0 + UP_WINDOW.0 > now.0)
    }

    fn scale_up(&self, newest: Sample, wanted: u64) -> Option<u64> {
        let recent = || self.last_minute(newest.at);
        if recent().count() < UP_SAMPLES_MIN {
            return None;
        }

        // With a target close to the limit, the level can never leave the band.
        let is_high = self.level(newest.at)? > 1. + TOLERANCE || recent().all(|it| it.is_saturated);
        // The first sample after a change partly measures the time before it.
        if is_high && recent().take(2).all(|it| it.is_saturated && it.running >= wanted) {
            let doubled = wanted + wanted.min(BLIND_STEP_MAX);
            return Some(doubled.max(newest.needed().ceil() as u64));
        }

        let needed = mean(recent().map(Sample::needed))?;
        (needed > wanted as f64 * (1. + TOLERANCE)).then_some(needed.ceil() as u64)
    }

    fn scale_down(&self, now: Millis, wanted: u64) -> Option<u64> {
        if self.calm_since?.0 + DOWN_WINDOW.0 > now.0 || self.samples.len() < DOWN_SAMPLES_MIN {
            return None;
        }

        let peak = self.samples.iter().map(Sample::needed).fold(0., f64::max);
        Some(wanted.min((peak / (1. - TOLERANCE)).ceil() as u64))
    }
}

pub(super) fn mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = values.fold((0., 0_u32), |(sum, count), value| (sum + value, count + 1));
    (count > 0).then(|| sum / f64::from(count))
}

#[cfg(test)]
mod tests {
    use base::IdGenerator;

    use super::*;

    /// The highest level of a task whose target is 70% of its limit.
    const LIMITED: f64 = 1. / 0.7;

    /// A service whose new tasks miss one sample while they start.
    struct Model {
        scaler: Autoscaler,
        now: Millis,
        wanted: u64,
        running: u64,
        level_max: f64,
    }

    impl Model {
        fn new(count: u64, level_max: f64) -> Self {
            let scaler = Autoscaler::default();
            Self { scaler, now: Millis::ZERO, wanted: count, running: count, level_max }
        }

        /// Applies a load that needs this many tasks, and returns the count afterwards.
        fn run(&mut self, seconds: u64, needed: f64) -> u64 {
            for _ in 0..seconds / 10 {
                self.now.0 += 10_000;
                let running = std::mem::replace(&mut self.running, self.wanted);
                let level = (needed / running as f64).min(self.level_max);
                let is_saturated = level >= self.level_max * 0.95;
                let sample = Sample { at: self.now, level, running, is_saturated };
                self.wanted = self.scaler.decide(sample, self.wanted, 1..=50);
            }
            self.wanted
        }
    }

    #[test]
    fn fourfold_load_is_met_in_three_minutes() {
        for level_max in [LIMITED, f64::MAX] {
            for count in 1..=10 {
                let mut model = Model::new(count, level_max);
                assert_eq!(model.run(600, count as f64), count);

                let needed = count as f64 * 4.;
                let level = needed / model.run(170, needed) as f64;
                assert!((0.6..=1.1).contains(&level), "from {count} tasks: {level}");
            }
        }
    }

    #[test]
    fn a_steady_load_with_noise_changes_nothing_for_a_day() {
        let mut random = IdGenerator::new(70);
        let mut model = Model::new(5, LIMITED);
        for _ in 0..8_640 {
            assert_eq!(model.run(10, 3.4 + random.random_below(200) as f64 / 100.), 5);
        }
    }

    #[test]
    fn scaling_down_waits_ten_minutes_after_the_start_and_after_a_peak() {
        let mut model = Model::new(8, f64::MAX);
        assert_eq!(model.run(590, 2.), 8);
        assert_eq!(model.run(10, 8.), 8);
        assert_eq!(model.run(590, 2.), 8);
        assert_eq!(model.run(10, 2.), 3);
        assert_eq!(model.run(600, 0.), 1);
    }

    #[test]
    fn a_gap_in_the_samples_is_not_a_quiet_time() {
        let mut model = Model::new(8, f64::MAX);
        model.run(600, 8.);
        model.now.0 += DOWN_WINDOW.0;
        assert_eq!(model.run(60, 1.), 8);
    }

    #[test]
    fn ten_minutes_of_overload_at_the_maximum_are_reported() {
        let mut model = Model::new(50, LIMITED);
        for (seconds, needed, expected) in [(600, 90., false), (30, 90., true), (60, 40., false)] {
            assert_eq!(model.run(seconds, needed), 50);
            assert_eq!(model.scaler.is_overloaded(model.now), expected);
        }
    }
}
