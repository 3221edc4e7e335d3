//! Polls and fetches a repository outside a build. Unlike builds, it requires a known SSH host key.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;

use dockerfile::{GitSource, is_url};
use nix::sys::memfd::{MFdFlags, memfd_create};
use runtime::ContainerRuntime;

use super::command::{Git, GitError};
use super::login::Login;
use crate::Result;

/// Dropping one of its calls kills git.
pub struct GitRemote {
    url: String,
    login: Option<Login>,
    /// Both files exist only in memory.
    ssh_key: File,
    known_hosts: File,
}

pub struct CheckedOut {
    pub commit: String,
    pub missing: Vec<MissingSubmodule>,
}

/// A submodule that couldn't be fetched. An empty file takes its place, so that reading a path in
/// it fails even where a missing file would be allowed.
#[derive(Debug, thiserror::Error)]
#[error("cannot fetch the submodule {path}: {reason}")]
pub struct MissingSubmodule {
    pub path: String,
    reason: String,
}

impl GitRemote {
    /// `secret` is `USER:PASSWORD` or a token for HTTP, and a private key for SSH. It may be empty.
    pub fn new(url: &str, secret: &str, known_hosts: &str) -> io::Result<Self> {
        let secret = secret.trim();
        let (user, password) = secret.split_once(':').unwrap_or((token_user(url), secret));
        let has_login = is_url(url) && !secret.is_empty();
        Ok(Self {
            url: url.to_owned(),
            login: has_login.then(|| Login::with_password(url, user, password)),
            ssh_key: memory_file(if has_login { "" } else { secret })?,
            known_hosts: memory_file(known_hosts)?,
        })
    }

    /// Returns a text that changes whenever the reference moves.
    pub async fn poll(&self, reference: &str) -> Result<String> {
        let git = self.git(Path::new("/"), &|| true);
        Ok(git.run(&["ls-remote", "--", &self.url, reference]).await?)
    }

    /// Fills an empty directory with the files of a reference.
    pub async fn check_out(
        &self,
        reference: &str,
        dir: &Path,
        runtime: &ContainerRuntime,
    ) -> Result<CheckedOut> {
        let has_disk_space = || runtime.images().free_bytes() > 0;
        let git = self.git(dir, &has_disk_space);
        let reference = reference.to_owned();
        let source = GitSource { reference, skip_submodules: true, ..GitSource::default() };
        git.check_out(&self.url, &source).await?;
        let missing = git.check_out_reachable_submodules().await?;
        let commit = git.run(&["rev-parse", "HEAD"]).await?;

        // In a build context, it would change the image at every commit.
        let git_dir = dir.join(".git");
        crate::blocking(move || Ok(safefs::remove(&git_dir)?)).await?;
        Ok(CheckedOut { commit: commit.trim().to_owned(), missing })
    }

    fn git<'a>(&self, dir: &'a Path, has_disk_space: &'a (dyn Fn() -> bool + Sync)) -> Git<'a> {
        // ssh closes the descriptors that it inherits, so it has to open this process's.
        let [key, hosts] = [&self.ssh_key, &self.known_hosts]
            .map(|file| format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()));
        let ssh = format!(
            "ssh -F /dev/null -o BatchMode=yes -o IdentitiesOnly=yes -o IdentityFile={key} \
             -o UserKnownHostsFile={hosts} -o StrictHostKeyChecking=yes -o UpdateHostKeys=no"
        );
        Git { dir, login: self.login.clone(), agent: None, ssh: Some(ssh), has_disk_space }
    }
}

impl Git<'_> {
    /// A repository may have submodules that need another login, and that the stack doesn't use.
    async fn check_out_reachable_submodules(&self) -> Result<Vec<MissingSubmodule>> {
        if !self.dir.join(".gitmodules").is_file() {
            return Ok(Vec::new());
        }
        let pattern = r"^submodule\..*\.path$";
        let listed =
            self.run(&["config", "-z", "-f", ".gitmodules", "--get-regexp", pattern]).await;

        let mut missing = Vec::new();
        for entry in listed.unwrap_or_default().split_terminator('\0') {
            // Anyone who can push writes this file, so only the index proves a path to be safe.
            let Some((_, path)) = entry.split_once('\n') else { continue };
            let pathspec = format!(":(literal){path}");
            let indexed = self.run(&["ls-files", "-z", "--stage", "--", &pathspec]).await;
            let is_submodule = indexed.unwrap_or_default().split_once('\t').is_some_and(|it| {
                it.0.starts_with(SUBMODULE_MODE) && it.1.strip_suffix('\0') == Some(path)
            });
            if !is_submodule {
                continue;
            }

            match self.check_out_submodules(&pathspec).await {
                Err(GitError::Failed { message: reason, .. }) => {
                    missing.push(MissingSubmodule { path: path.to_owned(), reason });
                }
                result => result?,
            }
        }

        let places: Vec<_> = missing.iter().map(|it| self.dir.join(&it.path)).collect();
        crate::blocking(move || {
            for place in places {
                safefs::remove(&place)?;
                File::create_new(&place)?;
            }
            Ok(missing)
        })
        .await
    }
}

const SUBMODULE_MODE: &str = "160000 ";

/// The user name that goes with a bare token. Other servers accept any.
fn token_user(url: &str) -> &'static str {
    if crate::context::host_of(url) == "bitbucket.org" { "x-token-auth" } else { "x-access-token" }
}

fn memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create(c"shoal-git", MFdFlags::MFD_CLOEXEC)?);
    safefs::set_mode(&file, 0o600)?;
    writeln!(file, "{text}")?;
    Ok(file)
}
