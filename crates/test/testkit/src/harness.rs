//! Runs the tests of a program that needs its own `main`, through libtest-mimic.

use std::process::ExitCode;

use libtest_mimic::{Arguments, Completion, Trial};

use crate::skip;

/// A name and what it runs.
pub type Test = (&'static str, fn());

/// Runs or lists the tests that the command line selects. `before` and `after` are called once
/// around a run.
pub fn run_tests(tests: &[Test], before: fn(), after: fn()) -> ExitCode {
    // These tests fork and change namespaces, so they run one by one on the main thread.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    let trials = tests.iter().copied().map(trial).collect();
    if arguments.list {
        return libtest_mimic::run(&arguments, trials).exit_code();
    }

    before();
    let conclusion = libtest_mimic::run(&arguments, trials);
    after();
    conclusion.exit_code()
}

fn trial((name, test): Test) -> Trial {
    Trial::ignorable_test(name, move || {
        Ok(skip::reason_given_by(test).map_or(Completion::Completed, Completion::ignored_with))
    })
}
