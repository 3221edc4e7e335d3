//! Tests the runtime with real containers. This binary is the test runner, the shim, and the probe
//! that runs inside them.
//!
//! The tests need root, and work on cgroup v1, hybrid and v2. Arguments select tests by part of
//! their name, and `--list` prints the names.

#![allow(unsafe_code, clippy::unwrap_used)] // A test: see the lints of the workspace.

mod devices;
mod exec;
mod fields;
mod files;
mod hostile_trees;
mod images;
mod life;
mod logs;
mod mount_guards;
mod odd_image;
mod probe;
mod process_guards;
mod registry;
mod sandboxes;
mod scribble;
mod security;
mod standalone;
mod standalone_files;
mod support;
mod task_volumes;
mod transfer;
mod user_namespaces;
mod volumes;

use std::process::ExitCode;

use testkit::{Test, run_tests};

fn main() -> ExitCode {
    shim::run_if_shim();
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|first| first == probe::SUBCOMMAND) {
        return probe::run(&args[1..]);
    }
    let tests: Vec<Test> = [
        life::TESTS,
        logs::TESTS,
        fields::TESTS,
        devices::TESTS,
        exec::TESTS,
        files::TESTS,
        hostile_trees::TESTS,
        security::TESTS,
        mount_guards::TESTS,
        process_guards::TESTS,
        images::TESTS,
        registry::TESTS,
        transfer::TESTS,
        volumes::TESTS,
        task_volumes::TESTS,
        sandboxes::TESTS,
        user_namespaces::TESTS,
        standalone::TESTS,
        standalone_files::TESTS,
    ]
    .concat();
    run_tests(&tests, || (), || ())
}
