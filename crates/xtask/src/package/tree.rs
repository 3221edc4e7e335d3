//! Lays out the files that every package format installs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::Release;
use crate::output_of;

/// Where distributions differ. The last two paths are relative to the prefix.
pub(super) struct Layout {
    pub(super) prefix: &'static str,
    pub(super) license: &'static str,
    pub(super) zsh_completion: &'static str,
}

/// A directory whose permissions don't depend on the umask.
pub(super) struct PackageTree {
    pub(super) dir: PathBuf,
    /// The files written so far, relative to `dir`.
    pub(super) files: Vec<String>,
    pub(super) bytes: usize,
}

impl PackageTree {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, files: Vec::new(), bytes: 0 }
    }

    /// Writes the files that all formats have. Their paths start with `below`.
    pub(super) fn add_common_files(
        &mut self,
        release: &Release<'_>,
        layout: &Layout,
        below: &str,
    ) -> Result<()> {
        let deploy = release.root.join("deploy");
        self.copy(release.binary, &format!("{below}bin/shoal"), 0o755)?;
        self.copy(&deploy.join("lifecycle"), &format!("{below}lib/shoal/lifecycle"), 0o755)?;
        self.copy(&release.root.join("LICENSE"), &format!("{below}{}", layout.license), 0o644)?;
        for name in ["shoal.service", "shoal-containers.service"] {
            let unit = fs::read_to_string(deploy.join("systemd").join(name))?;
            let unit = unit.replace("/usr/bin/shoal", &format!("{}/bin/shoal", layout.prefix));
            self.write(&format!("{below}lib/systemd/system/{name}"), 0o644, unit.as_bytes())?;
        }
        for (shell, path) in [
            ("bash", "share/bash-completion/completions/shoal"),
            ("zsh", layout.zsh_completion),
            ("fish", "share/fish/vendor_completions.d/shoal.fish"),
        ] {
            let mut shoal = release.architecture.command(release.binary);
            let script = output_of(shoal.args(["completion", shell]))?;
            self.write(&format!("{below}{path}"), 0o644, script.as_bytes())?;
        }
        Ok(())
    }

    pub(super) fn copy(&mut self, from: &Path, path: &str, mode: u32) -> Result<()> {
        let bytes = fs::read(from).with_context(|| format!("cannot read {}", from.display()))?;
        self.write(path, mode, &bytes)
    }

    /// Writes a file, and creates the directories above it.
    #[expect(clippy::disallowed_methods, reason = "no container can write here")]
    pub(super) fn write(&mut self, path: &str, mode: u32, bytes: &[u8]) -> Result<()> {
        let file = self.dir.join(path);
        let parent = file.parent().context("a packaged file has no directory")?;
        fs::create_dir_all(parent)?;
        for dir in parent.ancestors().take_while(|dir| dir.starts_with(&self.dir)) {
            fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
        }
        fs::write(&file, bytes).with_context(|| format!("cannot write {}", file.display()))?;
        fs::set_permissions(&file, fs::Permissions::from_mode(mode))?;
        self.files.push(path.to_owned());
        self.bytes += bytes.len();
        Ok(())
    }
}
