//! Builds the tests of the chosen packages, and runs them with cargo-nextest.
//!
//! nextest counts a test that calls `testkit::skip` as passed, so the result is counted again from
//! its report.

mod report;
mod selection;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;

use self::report::{Cost, Report};
use self::selection::{Selection, Tier};
use crate::dev_build;

const VARIABLES: &str = "\
Variables that the tests read:
  SHOAL_LONG_TESTS=1     Run the long version of every test
  SHOAL_BIN, WHOAMI_BIN  Test these programs instead of the debug build
  SHOAL_OLD_BIN          The earlier release for tests that upgrade from one
  SHOAL_TEST_LOGS=1      Keep the daemons' logs even if the test passes
  SHOAL_RECORD_DIR       Record a new sample of stored data in this directory
  SHOAL_ROUNDS           Number of kills, power cuts or faults
  SHOAL_CASES            Number of generated inputs
  SHOAL_CONNECTIONS      Number of connections during a rolling update
  SHOAL_CYCLES           Number of deploys in the test for memory leaks
  SHOAL_IMAGE_MB         Size of the image that nodes share
  SHOAL_PAGE             The script in tests/dashboard that drives Chromium
  DOCKER_BIN, DOCKERD, TRAEFIK_BIN, COMPOSE_BIN
                         The other programs to compare with
  COMPOSE_FILES          A directory of public Compose files";
const LONGER_RUNS: &str = include_str!("nextest/longer_runs.txt");

#[derive(Args, Default)]
#[command(after_help = VARIABLES, after_long_help = format!("{VARIABLES}\n\n{LONGER_RUNS}"))]
pub(crate) struct TestOptions {
    /// Only test these packages [default: all]
    #[arg(long, short)]
    package: Vec<String>,
    /// Skip the tests of these packages
    #[arg(long)]
    exclude: Vec<String>,
    /// Only run one part of the tests [default: all]
    #[arg(long)]
    tier: Option<Tier>,
    /// Arguments for `cargo nextest run`, such as test names, `--nocapture` or `--test-threads`
    #[arg(last = true)]
    args: Vec<String>,
}

impl TestOptions {
    fn captures_output(&self) -> bool {
        !self.args.iter().any(|arg| arg == "--nocapture" || arg == "--no-capture")
    }
}

pub(crate) fn run(root: &Path, options: &TestOptions) -> Result<()> {
    let selection = Selection::new(root, options)?;
    let packages = dev_build::select(selection.packages.iter().map(String::as_str));
    if selection.starts_daemons {
        dev_build::cluster_programs(root)?;
    }
    dev_build::run(dev_build::command(root).args(&packages).arg("--tests"))?;

    // An earlier report must not stand in for a run that doesn't get to write one.
    let report = root.join("target/nextest").join(selection.profile).join("junit.xml");
    if report.exists() {
        fs::remove_file(&report).context("cannot remove the last test report")?;
    }

    let mut nextest = nextest(root);
    if options.tier == Some(Tier::Quick) {
        nextest.env("PATH", declared_programs(root)?);
    }
    let status = nextest
        .args(["nextest", "run", "--ignore-default-filter", "--profile", selection.profile])
        .args(&packages)
        .args(["--tests", "--filterset", &selection.filter])
        .args(&options.args)
        .status()
        .context("cannot start cargo-nextest; `./test packages` installs it")?;

    if options.captures_output() && report.exists() {
        summarize(root, &Report::parse(&fs::read_to_string(report)?)?)?;
    }
    ensure!(status.success(), "the tests failed");
    Ok(())
}

/// Measures the upper time limits that tests state with `testkit::time_goal`.
pub(crate) fn run_time_goals(root: &Path) -> Result<()> {
    run(root, &TestOptions { tier: Some(Tier::TimeGoals), ..TestOptions::default() })
}

/// Prefers the nextest that `./test packages` has put below `target`.
fn nextest(root: &Path) -> Command {
    let own = root.join("target/tools/bin/cargo-nextest");
    let program = if own.exists() { own.into() } else { OsString::from("cargo-nextest") };
    let mut command = crate::without_package_variables(Command::new(program));
    command.current_dir(root);
    command
}

/// Returns a search path with only the programs that the installer declares for the quick tests. A
/// test that needs another one then fails everywhere, and not only on a fresh machine.
fn declared_programs(root: &Path) -> Result<PathBuf> {
    let dir = root.join("target/tools/quick");
    ensure!(dir.is_dir(), "{} is missing: run `./test`", dir.display());
    Ok(dir)
}

/// Prints the result, and adds the details to the files that `./test` shows at its end.
fn summarize(root: &Path, report: &Report) -> Result<()> {
    let Report { passed, skipped, failed, costs } = report;
    let cost_lines: Vec<String> = costs.iter().map(cost_line).collect();
    if costs.len() > COSTS_SHOWN {
        let total: Duration = costs.iter().map(|cost| cost.cpu).sum();
        println!("The cluster tests used {} s of CPU time. The most expensive:", total.as_secs());
        print!("{}", cost_lines[..COSTS_SHOWN].concat());
    }

    print!("{}", skipped.concat());
    println!("test result: {passed} passed, {} failed, {} skipped", failed.len(), skipped.len());

    let logs = crate::target(root).join("test-logs");
    fs::create_dir_all(&logs)?;
    for (name, entries) in [("skipped", skipped), ("failures", failed), ("cpu", &cost_lines)] {
        let mut file = File::options().append(true).create(true).open(logs.join(name))?;
        file.write_all(entries.concat().as_bytes())?;
    }
    Ok(())
}

fn cost_line(cost: &Cost) -> String {
    let cpu = cost.cpu.as_secs_f64();
    format!("{cpu:6.1} s in {:3} s  {}\n", cost.elapsed.as_secs(), cost.test)
}

const COSTS_SHOWN: usize = 20;
