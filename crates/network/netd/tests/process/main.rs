//! Tests the real netd process, which this binary starts, with real namespaces and sockets.
//!
//! The tests need root. Arguments select tests by part of their name, and `--list` prints the
//! names.

#![allow(clippy::unwrap_used)] // A test: see the lints of the workspace.

mod forwarding;
mod life;
mod names;
mod ports;
mod support;
mod tunnels;

use std::process::ExitCode;

use testkit::{Test, run_tests};

fn main() -> ExitCode {
    netd::run_if_netd();
    let tests: Vec<Test> =
        [names::TESTS, life::TESTS, ports::TESTS, forwarding::TESTS, tunnels::TESTS].concat();
    // Each test has its own network namespace, so all ports are free.
    run_tests(&tests, support::enter_new_namespace, || ())
}
