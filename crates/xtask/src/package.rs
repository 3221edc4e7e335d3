//! Builds the Debian package with the program, its systemd unit, shell completions and the licence.
//!
//! The package depends on the oldest C library that the program can run with. The maintainer
//! scripts are in `deploy/debian`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

pub(crate) fn run(root: &Path) -> Result<()> {
    let program = build(root)?;
    let work = crate::target(root).join("package");
    if work.exists() {
        #[expect(clippy::disallowed_methods, reason = "no container can write here")]
        fs::remove_dir_all(&work).context("cannot clear the last package")?;
    }
    let tree = work.join("shoal");
    lay_out(root, &program, &tree)?;
    let architecture = output_of(Command::new("dpkg").arg("--print-architecture"))?;
    let architecture = architecture.trim();
    let control = control(architecture, &library_version(&fs::read(&program)?)?);
    put(&tree, "DEBIAN/control", 0o644, control.as_bytes())?;
    for script in ["postinst", "prerm", "postrm"] {
        let text = fs::read(root.join("deploy/debian").join(script))?;
        put(&tree, &format!("DEBIAN/{script}"), 0o755, &text)?;
    }
    let package = work.join(format!("shoal_{VERSION}_{architecture}.deb"));
    // Use gzip, because Debian 11's dpkg can't read zstd.
    let build = ["--root-owner-group", "-Zgzip", "--build"];
    output_of(Command::new("dpkg-deb").args(build).arg(&tree).arg(&package))?;
    println!("{}", package.display());
    Ok(())
}

/// Builds the production binary.
fn build(root: &Path) -> Result<PathBuf> {
    let mut cargo = crate::cargo();
    cargo.args(["build", "--release", "--locked", "--bin", "shoal"]).current_dir(root);
    // `shoal version` shows the commit. Sources outside git have none.
    let head =
        Command::new("git").args(["rev-parse", "--short", "HEAD"]).current_dir(root).output();
    if let Some(head) = head.ok().filter(|output| output.status.success()) {
        cargo.env("SHOAL_COMMIT", String::from_utf8_lossy(&head.stdout).trim());
    }
    let status = cargo.status().context("cannot start cargo")?;
    if !status.success() {
        bail!("shoal cannot be built: {status}");
    }
    Ok(crate::target(root).join("release/shoal"))
}

fn lay_out(root: &Path, program: &Path, tree: &Path) -> Result<()> {
    put(tree, "usr/bin/shoal", 0o755, &fs::read(program)?)?;
    for name in ["shoal.service", "shoal-containers.service"] {
        let unit = fs::read(root.join("deploy/systemd").join(name))?;
        put(tree, &format!("usr/lib/systemd/system/{name}"), 0o644, &unit)?;
    }
    put(tree, "usr/share/doc/shoal/copyright", 0o644, &fs::read(root.join("LICENSE"))?)?;
    for (shell, path) in [
        ("bash", "usr/share/bash-completion/completions/shoal"),
        ("zsh", "usr/share/zsh/vendor-completions/_shoal"),
        ("fish", "usr/share/fish/vendor_completions.d/shoal.fish"),
    ] {
        let script = output_of(Command::new(program).args(["completion", shell]))?;
        put(tree, path, 0o644, script.as_bytes())?;
    }
    Ok(())
}

/// Writes a file of the package, and the directories above it.
fn put(tree: &Path, path: &str, mode: u32, bytes: &[u8]) -> Result<()> {
    let path = tree.join(path);
    let dir = path.parent().context("a file of the package has no folder")?;
    fs::create_dir_all(dir)?;
    for dir in dir.ancestors().take_while(|dir| dir.starts_with(tree)) {
        #[expect(clippy::disallowed_methods, reason = "no container can write here")]
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    }
    fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
    #[expect(clippy::disallowed_methods, reason = "no container can write here")]
    fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
    Ok(())
}

fn control(architecture: &str, library: &str) -> String {
    format!(
        "Package: shoal\n\
         Version: {VERSION}\n\
         Architecture: {architecture}\n\
         Maintainer: the Shoal project\n\
         Section: admin\n\
         Priority: optional\n\
         Depends: libc6 (>= {library}), libgcc-s1, passwd\n\
         Recommends: ca-certificates\n\
         Description: containers on a cluster of hosts\n \
          One program is manager, worker and client: services with replicas, rolling updates,\n \
          overlay networks and a routing mesh, with the commands of Docker's Swarm mode.\n"
    )
}

/// The newest glibc version that the program needs. The linker stores each one as a string.
fn library_version(program: &[u8]) -> Result<String> {
    let texts = program.split(|byte| *byte == 0);
    let numbers = texts.filter_map(|text| text.strip_prefix(b"GLIBC_"));
    let versions: BTreeSet<Vec<u32>> = numbers
        .filter_map(|number| std::str::from_utf8(number).ok())
        .filter_map(|number| number.split('.').map(|part| part.parse().ok()).collect())
        .collect();
    let newest = versions.last().context("the program asks for no version of the C library")?;
    Ok(newest.iter().map(ToString::to_string).collect::<Vec<_>>().join("."))
}

/// Runs a command and returns its output.
fn output_of(command: &mut Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot start {name}"))?;
    if !output.status.success() {
        bail!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    String::from_utf8(output.stdout).with_context(|| format!("{name} printed no text"))
}

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_library_version_counts_by_number() {
        let program = b"\x7fELF\0GLIBC_2.9\0GLIBC_2.34\0GLIBC_2.2.5\0GLIBC_PRIVATE\0GLIBC_\0";
        assert_eq!(library_version(program).unwrap(), "2.34");
        assert!(library_version(b"static").is_err());
    }

    #[test]
    fn dpkg_reads_the_control_file() {
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), "x/DEBIAN/control", 0o644, control("amd64", "2.34").as_bytes()).unwrap();
        let tree = dir.path().join("x");
        let package = dir.path().join("x.deb");
        output_of(Command::new("dpkg-deb").arg("--build").arg(&tree).arg(&package)).unwrap();
        let field = |name| output_of(Command::new("dpkg-deb").arg("-f").arg(&package).arg(name));
        assert_eq!(field("Depends").unwrap(), "libc6 (>= 2.34), libgcc-s1, passwd\n");
        let text = field("Description").unwrap();
        assert_eq!(text.lines().count(), 3, "{text}");
    }
}
