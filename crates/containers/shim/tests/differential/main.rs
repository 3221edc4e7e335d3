//! Runs the same OCI configuration under runc and under Shoal's executor, and compares everything
//! that a process inside can observe.
//!
//! The tests need root and the Debian package `runc`. They run in their own namespaces, so that a
//! faulty executor cannot affect the host.
//!
//! `SHOAL_CASES` sets how many random configurations are tried, and `SHOAL_SEED` the first seed.

#![allow(unsafe_code, clippy::unwrap_used)] // A test: see the lints of the workspace.

mod bundle;
mod fields;
mod probe;
mod random;

use std::process::ExitCode;

use testkit::{Test, run_tests};

use crate::bundle::{Bundle, Runtime};
use crate::fields::{FIELDS, plain};
use crate::random::Random;

const TESTS: &[Test] = &[
    ("every_field_matches_runc", every_field_alone),
    ("generated_configurations_match_runc", generated),
    ("exec_matches_runc", joining),
    ("exec_gets_its_open_file_limit", joining_with_open_files),
];

/// The prefixes of lines that may differ, each with the reason.
const KNOWN_DIFFERENCES: &[(&str, &str)] = &[
    ("parent-death-signal", "ours ends with its shim, where the caller wants it"),
    ("device 10:200", "the first releases of runc 1.2 don't let a container open tun"),
    ("mount /sys/fs/cgroup ", "runc 1.1 leaves the directory of the hierarchies writable"),
    ("limit devices/devices.list c 10:200", "the same"),
    ("status SigIgn", "runc passes on signals that its caller ignored"),
    ("open 0", "runc copies its input"),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.first().map(String::as_str) {
        Some(probe::SUBCOMMAND) => return probe::print(&args[1..]),
        Some(bundle::RUN) => return bundle::run_ours(args[1].as_ref()),
        Some(bundle::JOIN) => return bundle::join_ours(&args[1..]),
        _ => {}
    }
    let prepare = || {
        bundle::isolate();
        bundle::prepare();
    };
    run_tests(TESTS, prepare, bundle::remove)
}

fn compare(name: &str, config: &shim::oci::OciConfig) -> Result<(), String> {
    let of = |runtime| Bundle::new(config.clone()).run(runtime);
    same(name, &of(Runtime::Runc), &of(Runtime::Ours))
}

/// It also counts as the same if both runtimes reject the configuration.
fn same(
    name: &str,
    runc: &Result<String, String>,
    ours: &Result<String, String>,
) -> Result<(), String> {
    let (runc, ours) = match (runc, ours) {
        (Err(_), Err(ours)) if !ours.is_empty() => return Ok(()),
        (Ok(runc), Ok(ours)) => (runc, ours),
        _ => return Err(format!("{name}\n  runc: {runc:?}\n  ours: {ours:?}")),
    };
    let known = |line: &&str| KNOWN_DIFFERENCES.iter().any(|(start, _)| line.starts_with(start));
    let missing = |from: &str, of: &str, mark: &str| -> Vec<String> {
        let has: std::collections::BTreeSet<&str> = of.lines().collect();
        let lines = from.lines().filter(|line| !has.contains(line) && !known(line));
        lines.map(|line| format!("  {mark} {line}")).collect()
    };
    let different = [missing(runc, ours, "runc"), missing(ours, runc, "ours")].concat();
    match different.is_empty() {
        true => Ok(()),
        false => Err(format!("{name}\n{}", different.join("\n"))),
    }
}

fn report(failures: &[String], cases: usize) {
    assert!(failures.is_empty(), "{} of {cases} differ\n{}", failures.len(), failures.join("\n"));
}

fn every_field_alone() {
    let mut failures = Vec::new();
    let mut cases = 1;
    failures.extend(compare("plain", &plain()).err());
    for field in FIELDS {
        for (number, value) in field.values.iter().enumerate() {
            let mut config = plain();
            value(&mut config);
            failures.extend(compare(&format!("{} {number}", field.name), &config).err());
            cases += 1;
        }
    }
    report(&failures, cases);
}

fn generated() {
    let number = |name, otherwise| {
        std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
    };
    let first = number("SHOAL_SEED", 1);
    let cases = number("SHOAL_CASES", 30);
    let failures: Vec<String> = (first..first + cases)
        .filter_map(|seed| {
            let mut random = Random::new(seed);
            let mut picked: Vec<(usize, usize)> = Vec::new();
            for _ in 0..=random.below(4) {
                let field = random.below(FIELDS.len());
                picked.push((field, random.below(FIELDS[field].values.len())));
            }
            let differs = |picked: &[(usize, usize)]| {
                let mut config = plain();
                picked.iter().for_each(|(field, value)| FIELDS[*field].values[*value](&mut config));
                let names: Vec<String> =
                    picked.iter().map(|(f, v)| format!("{} {v}", FIELDS[*f].name)).collect();
                compare(&format!("seed {seed}: {}", names.join(", ")), &config).err()
            };
            let mut failure = differs(&picked)?;
            // Shrink the configuration to the smallest one that still fails.
            let mut at = 0;
            while at < picked.len() {
                let mut fewer = picked.clone();
                fewer.remove(at);
                match differs(&fewer) {
                    Some(smaller) => (picked, failure) = (fewer, smaller),
                    None => at += 1,
                }
            }
            Some(failure)
        })
        .collect();
    report(&failures, cases as usize);
}

fn joining() {
    let mut failures = Vec::new();
    let mut cases = 0;
    for (name, change) in fields::EXEC_FIELDS {
        let mut config = plain();
        change(&mut config);
        let of = |runtime| Bundle::new(config.clone()).join(runtime);
        failures.extend(same(name, &of(Runtime::Runc), &of(Runtime::Ours)).err());
        cases += 1;
    }
    report(&failures, cases);
}

/// runc 1.1.5 is no reference here: `runc exec` sets the limit from outside, and races with
/// Go's runtime, which raises it (opencontainers/runc, pull request 4265).
fn joining_with_open_files() {
    let mut config = plain();
    fields::limit(&mut config, "RLIMIT_NOFILE", 64, 128);
    let facts = Bundle::new(config).join(Runtime::Ours).unwrap();
    let limit = facts.lines().find(|line| line.starts_with("limit Max open files"));
    assert_eq!(limit, Some("limit Max open files 64 128 files"));
}
