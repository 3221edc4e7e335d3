//! Mutation testing for the deciders. It applies each fault in `tests/mutants/list.txt` to a copy
//! of the sources, and checks that some test fails. The repository itself is not changed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

/// The quick checks come first, because they catch most mutants.
const CHECKS: &[&[&str]] = &[
    &["test", "--package", "orchestrator", "--package", "scheduler", "--package", "dispatch"],
    &["test", "--package", "sim", "--test", "fixpoint"],
    &["run", "--bin", "sim", "--", "--seed", "1", "--count", "200"],
];
const VOLUME_CHECKS: &[&[&str]] = &[&["run", "--bin", "sim", "--", "--volumes", "--count", "100"]];
/// Some mutations cause endless loops.
const TIMEOUT_SECONDS: &str = "600";
const CAUGHT_PERCENT_MIN: usize = 95;

struct Mutant {
    file: PathBuf,
    old: String,
    new: String,
}

pub(crate) fn run(root: &Path, only: &str, of_volumes: bool) -> Result<()> {
    let (list, checks) =
        if of_volumes { ("volumes.txt", VOLUME_CHECKS) } else { ("list.txt", CHECKS) };
    let list = root.join("tests/mutants").join(list);
    let text = fs::read_to_string(&list).with_context(|| list.display().to_string())?;
    let mutants = parse(&text)?;
    let has = |m: &&Mutant| m.file.to_string_lossy().contains(only) || m.old.contains(only);
    let chosen: Vec<&Mutant> = mutants.iter().filter(has).collect();
    let tree = root.join("target/mutants");
    copy_sources(root, &tree)?;
    let mut survivors = 0;
    for mutant in &chosen {
        let path = tree.join(&mutant.file);
        let good = fs::read_to_string(&path)?;
        ensure!(
            good.matches(&mutant.old).count() == 1,
            "{}: must occur exactly once: {}",
            mutant.file.display(),
            mutant.old
        );
        fs::write(&path, good.replace(&mutant.old, &mutant.new))?;
        let found = failing_check(root, &tree, checks);
        fs::write(&path, good)?;
        let file = mutant.file.display();
        let new = &mutant.new;
        match found? {
            Some(check) => println!("found by {check}: {file}: {new}"),
            None => {
                survivors += 1;
                println!("NOT FOUND: {file}: {new}");
            }
        }
    }
    // Run this last, so that the shared build directory doesn't keep a mutant.
    ensure!(failing_check(root, &tree, checks)?.is_none(), "the tests fail without any fault");
    println!("{} faults, {survivors} not found", chosen.len());
    if survivors * 100 > chosen.len() * (100 - CAUGHT_PERCENT_MIN) {
        bail!("the tests find less than {CAUGHT_PERCENT_MIN} % of them");
    }
    Ok(())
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

/// Returns the name of the first check that fails.
fn failing_check(root: &Path, tree: &Path, checks: &[&[&str]]) -> Result<Option<String>> {
    for check in checks {
        let status = Command::new("timeout")
            .arg(TIMEOUT_SECONDS)
            .arg(env!("CARGO"))
            .args(*check)
            .current_dir(tree)
            .env("CARGO_TARGET_DIR", root.join("target"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .context("starting cargo")?;
        if !status.success() {
            return Ok(Some(check[2].to_owned()));
        }
    }
    Ok(None)
}

/// Copies the files that cargo needs from the working copy.
fn copy_sources(root: &Path, tree: &Path) -> Result<()> {
    let listed = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(root)
        .output()
        .context("starting git")?;
    ensure!(listed.status.success(), "git ls-files: {}", String::from_utf8_lossy(&listed.stderr));
    for name in String::from_utf8(listed.stdout)?.lines() {
        let from = root.join(name);
        let to = tree.join(name);
        if !from.is_file() || fs::read(&from).ok() == fs::read(&to).ok() {
            continue;
        }
        fs::create_dir_all(to.parent().context("a file has a folder")?)?;
        fs::copy(&from, &to)?;
    }
    Ok(())
}
