//! Checks that every test that the security pages cite exists.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};

use super::Finding;
use super::links::collect_files;

pub(super) fn check(root: &Path) -> Result<Vec<Finding>> {
    let mut files = Vec::new();
    // Each is its own root, because the directories that the link check skips hold tests too.
    for dir in ["crates", "tests"].map(|name| root.join(name)) {
        collect_files(&dir, &dir, &mut files)?;
    }
    files.retain(|file| file.extension().is_some_and(|it| it == "rs" || it == "py"));

    let mut known = BTreeSet::new();
    for text in files.iter().filter_map(|file| std::fs::read_to_string(file).ok()) {
        let definitions = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        known.extend(definitions.flat_map(test_names).map(str::to_owned));
    }

    let mut findings = Vec::new();
    for page in PAGES {
        let text = std::fs::read_to_string(root.join(page))
            .with_context(|| format!("cannot read {page}"))?;
        for (line, number) in text.lines().zip(1..).filter(|(line, _)| line.starts_with('|')) {
            for name in test_names(line).filter(|name| !known.contains(*name)) {
                findings.push(Finding::at(
                    Path::new(page),
                    number,
                    format!("there is no test `{name}`"),
                ));
            }
        }
    }
    Ok(findings)
}

/// A test's name is a sentence, so it has more words than a setting or a system call.
fn test_names(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    words.filter(|word| word.len() > 12 && word.matches('_').count() >= 3)
}

const PAGES: [&str; 2] = ["tests/security/README.md", "tests/security/advisories.md"];
