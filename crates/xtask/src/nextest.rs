//! Runs tests with cargo-nextest, after building the daemon that they start.
//!
//! nextest counts a test that calls `testkit::skip` as passed, so the result is counted again from
//! its report.

mod report;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use self::report::Report;

#[derive(Args)]
pub(crate) struct TestOptions {
    /// Only test these packages [default: all]
    #[arg(long, short)]
    package: Vec<String>,
    /// Skip the tests of these packages
    #[arg(long)]
    exclude: Vec<String>,
    /// Only run the tests of a plain `./test`
    #[arg(long, conflicts_with = "slow")]
    quick: bool,
    /// Only run the tests that `./test --all` adds
    #[arg(long)]
    slow: bool,
    /// Arguments for `cargo nextest run`, such as test names, `--nocapture` or `--test-threads`
    #[arg(last = true)]
    args: Vec<String>,
}

impl TestOptions {
    fn profile(&self) -> &'static str {
        if self.quick || self.slow { "stages" } else { "default" }
    }

    /// Selects tests with a filter. Selecting packages in cargo would change the enabled features,
    /// and recompile most dependencies.
    fn filter(&self) -> String {
        let package = |name: &String| format!("package({name})");
        let mut terms = vec![if self.slow { "not default()" } else { "default()" }.to_owned()];
        if !self.package.is_empty() {
            let wanted: Vec<String> = self.package.iter().map(package).collect();
            terms.push(format!("({})", wanted.join(" or ")));
        }
        terms.extend(self.exclude.iter().map(|name| format!("not {}", package(name))));
        terms.join(" and ")
    }

    fn captures_output(&self) -> bool {
        !self.args.iter().any(|arg| arg == "--nocapture" || arg == "--no-capture")
    }
}

pub(crate) fn run(root: &Path, options: &TestOptions) -> Result<()> {
    let build = ["build", "--workspace", "--lib", "--bins", "--tests"];
    let built = crate::cargo().args(build).current_dir(root).status();
    ensure!(built.context("cannot start cargo")?.success(), "the tests do not compile");

    // An earlier report must not stand in for a run that doesn't get to write one.
    let report = root.join("target/nextest").join(options.profile()).join("junit.xml");
    if report.exists() {
        fs::remove_file(&report).context("cannot remove the last test report")?;
    }

    let status = nextest(root)?
        .args(["nextest", "run", "--ignore-default-filter", "--profile", options.profile()])
        .args(["--workspace", "--tests", "--filterset", &options.filter()])
        .args(&options.args)
        .status()
        .context("cannot start cargo-nextest; `./test packages` installs it")?;

    if options.captures_output() && report.exists() {
        summarize(root, &Report::parse(&fs::read_to_string(report)?)?)?;
    }
    ensure!(status.success(), "the tests failed");
    Ok(())
}

/// Prefers the nextest that `./test packages` has put below `target`.
fn nextest(root: &Path) -> Result<Command> {
    let own = root.join("target/tools/bin/cargo-nextest");
    let program = if own.try_exists()? { own.into() } else { OsString::from("cargo-nextest") };
    let mut command = crate::without_package_variables(Command::new(program));
    command.current_dir(root);
    Ok(command)
}

/// Prints the result, and adds the details to the files that `./test` shows at its end.
fn summarize(root: &Path, report: &Report) -> Result<()> {
    let Report { passed, skipped, failed } = report;
    print!("{}", skipped.concat());
    println!("test result: {passed} passed, {} failed, {} skipped", failed.len(), skipped.len());

    let logs = crate::target(root).join("test-logs");
    fs::create_dir_all(&logs)?;
    for (name, entries) in [("skipped", skipped), ("failures", failed)] {
        let mut file = File::options().append(true).create(true).open(logs.join(name))?;
        file.write_all(entries.concat().as_bytes())?;
    }
    Ok(())
}
