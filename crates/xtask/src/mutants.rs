//! Mutation testing for the deciders. It applies each fault in `tests/support/mutants/list.txt` to
//! a copy of the sources, and checks that some test fails. The repository itself is not changed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::store_simulation;

/// A list of mutants, and the checks that should catch them. The quick checks come first, because
/// they catch most mutants.
pub(crate) struct Suite {
    list: &'static str,
    checks: &'static [Check],
}

enum Check {
    /// Options for `cargo test`.
    Tests(&'static str),
    /// Options for the simulation.
    Simulation(&'static str),
}

pub(crate) const DECIDERS: Suite = Suite {
    list: "tests/support/mutants/list.txt",
    checks: &[
        Check::Tests("--package orchestrator --package scheduler --package dispatch --tests"),
        Check::Tests("--package sim --test fixpoint"),
        Check::Simulation("--seed 1 --count 200"),
    ],
};
pub(crate) const VOLUMES: Suite = Suite {
    list: "tests/support/mutants/volumes.txt",
    checks: &[Check::Simulation("--volumes --count 100")],
};
pub(crate) const STORE: Suite = Suite {
    list: "tests/support/mutants/store.txt",
    checks: &[Check::Tests(store_simulation::TEST_OPTIONS)],
};
const STORE_SEEDS: &str = "0..2000";
/// Some mutations cause endless loops.
const TIMEOUT_SECONDS: &str = "600";
const CAUGHT_PERCENT_MIN: usize = 95;

struct Mutant {
    file: PathBuf,
    old: String,
    new: String,
}

impl Mutant {
    /// Returns the text of the file with the fault in it.
    fn apply(&self, root: &Path) -> Result<String> {
        let file = self.file.display();
        let text = fs::read_to_string(root.join(&self.file)).with_context(|| file.to_string())?;
        let count = text.matches(&self.old).count();
        ensure!(count == 1, "{file} must contain this once, not {count} times: {}", self.old);
        Ok(text.replace(&self.old, &self.new))
    }
}

/// Finds the entries that no longer match the source. Returns the list and the problem for each.
pub(crate) fn stale_entries(root: &Path) -> Result<Vec<(&'static str, String)>> {
    let mut stale = Vec::new();
    for Suite { list, .. } in [DECIDERS, VOLUMES, STORE] {
        for mutant in load(root, list)? {
            stale.extend(mutant.apply(root).err().map(|error| (list, format!("{error:#}"))));
        }
    }
    Ok(stale)
}

pub(crate) fn run(root: &Path, only: &str, suite: &Suite) -> Result<()> {
    let Suite { list, checks } = *suite;
    let mut mutants = load(root, list)?;
    mutants.retain(|it| it.file.to_string_lossy().contains(only) || it.old.contains(only));
    ensure!(!mutants.is_empty(), "no entry in {list} contains `{only}`");

    let tree = crate::target(root).join("mutants/source");
    copy_sources(root, &tree)?;
    ensure!(failing_check(&tree, checks)?.is_none(), "the tests fail without any fault");

    let mut survivors = 0;
    let mut invalid = 0;
    for mutant in &mutants {
        let path = tree.join(&mutant.file);
        let original = fs::read(&path)?;
        fs::write(&path, mutant.apply(&tree)?)?;
        let found = failing_check(&tree, checks);
        fs::write(&path, original)?;

        let fault = format!("{}: {}", mutant.file.display(), mutant.new);
        match found {
            Ok(Some(check)) => println!("found by {check}: {fault}"),
            Ok(None) => {
                survivors += 1;
                println!("NOT FOUND: {fault}");
            }
            Err(error) => {
                invalid += 1;
                println!("NOT TESTED: {fault}\n{error:#}");
            }
        }
    }

    println!("{} faults, {survivors} not found", mutants.len());
    ensure!(invalid == 0, "{invalid} mutants don't compile; update them in {list}");
    if survivors * 100 > mutants.len() * (100 - CAUGHT_PERCENT_MIN) {
        bail!("the tests find less than {CAUGHT_PERCENT_MIN} % of them");
    }
    Ok(())
}

fn load(root: &Path, list: &str) -> Result<Vec<Mutant>> {
    parse(&fs::read_to_string(root.join(list)).with_context(|| list.to_owned())?)
}

fn parse(text: &str) -> Result<Vec<Mutant>> {
    let mut mutants = Vec::new();
    let mut file = PathBuf::new();
    let mut old = None;
    for line in text.lines() {
        match line.split_at_checked(2) {
            Some(("==", name)) => file = PathBuf::from(name.trim()),
            Some(("- ", line)) => old = Some(line.to_owned()),
            Some(("+ ", line)) => {
                let old = old.take().with_context(|| format!("nothing to replace: {line}"))?;
                mutants.push(Mutant { file: file.clone(), old, new: line.to_owned() });
            }
            _ => {}
        }
    }
    Ok(mutants)
}

/// Returns the name of the first check that fails. Code that doesn't compile is an error, because
/// no test has caught anything then.
fn failing_check(tree: &Path, checks: &[Check]) -> Result<Option<&'static str>> {
    for check in checks {
        let (name, build, run) = match check {
            Check::Tests(options) => {
                ("the tests", format!("test -q --no-run {options}"), format!("test {options}"))
            }
            Check::Simulation(options) => (
                "the simulation",
                "build -q --package sim --bin sim".to_owned(),
                format!("run --package sim --bin sim -- --fail-fast {options}"),
            ),
        };
        crate::output_of(in_tree(&mut crate::cargo(), tree).args(build.split(' ')))?;

        let mut limited = crate::without_package_variables(Command::new("timeout"));
        in_tree(&mut limited, tree).args([TIMEOUT_SECONDS, env!("CARGO")]).args(run.split(' '));
        let status = limited.stdout(Stdio::null()).stderr(Stdio::null()).status();
        if !status.context("starting cargo")?.success() {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// The copy has its own build directory, so that no mutant can end up in a real binary.
fn in_tree<'a>(cargo: &'a mut Command, tree: &Path) -> &'a mut Command {
    store_simulation::choose_seeds(cargo, STORE_SEEDS)
        .current_dir(tree)
        .env("CARGO_TARGET_DIR", tree.with_file_name("build"))
        .env("CARGO_INCREMENTAL", "1")
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
}

/// Copies the files that cargo needs from the working copy.
fn copy_sources(root: &Path, tree: &Path) -> Result<()> {
    if tree.exists() {
        safefs::remove(tree).context("cannot remove the last copy")?;
    }

    let listed = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(root)
        .output()
        .context("starting git")?;
    ensure!(listed.status.success(), "git ls-files: {}", String::from_utf8_lossy(&listed.stderr));
    for name in String::from_utf8(listed.stdout)?.lines() {
        let from = root.join(name);
        let to = tree.join(name);
        if !from.is_file() {
            continue;
        }
        fs::create_dir_all(to.parent().context("a file has a folder")?)?;
        fs::copy(&from, &to)?;
    }
    Ok(())
}
