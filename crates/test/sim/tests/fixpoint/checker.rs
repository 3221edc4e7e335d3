//! Searches for histories that break Shoal's guarantees about tasks, updates and jobs.
//!
//! The deciders, the store's `apply`, the verdict, the problems, the assignments, the node's
//! `lifecycle` and its rule for writable data are real. Processes, images, clocks and links are
//! modelled. After a history's last event its outages end, and everything must settle.
//!
//! `SHOAL_LONG_TESTS=1` selects the larger bounds, and `SHOAL_SEEDS=FIRST..END` other seeds.
//! `docs/contributing/testing.md` lists the situations that the checker can't generate.

mod cluster;
mod command;
mod company;
mod event;
mod host;
mod observer;
mod scenes;
mod search;
mod setup;
mod world;
mod worlds;

use testkit::is_long_run;

use self::search::Search;
use self::search::Timing::{self, AtOnce, Every, Key, Settled};
use self::setup::{Behavior, Data, Mode, Setup, Vocabulary};
use crate::generate::chosen_seeds;

/// Histories of several events only deploy these, since each further behavior multiplies them.
const FEW: &[Behavior] = &[Behavior::Runs, Behavior::NeverHealthy];

/// Worlds, and the timing of each event in their histories.
struct Bound {
    worlds: Vec<Setup>,
    timings: &'static [Timing],
}

impl Bound {
    fn new(worlds: Vec<Setup>, timings: &'static [Timing]) -> Self {
        Self { worlds, timings }
    }

    fn deploying(mut self, updates: &'static [Behavior]) -> Self {
        self.worlds.iter_mut().for_each(|setup| setup.updates = updates);
        self
    }
}

#[test]
fn every_short_history_of_a_service_keeps_the_guarantees() {
    explore(match is_long_run() {
        false => vec![
            Bound::new(worlds::pairwise_services(), &[Settled]),
            Bound::new(vec![worlds::database()], &[Settled, Key]).deploying(&[Behavior::Runs]),
            Bound::new(vec![worlds::pair()], &[Settled, Settled]).deploying(FEW),
        ],
        true => vec![
            Bound::new(worlds::services(), &[Settled]),
            Bound::new(worlds::trios(), &[Settled]),
            Bound::new(worlds::pairwise_services(), &[Settled, Key]).deploying(FEW),
            Bound::new(vec![worlds::pair()], &[Settled, Every]).deploying(FEW),
            Bound::new(vec![worlds::database()], &[Settled, Key, Key]).deploying(FEW),
        ],
    });
}

#[test]
fn every_short_history_of_shared_data_keeps_the_guarantees() {
    let world = |data| vec![worlds::database_with_company(data)];
    explore(match is_long_run() {
        false => vec![
            Bound::new(world(Data::Volume), &[Settled, Key]),
            Bound::new(vec![worlds::database_without_outages()], &[Settled, AtOnce, AtOnce]),
            Bound::new(world(Data::NfsVolume), &[Settled, AtOnce]),
            Bound::new(world(Data::SharedDirectory), &[Settled]),
        ],
        true => vec![
            Bound::new(world(Data::Volume), &[Settled, Key, Key]),
            Bound::new(world(Data::NfsVolume), &[Settled, Every]),
            Bound::new(world(Data::SharedDirectory), &[Settled, Every]),
        ],
    });
}

#[test]
fn every_short_history_of_a_host_directory_keeps_the_guarantees() {
    let timings: &[Timing] = if is_long_run() { &[Settled, Key, Key] } else { &[Settled, Key] };
    explore(vec![Bound::new(vec![worlds::database_in_directory()], timings).deploying(FEW)]);
}

#[test]
fn every_short_history_of_a_job_keeps_the_guarantees() {
    let all = Setup { mode: Mode::Job, ..Setup::DEFAULT }.behaviors();
    let runs = &[Behavior::Runs];
    explore(match is_long_run() {
        false => vec![
            Bound::new(worlds::jobs(&all, false), &[]),
            Bound::new(worlds::jobs(runs, false), &[Key]).deploying(runs),
            Bound::new(worlds::jobs(runs, true), &[Key]).deploying(runs),
        ],
        true => vec![
            Bound::new(worlds::jobs(&all, false), &[Every]).deploying(runs),
            Bound::new(worlds::jobs(&all, true), &[Key]).deploying(runs),
            Bound::new(worlds::jobs(runs, false), &[Key, Key]).deploying(runs),
        ],
    });
}

