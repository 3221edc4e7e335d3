//! Histories that a seed has found. Unlike the seed, they stay the same when the generator changes.

use base::Millis;

use crate::checker::company::{Company, ContainerKind};
use crate::checker::event::{Event, Outage, Request};
use crate::checker::setup::{Behavior, Data, Mode, Origin, Setup, Vocabulary};
use crate::checker::world::World;

/// Each event comes with its time in milliseconds.
fn play(setup: Setup, history: &[(u64, Event)]) {
    let mut world = World::new(setup, Some(Vec::new()));
    let began = world.cluster.now();
    for (at, event) in history {
        world.pass((began + Millis(*at)).since(world.cluster.now()));
        world.perform(*event);
    }
    while world.advance() {}

    if let Err(violation) = world.verdict() {
        panic!("{}\n=> {violation}", world.story.unwrap_or_default().join("\n"));
    }
}

#[test]
fn scaling_notices_a_task_that_turns_unhealthy_while_its_node_claims_it_again() {
    let setup = Setup {
        nodes: 1,
        replicas: 1,
        attempts: 2,
        order: Some("start-first"),
        data: Data::Volume,
        origin: Origin::Files,
        vocabulary: Vocabulary::Everything,
        ..Setup::DEFAULT
    };
    let history = [
        (12_200, Event::LeaderChange),
        (14_600, Event::LoseRecords(0)),
        (14_610, Event::Hang(0)),
        (19_000, Event::Request(Request::Scale(2))),
    ];
    play(setup, &history);
}

#[test]
fn scaling_down_during_an_update_stops_the_replicas_that_lack_the_data() {
    let setup = Setup {
        nodes: 3,
        replicas: 1,
        restart: "none",
        action: "rollback",
        parallelism: 2,
        delay_secs: 30,
        data: Data::Volume,
        first: Behavior::StopsSlowly,
        ..Setup::DEFAULT
    };
    let history = [
        (31_100, Event::Request(Request::Scale(3))),
        (40_800, Event::Outage { node: 0, kind: Outage::PowerCut, length: Millis(45_000) }),
        (62_400, Event::Request(Request::Update(Behavior::StartsSlowly))),
        (72_500, Event::Request(Request::Scale(1))),
    ];
    play(setup, &history);
}

#[test]
fn a_node_that_has_not_heard_of_a_removal_shares_data_as_it_was_declared() {
    let setup = Setup {
        nodes: 3,
        mode: Mode::GlobalJob,
        restart: "on-failure",
        attempts: 2,
        data: Data::SharedDirectory,
        vocabulary: Vocabulary::Everything,
        ..Setup::DEFAULT
    };
    let history = [
        (10, Event::Outage { node: 2, kind: Outage::PowerCut, length: Millis(56_000) }),
        (8_200, Event::Company(Company::Remove)),
        (8_210, Event::LeaderChange),
        (8_900, Event::Return(2)),
        (8_910, Event::Company(Company::StartContainer(2, ContainerKind::ComposeProject))),
    ];
    play(setup, &history);
}

#[test]
fn a_run_that_a_shutdown_has_interrupted_gives_way_to_the_next() {
    let setup = Setup {
        nodes: 1,
        mode: Mode::Job,
        replicas: 3,
        is_scheduled: true,
        attempts: 2,
        ..Setup::DEFAULT
    };
    let history = [
        (10, Event::Request(Request::Update(Behavior::StopsSlowly))),
        (2_200, Event::Request(Request::Run)),
        (99_900, Event::Outage { node: 0, kind: Outage::Shutdown, length: Millis(56_000) }),
    ];
    play(setup, &history);
}
