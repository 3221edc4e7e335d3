//! Helpers for tests: a text language for cluster states, a printer for plans, and fakes with their
//! conformance suites.
//!
//! The same fixture text always gives the same snapshot, including its IDs. The fakes are behind a
//! feature that the core's tests don't need. Nothing that ships may depend on this crate.

#[cfg(feature = "interfaces")]
pub mod bottleneck;
#[cfg(feature = "interfaces")]
pub mod conformance;
#[cfg(feature = "interfaces")]
pub mod fake;
mod fixture;
mod harness;
#[cfg(target_os = "linux")]
pub mod netns;
#[cfg(target_os = "linux")]
pub mod ports;
mod print;
mod secret_driver;
pub mod servers;
mod skip;
mod time_goal;
mod wait;

pub use fixture::{Fixture, apply, apply_decided, fixture, node_id, service_id};
pub use harness::{Test, run_tests};
pub use print::print_plan;
pub use secret_driver::add_driver_secret;
pub use skip::{is_long_run, skip};
pub use time_goal::time_goal;
pub use wait::eventually;

/// Compares two texts line by line, ignoring trailing spaces and `#` comments.
///
/// # Panics
/// When they differ, with both printed in full.
pub fn assert_text(got: &str, want: &str) {
    let clean = |text: &str| -> Vec<String> {
        text.lines()
            .map(|line| line.split('#').next().unwrap_or_default().trim())
            .filter(|line| !line.is_empty())
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect()
    };
    assert!(clean(got) == clean(want), "\n--- got\n{got}\n--- want\n{want}\n");
}
