//! Upper time limits, which only the benchmarks enforce.
//!
//! On a busy machine, such a limit fails without a fault in the product. `cargo xtask bench
//! time-goals` runs the tests that have one alone, and `.config/nextest.toml` lists them.

use std::time::Duration;

/// Prints how long something took.
///
/// # Panics
/// In the benchmark, if it took as long as `goal` or longer.
#[track_caller]
pub fn time_goal(what: &str, took: Duration, goal: Duration) {
    println!("{what}: {took:.1?} (the goal is under {goal:?})");

    let is_benchmark = std::env::var("NEXTEST_PROFILE").is_ok_and(|name| name == "time-goals");
    assert!(!is_benchmark || took < goal, "{what} took {took:?}");
}
