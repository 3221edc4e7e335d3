//! The events, and the order in which a seed deals them.
//!
//! To add an event, write a function in one of these modules and add a row to its table. The
//! function leaves every host on and every fault repaired. `checks` does the rest.

mod after_maintenance;
mod bugs;
mod csi;
mod delivery;
mod disasters;
mod edits;
mod failures;
pub(crate) mod floating_ip;
mod maintenance;
mod network;
mod raft_files;
mod rolling;
mod routine;
mod secret_drivers;
mod stacks;
mod stalls;
mod team;

use anyhow::{Context, Result};
use base::IdGenerator;

use crate::plan::Shape;
use crate::world::World;

pub(crate) struct Event {
    pub name: &'static str,
    pub run: fn(&World) -> Result<()>,
    pub fits: fn(Shape) -> bool,
    pub cost: Cost,
    /// No routine work happens during the event.
    is_exclusive: bool,
}

/// The confirmed writes that an event may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cost {
    Nothing,
    /// Those within `shoal.max-loss`. They must be reported, and stay in a retained volume.
    MaxLoss,
    /// Those since the event began, on the same conditions.
    RolledBack,
    /// Those since the event began, because the administrator asked for a backup from then.
    Restored,
}

impl Event {
    /// An event that fits every shape and loses nothing.
    const fn new(name: &'static str, run: fn(&World) -> Result<()>) -> Self {
        Self { name, run, fits: |_| true, cost: Cost::Nothing, is_exclusive: false }
    }

    const fn only(self, fits: fn(Shape) -> bool) -> Self {
        Self { fits, ..self }
    }

    const fn costs(self, cost: Cost) -> Self {
        Self { cost, ..self }
    }

    const fn exclusive(self) -> Self {
        Self { is_exclusive: true, ..self }
    }
}

pub(crate) fn all() -> impl Iterator<Item = &'static Event> {
    [
        routine::EVENTS,
        maintenance::EVENTS,
        rolling::EVENTS,
        failures::EVENTS,
        after_maintenance::EVENTS,
        raft_files::EVENTS,
        network::EVENTS,
        stalls::EVENTS,
        floating_ip::EVENTS,
        bugs::EVENTS,
        stacks::EVENTS,
        edits::EVENTS,
        csi::EVENTS,
        delivery::EVENTS,
        secret_drivers::EVENTS,
        team::EVENTS,
        disasters::EVENTS,
    ]
    .into_iter()
    .flatten()
}

/// An event, and the routine work that happens at the same time.
#[derive(Clone, Copy)]
pub(crate) struct Step {
    pub event: &'static Event,
    pub routine: Option<&'static Event>,
}

impl Step {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let find = |name: &str| {
            all().find(|it| it.name == name).with_context(|| format!("no event {name}: see --list"))
        };
        match text.split_once('+') {
            Some((event, routine)) => {
                Ok(Self { event: find(event)?, routine: Some(find(routine)?) })
            }
            None => Ok(Self { event: find(text)?, routine: None }),
        }
    }
}

impl std::fmt::Display for Step {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.event.name)?;
        self.routine.map_or(Ok(()), |routine| write!(formatter, "+{}", routine.name))
    }
}

/// Deals every event that fits the shape once, before it repeats any.
pub(crate) struct Deck {
    shape: Shape,
    random: IdGenerator,
    left: Vec<&'static Event>,
}

impl Deck {
    pub(crate) fn new(shape: Shape, random: IdGenerator) -> Self {
        Self { shape, random, left: Vec::new() }
    }
}

impl Iterator for Deck {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        if self.left.is_empty() {
            self.left.extend(all().filter(|event| (event.fits)(self.shape)));
        }

        let mut below = |count: usize| self.random.random_below(count as u64) as usize;
        let event = self.left.swap_remove(below(self.left.len()));
        let is_paired = !event.is_exclusive && below(3) == 0;
        let routine = is_paired.then(|| &routine::EVENTS[below(routine::EVENTS.len())]);
        Some(Step { event, routine })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn four_seeds_deal_every_event_under_a_name_that_replays_it() {
        let deck = |seed: u64| Deck::new(Shape::of_seed(seed), IdGenerator::new(seed.into()));
        let steps: Vec<Step> = (1..=4).flat_map(|seed| deck(seed).take(all().count())).collect();

        let names: BTreeSet<&str> = steps.iter().map(|step| step.event.name).collect();
        assert_eq!(names.len(), all().count());
        assert!(steps.iter().any(|step| step.routine.is_some()));
        for text in steps.iter().map(Step::to_string) {
            assert_eq!(Step::parse(&text).unwrap().to_string(), text);
        }
    }
}
