//! Checks the repository's rules that clippy cannot. Each rule has its own module. All findings are
//! printed, and any finding fails the run.

mod api_reference;
mod dependencies;
mod features;
mod layers;
mod lexer;
mod links;
mod lints;
mod manifest;
mod modules;
mod replay;
mod sources;
mod test_names;

use std::fmt::{self, Display, Formatter};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use cargo_metadata::Metadata;

/// A violation of a rule, with its location and the fix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding {
    file: PathBuf,
    line: usize,
    text: String,
}

impl Finding {
    fn at(file: &Path, line: usize, text: impl Into<String>) -> Self {
        Self { file: file.to_path_buf(), line, text: text.into() }
    }

    fn whole(file: &Path, text: impl Into<String>) -> Self {
        Self::at(file, 1, text)
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file.display(), self.line, self.text)
    }
}

pub(crate) fn run(root: &Path) -> Result<()> {
    let metadata = crate::metadata(root)?;
    let mut findings = dependencies::check(root, &metadata)?;
    findings.extend(manifest::check(root, &metadata)?);
    findings.extend(features::check(root)?);
    findings.extend(lints::check(root)?);
    findings.extend(links::check(root)?);
    findings.extend(test_names::check(root)?);
    findings.extend(api_reference::check(root)?);
    for (list, problem) in crate::mutants::stale_entries(root)? {
        findings.push(Finding::whole(Path::new(list), problem));
    }
    let mut files = 0;
    for package in metadata.workspace_packages() {
        let dir = package_dir(package);
        let sources = modules::sources(&dir)?;
        files += sources.len();
        findings.extend(modules::check(root, package, &sources)?);
        for path in &sources {
            let text = std::fs::read_to_string(path)
                .with_context(|| format!("cannot read {}", path.display()))?;
            findings.extend(sources::check(relative(root, path), &text));
            findings.extend(replay::check(relative(root, path), &text));
        }
    }
    findings.sort();
    for finding in &findings {
        println!("{finding}");
    }
    if !findings.is_empty() {
        bail!("tidy: {} findings in {files} files", findings.len());
    }
    println!("tidy: {files} files, {} crates, no findings", members(&metadata));
    Ok(())
}

fn members(metadata: &Metadata) -> usize {
    metadata.workspace_members.len()
}

fn package_dir(package: &cargo_metadata::Package) -> PathBuf {
    let manifest = package.manifest_path.as_std_path();
    manifest.parent().unwrap_or(manifest).to_path_buf()
}

fn relative<'a>(root: &Path, path: &'a Path) -> &'a Path {
    path.strip_prefix(root).unwrap_or(path)
}
