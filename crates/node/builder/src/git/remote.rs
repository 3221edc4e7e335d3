//! Polls and fetches a repository outside a build. Unlike builds, it requires a known SSH host key.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;

use dockerfile::{GitSource, is_url};
use nix::sys::memfd::{MFdFlags, memfd_create};
use runtime::ContainerRuntime;

use super::command::Git;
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

impl GitRemote {
    /// `secret` is `USER:PASSWORD` or a token for HTTP, and a private key for SSH. It may be empty.
    pub fn new(url: &str, secret: &str, known_hosts: &str) -> io::Result<Self> {
        let secret = secret.trim();
        let (user, password) = secret.split_once(':').unwrap_or(("x-access-token", secret));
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

    /// Fills an empty directory with the files of a reference, and returns its commit.
    pub async fn check_out(
        &self,
        reference: &str,
        dir: &Path,
        runtime: &ContainerRuntime,
    ) -> Result<String> {
        let has_disk_space = || runtime.images().free_bytes() > 0;
        let git = self.git(dir, &has_disk_space);
        let source = GitSource { reference: reference.to_owned(), ..GitSource::default() };
        git.check_out(&self.url, &source).await?;
        let commit = git.run(&["rev-parse", "HEAD"]).await?;

        // In a build context, it would change the image at every commit.
        let git_dir = dir.join(".git");
        crate::blocking(move || Ok(safefs::remove(&git_dir)?)).await?;
        Ok(commit.trim().to_owned())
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

fn memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create(c"shoal-git", MFdFlags::MFD_CLOEXEC)?);
    safefs::set_mode(&file, 0o600)?;
    writeln!(file, "{text}")?;
    Ok(file)
}
