//! Decides which packages a test run has to build, and which of their tests it runs.

use std::path::Path;

use anyhow::{Result, ensure};
use cargo_metadata::Package;

use super::TestOptions;

/// The packages outside `crates/core` that have quick tests. `.config/nextest.toml` says which of
/// their tests those are.
const QUICK_PACKAGES: [&str; 4] = ["store", "wire", "sim", HARNESS];
/// The packages whose tests the `time-goals` profile lists.
const TIMED_PACKAGES: [&str; 3] = ["store", "datapath", HARNESS];
/// The package whose harness starts daemons.
const HARNESS: &str = "integration";

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Tier {
    /// The tests of a plain `./test`
    Quick,
    /// The tests that `./test --all` adds
    Rest,
    /// The tests with an upper time limit, alone and with that limit enforced
    TimeGoals,
}

pub(super) struct Selection {
    pub(super) packages: Vec<String>,
    pub(super) starts_daemons: bool,
    /// The profile in `.config/nextest.toml`.
    pub(super) profile: &'static str,
    pub(super) filter: String,
}

impl Selection {
    pub(super) fn new(root: &Path, options: &TestOptions) -> Result<Self> {
        let metadata = crate::metadata(root)?;
        let mut packages = metadata.workspace_packages();
        for name in options.package.iter().chain(&options.exclude) {
            let is_known = packages.iter().any(|package| package.name == name);
            ensure!(is_known, "there is no package `{name}` in this workspace");
        }

        let is_in = |names: &[String], package: &Package| names.contains(&package.name);
        packages.retain(|package| options.package.is_empty() || is_in(&options.package, package));
        packages.retain(|package| !is_in(&options.exclude, package));
        let filter = match options.tier {
            Some(Tier::Quick) => {
                packages.retain(|package| has_quick_tests(root, package));
                "default()".to_owned()
            }
            Some(Tier::Rest) => {
                packages.retain(|package| !is_core(root, package));
                let quick = QUICK_PACKAGES.map(|name| format!("package({name})")).join(" | ");
                format!("not (default() & ({quick}))")
            }
            Some(Tier::TimeGoals) => {
                packages.retain(|package| TIMED_PACKAGES.contains(&package.name.as_str()));
                "default()".to_owned()
            }
            None => "all()".to_owned(),
        };

        Ok(Self {
            starts_daemons: packages.iter().any(|package| uses_harness(package)),
            packages: packages.iter().map(|package| package.name.to_string()).collect(),
            profile: match options.tier {
                Some(Tier::Quick | Tier::Rest) => "tiers",
                Some(Tier::TimeGoals) => "time-goals",
                None => "default",
            },
            filter,
        })
    }
}

fn is_core(root: &Path, package: &Package) -> bool {
    package.manifest_path.starts_with(root.join("crates/core"))
}

fn has_quick_tests(root: &Path, package: &Package) -> bool {
    is_core(root, package) || QUICK_PACKAGES.contains(&package.name.as_str())
}

fn uses_harness(package: &Package) -> bool {
    package.name == HARNESS || package.dependencies.iter().any(|it| it.name == HARNESS)
}
