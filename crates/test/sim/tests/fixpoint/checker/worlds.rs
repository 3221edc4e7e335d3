//! Chooses the worlds to explore.

use super::setup::{Behavior, Data, Mode, Origin, Port, Setup, Vocabulary};
use crate::generate::Generator;

const RESTARTS: [&str; 3] = ["any", "on-failure", "none"];
const ORDERS: [Option<&str>; 3] = [None, Some("stop-first"), Some("start-first")];
const ACTIONS: [&str; 3] = ["pause", "rollback", "continue"];
const DELAY_SECS: u64 = 30;
/// Jobs always have a limit, since otherwise the user has asked for a run that may never end.
const ATTEMPTS: u64 = 2;

/// One replica with a volume on one node, which is slow to stop.
pub(super) fn database() -> Setup {
    Setup {
        nodes: 1,
        replicas: 1,
        data: Data::Volume,
        first: Behavior::StopsSlowly,
        ..Setup::DEFAULT
    }
}

/// A stack's database with the default settings, which other services and containers may join.
pub(super) fn database_with_company(data: Data) -> Setup {
    Setup {
        nodes: if data.is_share() { 2 } else { 1 },
        data,
        origin: Origin::Files,
        vocabulary: Vocabulary::Everything,
        updates: &[Behavior::Runs],
        ..database()
    }
}

/// One replica with a host directory, and a second node that it could start on.
pub(super) fn database_in_directory() -> Setup {
    Setup { nodes: 2, data: Data::LocalDirectory, ..database() }
}

pub(super) fn database_without_outages() -> Setup {
    Setup { vocabulary: Vocabulary::Company, ..database_with_company(Data::Volume) }
}

/// Two replicas on two nodes, with the default settings.
pub(super) fn pair() -> Setup {
    Setup::DEFAULT
}

/// Every combination of mode, restart condition, order, failure action and delay. The other
/// settings take turns.
pub(super) fn services() -> Vec<Setup> {
    let mut worlds = Vec::new();
    for mode in [Mode::Replicated, Mode::Global] {
        for delay_secs in [DELAY_SECS, 0] {
            worlds
                .extend((0..27).map(|it| service(mode, delay_secs, [it / 9, it / 3 % 3, it % 3])));
        }
    }
    worlds
}

/// Nine services in which each restart condition meets each order and each failure action, and
/// each order meets each action.
pub(super) fn pairwise_services() -> Vec<Setup> {
    let world = |index: usize| {
        let mode = if index % 4 == 3 { Mode::Global } else { Mode::Replicated };
        let delay_secs = if index.is_multiple_of(2) { DELAY_SECS } else { 0 };
        service(mode, delay_secs, [index / 3, index % 3, (index / 3 + index) % 3])
    };
    (0..9).map(world).collect()
}

fn service(mode: Mode, delay_secs: u64, [restart, order, action]: [usize; 3]) -> Setup {
    let turn = restart + order + action + usize::from(delay_secs == 0);
    Setup {
        mode,
        restart: RESTARTS[restart],
        attempts: if restart == 1 { ATTEMPTS } else { 0 },
        order: ORDERS[order],
        action: ACTIONS[action],
        delay_secs,
        port: [Port::None, Port::Mesh, Port::Host][(turn + order) % 3],
        data: if turn % 2 == 1 { Data::Volume } else { Data::None },
        first: if turn % 2 == 1 { Behavior::StopsSlowly } else { Behavior::Runs },
        ..Setup::DEFAULT
    }
}

/// Three replicas on three nodes, two of which are updated at a time.
pub(super) fn trios() -> Vec<Setup> {
    let trio = Setup { nodes: 3, replicas: 3, parallelism: 2, delay_secs: DELAY_SECS, ..pair() };
    Vec::from(ORDERS.map(|order| Setup { order, ..trio }))
}

/// Both kinds of job with each restart condition and each of these behaviors.
pub(super) fn jobs(behaviors: &[Behavior], is_scheduled: bool) -> Vec<Setup> {
    let mut worlds = Vec::new();
    for mode in [Mode::Job, Mode::GlobalJob] {
        for restart in RESTARTS {
            let attempts = if restart == "none" { 0 } else { ATTEMPTS };
            let job = Setup { mode, restart, attempts, is_scheduled, ..Setup::DEFAULT };
            worlds.extend(behaviors.iter().map(|first| Setup { first: *first, ..job }));
        }
    }
    worlds
}

pub(super) fn random(draw: &mut Generator, vocabulary: Vocabulary) -> Setup {
    let setup = random_service(draw);
    if vocabulary == Vocabulary::OneService {
        return setup;
    }

    // One replica is the shape that has its data to itself.
    let replicas = draw.one(&[1, setup.replicas]);
    Setup {
        vocabulary,
        replicas,
        parallelism: setup.parallelism.min(replicas),
        data: draw.one(&[Data::Volume, Data::NfsVolume, Data::SharedDirectory]),
        origin: draw.one(&[Origin::Files, Origin::Files, Origin::Command]),
        ..setup
    }
}

pub(super) fn random_with_directory(draw: &mut Generator) -> Setup {
    let setup = random_service(draw);
    let replicas = draw.one(&[1, 1, setup.replicas]);
    let parallelism = setup.parallelism.min(replicas);
    Setup { replicas, parallelism, data: Data::LocalDirectory, ..setup }
}

fn random_service(draw: &mut Generator) -> Setup {
    let modes = [Mode::Replicated, Mode::Replicated, Mode::Global, Mode::Job, Mode::GlobalJob];
    let mut setup = Setup {
        nodes: draw.one(&[1, 2, 3, 3]),
        mode: draw.one(&modes),
        replicas: draw.one(&[1, 2, 3]),
        restart: draw.one(&["any", "any", "on-failure", "none"]),
        parallelism: draw.one(&[1, 1, 2]),
        data: draw.one(&[Data::None, Data::Volume]),
        ..Setup::DEFAULT
    };

    if setup.is_job() {
        setup.is_scheduled = draw.one(&[false, false, true]);
        setup.parallelism = setup.parallelism.min(setup.replicas);
    } else {
        setup.order = draw.one(&ORDERS);
        setup.action = draw.one(&ACTIONS);
        setup.delay_secs = draw.one(&[0, DELAY_SECS]);
        setup.port = draw.one(&[Port::None, Port::None, Port::Mesh, Port::Host]);
    }
    if setup.restart != "none" {
        setup.attempts = if setup.is_job() { ATTEMPTS } else { draw.one(&[0, 0, ATTEMPTS]) };
    }

    let any = draw.one(&setup.behaviors());
    Setup { first: draw.one(&[Behavior::Runs, Behavior::StopsSlowly, any]), ..setup }
}
