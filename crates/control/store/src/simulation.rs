//! A deterministic simulation of one to five nodes, on one thread with a paused clock.
//!
//! openraft, the log, the snapshots, the keys, the checks and the decisions of the `recovery` and
//! `cluster` crates are the real ones. The disk, the network and the scheduler are replaced, and a
//! seed decides every delay and fault.
//! [`invariants`] lists what must hold.
//!
//! `SHOAL_STORE_SEEDS=FIRST..END` chooses other seeds. With `SHOAL_STORE_TRACE=1`, a run prints its
//! events and the stores' logs.
//!
//! A reverted manager forgets what it has confirmed, so a write that depended on it can be lost.
//! While a minority is reverted, the simulation demands that every write survives that all voters
//! have stored.
//!
//! It can't generate older releases, address changes, CA rotation, scheduled backups, a crash while
//! a log is being moved, or damage to certificates, `node.json` or `tasks.db`.

mod agent;
mod chain;
mod commands;
mod convergence;
mod daemon;
mod faults;
mod host;
mod invariants;
mod keys;
mod leases;
mod minority;
mod network;
mod operator;
mod oracle;
mod scheduler;
mod services;
mod world;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

pub(crate) use scheduler::Process;

const SEEDS: Range<u64> = 0..20;
/// So many seeds must reach every rare path.
const COVERING_SEEDS: u64 = 500;
const FAILURES_MAX: usize = 10;

/// The paths that the seeds must reach, or else they would prove less than they seem to.
const RARE_PATHS: &[&str] = &[
    "advice followed",
    "backup restored",
    "contradicting leader",
    "contradicting snapshot",
    "crashed copy restarted",
    "deposed leader checked",
    "damaged file rewritten",
    "damaged log rewritten",
    "digest outvoted",
    "digests agree",
    "digests disputed",
    "earlier ID noticed",
    "excluded manager rejoined",
    "halted store reopened",
    "hung leader makes way",
    "key lost",
    "key written again",
    "last resort",
    "late snapshot discarded",
    "leader ignored",
    "log deleted",
    "log set aside",
    "log waits for disk space",
    "loss accepted",
    "lost end noticed",
    "manager repaired",
    "manager unlocked",
    "minority reverted",
    "new cluster refused",
    "new cluster started",
    "node joined again",
    "older image noticed",
    "older snapshot used",
    "recovery interrupted",
    "repair waits for its turn",
    "restart advised",
    "snapshot installed",
    "snapshot retried",
    "start refused",
    "superseded leader stopped",
    "unreadable snapshot in a transfer",
    "unsynced end written again",
    "vote on a full disk",
];

thread_local! {
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = RefCell::default();
}

pub(crate) fn count(path: &'static str) {
    assert!(RARE_PATHS.contains(&path), "`{path}` is missing from the list of rare paths");
    COUNTS.with_borrow_mut(|counts| *counts.entry(path).or_default() += 1);
}

/// Returns a hash of everything that has happened, or the invariant that was violated.
fn simulate(seed: u64) -> Result<u64, String> {
    scheduler::run(seed, world::run)
}

fn chosen_seeds() -> Option<Range<u64>> {
    let text = std::env::var("SHOAL_STORE_SEEDS").ok()?;
    let (first, end) = text.split_once("..").expect("SHOAL_STORE_SEEDS must be FIRST..END");
    Some(first.parse().unwrap()..end.parse().unwrap())
}

#[test]
fn the_invariants_hold() {
    if scheduler::is_traced() {
        let logs = tracing_subscriber::fmt().without_time().with_ansi(false);
        logs.with_env_filter(std::env::var("RUST_LOG").unwrap_or("store=info".into())).init();
    }

    let seeds = chosen_seeds().unwrap_or(SEEDS);
    let mut failures = 0;
    for seed in seeds.clone() {
        if failures == FAILURES_MAX {
            break;
        }
        if let Err(violation) = simulate(seed) {
            failures += 1;
            println!("seed {seed}: {violation}");
        }
    }

    let counts = COUNTS.take();
    println!("{counts:#?}");
    assert_eq!(failures, 0, "some seeds have failed");
    if seeds.end - seeds.start >= COVERING_SEEDS {
        let missed: Vec<_> = RARE_PATHS.iter().filter(|it| !counts.contains_key(*it)).collect();
        assert!(missed.is_empty(), "no seed has reached {missed:?}");
    }
}

#[test]
fn a_learner_that_is_forced_finds_a_later_one_that_it_does_not_know() {
    simulate(912_622).unwrap();
}

#[test]
fn a_seed_replays_exactly() {
    let mut traces = Vec::new();
    for seed in chosen_seeds().unwrap_or(0..3) {
        let trace = simulate(seed);
        assert_eq!(simulate(seed), trace, "seed {seed}");
        assert!(!traces.contains(&trace), "seed {seed} has changed nothing");
        traces.push(trace);
    }
}