#[test]
fn seeded_long_histories_keep_the_guarantees() {
    let seeds = chosen_seeds().unwrap_or(1..if is_long_run() { 2_001 } else { 21 });
    let mut search = Search::default();
    for seed in seeds.clone() {
        play_in_every_world(&mut search, seed);
    }

    println!("seeds {seeds:?}: {} histories, {} states", search.histories, search.states);
    conclude(search);
}

#[test]
fn seeds_with_rare_races_keep_the_guarantees() {
    let seeds = [
        1_241,  // The node of a replacement that is never restarted shuts down before its start.
        5_079,  // A global job is stopped while its node shuts down.
        5_459,  // An update arrives while a withdrawn task still holds a port.
        20_059, // A node returns before its task's replacement is placed.
        21_156, // A node returns long after its tasks were told to stop.
        30_724, // A deploy interrupts the rollback to a failed version.
        31_355, // An update has to continue although its task never listens.
        32_345, // A deploy fails after a rollback has paused.
        32_975, // A command waits for a scheduled job whose runs have no gap.
        34_185, // A rollback waits for a pending task that is older than itself.
        41_465, // A service with a volume is scaled down to one replica during an update.
        60_250, // A rollback keeps a task that ends and isn't restarted.
        71_301, // Two slots are offered each other's host ports.
    ];

    let mut search = Search::default();
    seeds.into_iter().for_each(|seed| search.play_seed(seed, Vocabulary::OneService));
    // A global service on a share is renamed.
    search.play_seed(514, Vocabulary::Everything);
    // A node loses its task database, and then its power, before a job's task is healthy.
    search.play_seed(200_076, Vocabulary::Everything);
    // Among others: a node shuts down with a prepared successor, a paused update has two tasks in
    // one slot, two versions are pending for different reasons, and a node has unknown writers.
    for seed in [900_524, 910_598, 911_771, 920_089, 920_404, 921_213, 921_985] {
        play_in_every_world(&mut search, seed);
    }
    // A global task fails for good during `service start`, and a node returns to a paused update.
    // A drain stops a finished job's late task, outlasts a crash loop, or meets a paused rollback.
    for seed in [940_668, 941_450, 960_156, 960_920, 961_334, 970_623, 991_507] {
        play_in_every_world(&mut search, seed);
    }
    // An update pauses while a slot's task of the good version still waits for its data, and a node
    // shuts down with a start-first replacement that is never restarted.
    for seed in [1_400_747, 1_401_632] {
        play_in_every_world(&mut search, seed);
    }
    // A service grows during a paused update, when its good version has no tasks left.
    play_in_every_world(&mut search, 1_402_028);
    // A service grows after its second replica was the only one.
    play_in_every_world(&mut search, 1_410_054);
    // Another replica wants the host port on the node that has the first one's directory.
    play_in_every_world(&mut search, 980_003);
    // A rollback interrupts an update, and returns to a version that was interrupted too.
    play_in_every_world(&mut search, 991_261);
    conclude(search);
}

fn play_in_every_world(search: &mut Search, seed: u128) {
    search.play_seed(seed, Vocabulary::OneService);
    search.play_seed(seed, Vocabulary::Everything);
    search.play_seed_in(seed, worlds::random_with_directory);
}

fn explore(bounds: Vec<Bound>) {
    let mut search = Search::default();
    for Bound { worlds, timings } in bounds {
        let histories = search.histories;
        let states = search.states;
        worlds.iter().for_each(|setup| search.explore(*setup, timings));

        let histories = search.histories - histories;
        let states = search.states - states;
        let bound =
            format!("{} worlds, up to {} events at {timings:?}", worlds.len(), timings.len());
        println!("{bound}: {histories} histories, {states} states");
    }
    conclude(search);
}

fn conclude(search: Search) {
    if let Some(report) = search.report() {
        panic!("{report}");
    }
}
