//! Builds a release: a tarball, a `.deb` and an `.rpm` of one static binary, with `install.sh` and
//! `SHA256SUMS`. The scripts and metadata that go into them are in `deploy/`.

mod formats;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::architecture::Architecture;
use crate::{output_of, static_build};

#[derive(clap::Args)]
pub(crate) struct PackageOptions {
    /// Package this binary as it is, instead of building one
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Architecture to build for [default: this host's]
    #[arg(long, value_name = "TRIPLE", conflicts_with = "binary")]
    target: Option<Architecture>,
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
    architecture: Architecture,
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
    let architecture = match &options.binary {
        Some(binary) => Architecture::of_program(&fs::read(binary).context("--binary")?),
        None => options.target.map_or_else(Architecture::host, Ok),
    }?;
    // The build takes minutes, so look for the tools first.
    check_tools(architecture, options.binary.is_none())?;

    let output = options.output.clone().unwrap_or_else(|| crate::target(root).join("package"));
    fs::create_dir_all(&output).with_context(|| format!("cannot create {}", output.display()))?;
    let output = output.canonicalize()?;
    let work = tempfile::tempdir()?;
    let binary = match &options.binary {
        Some(binary) => binary.canonicalize().context("--binary")?,
        None => build_stripped(root, architecture, work.path())?,
    };
    let release = Release {
        root,
        binary: &binary,
        architecture,
        version,
        work: work.path(),
        output: &output,
    };
    for name in write_all(&release)? {
        println!("{}", output.join(name).display());
    }
    Ok(())
}

fn check_tools(architecture: Architecture, will_build: bool) -> Result<()> {
    let mut tools = Vec::from(TOOLS.map(|(tool, package)| (tool.to_owned(), package.to_owned())));
    if architecture.is_foreign() {
        // The binary writes its own shell completions.
        tools.push((architecture.emulator(), "qemu-user".to_owned()));
        if will_build {
            let package = format!("crossbuild-essential-{}", architecture.debian_name());
            tools.push((architecture.tool("gcc"), package));
        }
    }

    for (tool, package) in tools {
        output_of(Command::new(&tool).arg("--version"))
            .with_context(|| format!("{tool} is needed: run `apt install {package}`"))?;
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
fn build_stripped(root: &Path, architecture: Architecture, work: &Path) -> Result<PathBuf> {
    let built = static_build::build(root, architecture, &["shoal"])?.join("shoal");
    let stripped = work.join("shoal");
    output_of(Command::new(architecture.tool("strip")).arg("-o").arg(&stripped).arg(built))?;
    Ok(stripped)
}

/// Writes the files of a release, and returns their names.
fn write_all(release: &Release<'_>) -> Result<Vec<String>> {
    let mut names =
        vec![formats::tarball(release)?, formats::deb(release)?, formats::rpm(release)?];
    fs::copy(release.root.join("deploy/install.sh"), release.output.join("install.sh"))?;
    names.push("install.sh".to_owned());
    write_checksums(release.output, &names)?;
    names.push("SHA256SUMS".to_owned());
    Ok(names)
}

/// Keeps the lines of the other packages in the directory, such as another architecture's.
fn write_checksums(output: &Path, names: &[String]) -> Result<()> {
    let path = output.join("SHA256SUMS");
    let mut sums = output_of(Command::new("sha256sum").args(names).current_dir(output))?;
    for line in fs::read_to_string(&path).unwrap_or_default().lines() {
        let Some((_, name)) = line.split_once("  ") else { continue };
        if names.iter().all(|new| new != name) && output.join(name).exists() {
            sums.extend([line, "\n"]);
        }
    }
    Ok(fs::write(path, sums)?)
}

#[cfg(test)]
mod install_tests;
#[cfg(test)]
mod tests;
