//! Generates histories, either all of them up to a bound or from a seed, and keeps the shortest one
//! for each kind of violation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use base::{IdGenerator, Millis};

use super::company::Company;
use super::event::{Event, Request};
use super::observer::Kind;
use super::setup::{Setup, Vocabulary};
use super::world::{Step, World};
use super::worlds;
use crate::generate::Generator;

const SEEDED_EVENTS: usize = 12;
/// A story that is longer is cut in the middle of its last wait.
const STORY_TAIL_MAX: usize = 30;

/// The moments at which an event is tried, between the previous event and the end of its effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timing {
    /// Only at the end.
    Settled,
    /// Also at the first change of a process, and when the last waiting command returns.
    Key,
    /// Only before the previous event has had any effect that takes time.
    AtOnce,
    /// At once, and after every timer that changes the state.
    Every,
}

#[derive(Default)]
pub(super) struct Search {
    pub histories: usize,
    pub states: usize,
    findings: BTreeMap<Kind, Finding>,
}

struct Finding {
    setup: Setup,
    history: Vec<Step>,
    seed: Option<u128>,
    count: usize,
}

impl Search {
    /// Plays every history that has one event for each of the `timings`, or fewer, breadth first.
    pub(super) fn explore(&mut self, setup: Setup, timings: &[Timing]) {
        let mut seen = BTreeSet::new();
        let mut branched = BTreeSet::new();
        let mut frontier = self.finish(World::new(setup, None), timings.first(), &mut seen);

        for depth in 1..=timings.len() {
            for world in std::mem::take(&mut frontier) {
                if !branched.insert(world.fingerprint()) {
                    continue;
                }
                for event in world.possible_events() {
                    let mut next = world.clone();
                    next.perform(event);
                    frontier.extend(self.finish(next, timings.get(depth), &mut seen));
                }
            }
        }
        self.states += seen.len();
    }

    /// Lets a history run to its end, and returns the moments at which it can be continued.
    fn finish(
        &mut self,
        mut world: World,
        timing: Option<&Timing>,
        seen: &mut BTreeSet<u64>,
    ) -> Vec<World> {
        let processes = |world: &World| {
            Vec::from_iter(
                world.cluster.all_processes().map(|(_, it)| (it.assignment.id, it.is_exiting())),
            )
        };
        let mut unchanged = Some(processes(&world));
        let mut was_waiting = false;
        let mut own = BTreeSet::new();
        let mut moments = Vec::new();
        loop {
            let is_new = own.insert(world.fingerprint());
            let is_waiting = world.waiting_commands() > 0;
            let has_returned = std::mem::replace(&mut was_waiting, is_waiting) && !is_waiting;
            let is_chosen = match timing {
                Some(Timing::Every) => is_new,
                Some(Timing::AtOnce) => own.len() == 1 && moments.is_empty(),
                Some(Timing::Key) => {
                    unchanged.take_if(|it| *it != processes(&world)).is_some() || has_returned
                }
                Some(Timing::Settled) | None => false,
            };
            if is_chosen {
                moments.push(world.clone());
            }
            if !world.advance() {
                break;
            }
        }

        seen.append(&mut own);
        self.record(&world, None);
        // Of two moments with the same fingerprint, the search only continues the first.
        moments.splice(..0, timing.filter(|it| **it != Timing::AtOnce).map(|_| world));
        moments.iter_mut().for_each(|world| world.observer.violations.clear());
        moments
    }

    /// Plays one long history in a random world.
    pub(super) fn play_seed(&mut self, seed: u128, vocabulary: Vocabulary) {
        self.play_seed_in(seed, |draw| worlds::random(draw, vocabulary));
    }

    pub(super) fn play_seed_in(&mut self, seed: u128, setup: impl Fn(&mut Generator) -> Setup) {
        let mut draw = Generator(IdGenerator::new(seed));
        let mut world = World::new(setup(&mut draw), None);
        let mut seen = BTreeSet::new();
        for _ in 0..SEEDED_EVENTS {
            let longest = draw.one(&[1, 2_000, 10_000, 10_000, 40_000, 90_000]);
            world.pass(Millis(draw.0.random_below(longest) / 100 * 100));
            seen.insert(world.fingerprint());

            let Some(event) = random_event(&world, &mut draw) else { break };
            world.perform(event);
        }

        while world.advance() {
            seen.insert(world.fingerprint());
        }
        self.states += seen.len();
        self.record(&world, Some(seed));
    }

