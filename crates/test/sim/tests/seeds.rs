//! The seeds that every test run plays. `./test --release` plays more of them.
//!
//! A failing seed becomes a named test below, with what it showed.

use sim::{Scenario, SimPlan, run};
use testkit::is_long_run;

/// The seeds are split across tests, so that they use two cores and `./test` can run only the
/// first.
fn run_seed(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let outcome = run(SimPlan::new(seed));
        let command = format!("cargo xtask sim --seed {seed}");
        assert_eq!(outcome.violation, None, "{command}\n{}", outcome.state);
        assert!(outcome.entries >= 6, "seed {seed} did not even found its cluster");
    }
}

#[test]
fn seeds_1_to_25() {
    run_seed(1..26);
}

#[test]
fn seeds_26_to_150() {
    run_seed(26..if is_long_run() { 151 } else { 76 });
}

#[test]
fn seeds_151_to_300() {
    run_seed(151..if is_long_run() { 301 } else { 161 });
}

#[test]
fn a_seed_is_replayed_bit_for_bit() {
    let first = run(SimPlan::new(7));
    assert_eq!(first, run(SimPlan::new(7)));
    assert_ne!(first.digest, run(SimPlan::new(8)).digest);
}

/// Updates, rollbacks and drains continue wherever the old leader stopped.
#[test]
fn maintenance_survives_the_loss_of_its_leader_after_each_entry() {
    for seed in [4, 12] {
        let plan = SimPlan { kind: Scenario::Maintenance, ..SimPlan::new(seed) };
        let entries = run(SimPlan { leader_lost_at: Some(u64::MAX), ..plan }).entries;
        assert!(entries > 50, "nothing happened");
        for entry in (7..entries).step_by(if is_long_run() { 1 } else { 5 }) {
            let outcome = run(SimPlan { leader_lost_at: Some(entry), ..plan });
            assert_eq!(outcome.violation, None, "seed {seed}, entry {entry}\n{}", outcome.state);
        }
    }
}

#[test]
fn volumes_never_have_two_writers() {
    let mut failovers = 0;
    let mut moves = 0;
    for seed in 1..=24 {
        let outcome = run(SimPlan::for_volumes(seed));
        assert_eq!(outcome.violation, None, "sim --volumes --seed {seed}\n{}", outcome.state);
        failovers += outcome.openings.0;
        moves += outcome.openings.1;
    }
    println!("{failovers} failovers, {moves} moves");
    assert!(failovers >= 12 && moves >= 6, "too little has happened");
}

#[test]
fn edits_of_a_stack_file_endanger_no_database() {
    // In seed 56, a volume is renamed before its node has reported it. In 93 and 138, a service is
    // scaled up while its volume moves. In 90187, it is scaled down while its first slot waits.
    for seed in (1..=5).chain([56, 93, 138, 90_187]) {
        let outcome = run(SimPlan::for_edits(seed));
        assert_eq!(outcome.violation, None, "sim --edits --seed {seed}\n{}", outcome.state);
    }
}

/// A primary of an earlier release syncs one of its two volumes just before it loses its disk.
#[test]
fn a_group_does_not_fail_over_on_a_report_from_before_the_last_sync() {
    let outcome = run(SimPlan::for_volumes(75_514));
    assert_eq!(outcome.violation, None, "{}", outcome.state);
}

/// The leader is suspended, and is re-elected before its loops learn that another manager has led.
#[test]
fn a_leader_that_was_held_up_does_not_fail_over_on_old_silences() {
    assert_eq!(run(SimPlan::for_volumes(69)).violation, None);
}

/// A primary is rolled back to before its first sync, and an empty start returns to a node whose
/// old task is still running.
#[test]
fn an_early_rollback_and_a_repeated_empty_start_lose_nothing() {
    for seed in [365, 555] {
        let outcome = run(SimPlan::for_volumes(seed));
        assert_eq!(outcome.violation, None, "sim --volumes --seed {seed}\n{}", outcome.state);
    }
}

#[test]
fn a_user_may_accept_a_loss_above_the_limit() {
    assert_eq!(run(SimPlan::for_volumes(703)).violation, None);
}

#[test]
fn held_updates_keep_their_promises() {
    // In seed 154, a node returns with a command that it hasn't started yet.
    for seed in (1..=8).chain([154]) {
        let outcome = run(SimPlan::for_holds(seed));
        assert_eq!(outcome.violation, None, "sim --holds --seed {seed}\n{}", outcome.state);
    }
}

#[test]
fn a_stack_ends_up_on_one_release() {
    for seed in 1..=8 {
        let outcome = run(SimPlan::for_releases(seed));
        assert_eq!(outcome.violation, None, "sim --releases --seed {seed}\n{}", outcome.state);
    }
}

#[test]
fn a_slow_leader_stops_no_healthy_task() {
    for seed in 1..=6 {
        let outcome = run(SimPlan::for_overload(seed));
        assert_eq!(outcome.violation, None, "sim --overload --seed {seed}\n{}", outcome.state);
    }
}

/// Two of five managers hang while the others elect a leader.
#[test]
fn hung_managers_keep_no_node_from_the_leader() {
    const { assert!(agent::SEARCH_TIME_MAX.0 < dispatch::ARRIVAL_GAP_MAX.0) };
    for seed in [2_701_085, 2_701_097, 2_701_109] {
        let outcome = run(SimPlan::for_overload(seed));
        assert_eq!(outcome.violation, None, "sim --overload --seed {seed}\n{}", outcome.state);
    }
}
