//! Builds a release: a tarball, a `.deb` and an `.rpm` of one static binary, with `install.sh` and
//! `SHA256SUMS`. The scripts and metadata that go into them are in `deploy/`.

mod formats;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{output_of, static_build};

#[derive(clap::Args)]
pub(crate) struct PackageOptions {
    /// Package this binary as it is, instead of building one
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Version to give the packages
    #[arg(long, value_name = "VERSION", default_value = env!("CARGO_PKG_VERSION"))]
    package_version: String,
    /// Directory for the packages [default: target/package]
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
}

/// What all formats are made from.
struct Release<'a> {
    /// The repository.
    root: &'a Path,
    binary: &'a Path,
    version: &'a str,
    /// A directory for intermediate files.
    work: &'a Path,
    output: &'a Path,
}

/// The programs that make the packages, and the Debian package of each.
const TOOLS: [(&str, &str); 4] =
    [("tar", "tar"), ("dpkg-deb", "dpkg"), ("rpmbuild", "rpm"), ("strip", "binutils")];

pub(crate) fn run(root: &Path, options: &PackageOptions) -> Result<()> {
    let version = &options.package_version;
    check_version(version)?;
    // The build takes minutes, so look for the tools first.
    for (tool, package) in TOOLS {
        output_of(Command::new(tool).arg("--version"))
            .with_context(|| format!("{tool} is needed: run `apt install {package}`"))?;
    }
    let output = options.output.clone().unwrap_or_else(|| crate::target(root).join("package"));
    fs::create_dir_all(&output).with_context(|| format!("cannot create {}", output.display()))?;
    let output = output.canonicalize()?;
    let work = tempfile::tempdir()?;
    let binary = match &options.binary {
        Some(binary) => binary.canonicalize().context("--binary")?,
        None => build_stripped(root, work.path())?,
    };
    let release = Release { root, binary: &binary, version, work: work.path(), output: &output };
    for name in write_all(&release)? {
        println!("{}", output.join(name).display());
    }
    Ok(())
}

/// Accepts what both dpkg and rpm do.
fn check_version(version: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".+~".contains(c);
    ensure!(
        version.starts_with(|c: char| c.is_ascii_digit()) && version.chars().all(is_allowed),
        "--package-version: `{version}` must start with a digit and contain only letters, digits \
         and `.+~`"
    );
    Ok(())
}

/// The binary in `target/` keeps its symbols, for profiling and debugging.
fn build_stripped(root: &Path, work: &Path) -> Result<PathBuf> {
    let built = static_build::build(root, &["shoal"])?.join("shoal");
    let stripped = work.join("shoal");
    output_of(Command::new("strip").arg("-o").arg(&stripped).arg(built))?;
    Ok(stripped)
}

/// Writes the files of a release, and returns their names.
fn write_all(release: &Release<'_>) -> Result<Vec<String>> {
    let mut names =
        vec![formats::tarball(release)?, formats::deb(release)?, formats::rpm(release)?];
    fs::copy(release.root.join("deploy/install.sh"), release.output.join("install.sh"))?;
    names.push("install.sh".to_owned());
    let sums = output_of(Command::new("sha256sum").args(&names).current_dir(release.output))?;
    fs::write(release.output.join("SHA256SUMS"), sums)?;
    names.push("SHA256SUMS".to_owned());
    Ok(names)
}

#[cfg(test)]
mod install_tests;
#[cfg(test)]
mod tests;