    fn record(&mut self, world: &World, seed: Option<u128>) {
        self.histories += 1;
        let setup = world.cluster.setup;
        let kinds: BTreeSet<&Kind> = world.observer.violations.iter().map(|it| &it.kind).collect();
        for kind in kinds {
            let known = self.findings.get(kind);
            let count = known.map_or(0, |it| it.count) + 1;
            let is_shorter = known.is_none_or(|it| world.history.len() < it.history.len());
            if is_shorter {
                let history = world.history.clone();
                self.findings.insert(kind.clone(), Finding { setup, history, seed, count });
            }
            self.findings.get_mut(kind).unwrap().count = count;
        }
    }

    /// Describes each kind of violation, with its shortest history.
    pub(super) fn report(self) -> Option<String> {
        let kinds = self.findings.len();
        let mut text = format!("{kinds} kinds of violation; {}\n", Setup::common_settings());
        for (kind, mut finding) in self.findings {
            finding.shrink(&kind);
            let Kind { guarantee, summary } = &kind;
            let seed =
                finding.seed.map(|seed| format!(", such as seed {seed}")).unwrap_or_default();
            let _ = writeln!(text, "\nGuarantee {guarantee}, {summary}");
            let _ = writeln!(
                text,
                "In {} histories{seed}. On {} nodes:",
                finding.count, finding.setup.nodes
            );
            text += &finding.story(&kind);
        }
        (kinds > 0).then_some(text)
    }
}

impl Finding {
    /// Leaves out each event that the violation doesn't need.
    fn shrink(&mut self, kind: &Kind) {
        for index in (0..self.history.len()).rev() {
            let mut shorter = self.history.clone();
            let removed = shorter.remove(index);
            if let Some(next) = shorter.get_mut(index) {
                next.wait.0 += removed.wait.0;
            }

            let world = replay(self.setup, &shorter, None);
            if world.observer.violations.iter().any(|it| it.kind == *kind) {
                self.history = world.history;
                return self.shrink(kind);
            }
        }
    }

    fn story(&self, kind: &Kind) -> String {
        let world = replay(self.setup, &self.history, Some(Vec::new()));
        let found = world.observer.violations.iter().find(|it| it.kind == *kind);
        let violation = found.expect("a replay repeats its history exactly");

        // The line about the happening itself is written right after the observer has seen it.
        let mut lines = world.story.clone().unwrap_or_default();
        lines.truncate(violation.story_length + 1);
        let tail = lines.iter().rposition(|line| line.contains("$ ")).unwrap_or_default();
        if lines.len() > tail + STORY_TAIL_MAX + 1 {
            let cut = tail + STORY_TAIL_MAX / 2..lines.len() - STORY_TAIL_MAX / 2;
            lines.splice(cut, [format!("{:>16}", "…")]);
        }
        format!("{}\n  => {}\n", lines.join("\n"), violation.detail)
    }
}

/// Plays a history to its end, without the events that are no longer possible.
fn replay(setup: Setup, history: &[Step], story: Option<Vec<String>>) -> World {
    let mut world = World::new(setup, story);
    for step in history {
        world.pass(step.wait);
        let is_same = |event: &Event| match (*event, step.event) {
            (Event::Outage { node, .. }, Event::Outage { node: other, .. }) => node == other,
            (event, other) => event == other,
        };
        if world.possible_events().iter().any(is_same) {
            world.perform(step.event);
        }
    }
    while world.advance() {}
    world
}

/// Chooses a group of events first, because updates and outages come in so many variants.
fn random_event(world: &World, draw: &mut Generator) -> Option<Event> {
    let group = |event: &Event| match event {
        Event::Request(Request::Update(behavior)) if behavior.is_sound() => 0,
        Event::Request(Request::Update(_)) => 1,
        Event::Request(Request::Rollback | Request::StackRollback) => 2,
        Event::Request(Request::Stop) | Event::LeaderChange => 3,
        Event::Request(Request::Start) => 4,
        Event::Request(_) => 5,
        Event::Drain(_) | Event::Activate(_) | Event::Return(_) => 6,
        Event::Outage { .. } => 7,
        Event::Hang(_) | Event::LoseRecords(_) => 8,
        Event::Company(Company::Remove | Company::Rename(_)) => 9,
        Event::Company(Company::Recreate) => 10,
        Event::Company(Company::Add(_) | Company::RemoveSecond | Company::ForgetSecond) => 11,
        Event::Company(Company::StartContainer(..) | Company::StopContainer(_)) => 12,
    };
    let mut events = world.possible_events();
    let groups: BTreeSet<u8> = events.iter().map(group).collect();
    if groups.is_empty() {
        return None;
    }
    let chosen = draw.one(&Vec::from_iter(groups));
    events.retain(|event| group(event) == chosen);

    Some(match draw.one(&events) {
        Event::Outage { node, kind, length } => {
            let extra = draw.one(&[0, 0, 11_000, 150_000]);
            Event::Outage { node, kind, length: Millis(length.0 + extra) }
        }
        event => event,
    })
}
