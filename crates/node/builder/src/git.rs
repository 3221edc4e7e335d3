//! Fetches git repositories for build contexts and for `ADD`.
//!
//! git sees neither root's configuration and keys nor any other file of this node. Credentials are
//! never put in a URL, so they cannot leak into a command line, file or message.

mod command;
mod login;
mod remote;

use std::collections::BTreeMap;

use dockerfile::plan::Ownership;
use dockerfile::{GitSource, is_url, split_login};

use self::command::{Git, GitError};
use self::login::Login;
pub use self::remote::{CheckedOut, GitRemote, MissingSubmodule};
use crate::context::host_of;
use crate::run::AgentSocket;
use crate::tree::Tree;
use crate::{Build, Result};

impl Build<'_> {
    pub(crate) async fn clone_repository(self, source: &GitSource) -> Result<Tree> {
        let GitSource { reference, checksum, .. } = source;
        let (remote, url_login) = split_login(&source.remote);
        let place = host_and_path(&remote);
        let name = format!("git://{place}#{reference}").trim_end_matches('#').to_owned();
        self.check_policy(name, BTreeMap::from([("git.fullurl".into(), remote.clone())])).await?;
        let tree = Tree::scratch(self.runtime())?;
        let agent =
            AgentSocket::open(self, "default", Ownership { uid: 0, gid: 0, mode: 0o600 }).await?;
        let git = Git {
            dir: &tree.root,
            login: self.git_login(&remote, url_login).await?,
            agent: agent.as_ref().map(AgentSocket::short_path),
            ssh: None,
            has_disk_space: &|| self.runtime().images().free_bytes() > 0,
        };
        git.check_out(&remote, source).await?;
        let ids = git.run(&["rev-parse", "HEAD", "FETCH_HEAD"]).await?;
        if !ids.lines().any(|id| id.starts_with(checksum.as_str())) {
            let commit = ids.lines().next().unwrap_or_default();
            return Err(format!("expected checksum to match {checksum}, got {commit}").into());
        }
        let time = git.run(&["log", "-1", "--format=%ct"]).await?;
        if source.keep_git_dir {
            // These hold times, and would change the cache key at every build.
            ["FETCH_HEAD", "index"]
                .iter()
                .try_for_each(|name| std::fs::remove_file(tree.root.join(".git").join(name)))?;
            git.run(&["read-tree", "HEAD"]).await?;
        } else {
            let git_dir = tree.root.join(".git");
            crate::blocking(move || Ok(safefs::remove(&git_dir)?)).await?;
        }
        tree.modified_at(time.trim().parse().ok()).below(&source.subdir)
    }

    /// A secret of the build takes precedence over the login that the URL had.
    async fn git_login(self, remote: &str, url_login: Option<&str>) -> Result<Option<Login>> {
        if !is_url(remote) {
            return Ok(None);
        }
        for suffix in [format!(".{}", host_of(remote)), String::new()] {
            if let Some(header) = self.secret_text(&format!("GIT_AUTH_HEADER{suffix}")).await? {
                return Ok(Some(Login::with_header(remote, &header)));
            }
            if let Some(token) = self.secret_text(&format!("GIT_AUTH_TOKEN{suffix}")).await? {
                return Ok(Some(Login::with_password(remote, "x-access-token", &token)));
            }
        }
        Ok(url_login.map(|login| Login::from_url(remote, login)))
    }
}

/// Removes a remote's scheme and user. Its path may contain `@` or `://` too, which must not make a
/// source policy see another host.
fn host_and_path(remote: &str) -> &str {
    let (rest, separator) = remote.split_once("://").map_or((remote, ':'), |(_, rest)| (rest, '/'));
    let authority = rest.split(separator).next().unwrap_or_default();
    &rest[authority.rfind('@').map_or(0, |at| at + 1)..]
}

impl Git<'_> {
    async fn check_out(&self, remote: &str, source: &GitSource) -> Result<()> {
        let reference = if source.reference.is_empty() { "HEAD" } else { &source.reference };
        if reference.starts_with(['-', '+']) || reference.contains([':', '*']) {
            return Err(format!("invalid git ref {reference:?}").into());
        }
        let commit = match self.fetch(remote, reference, &[]).await {
            // A repository can't change its hash function, and only the server knows which it is.
            Err(GitError::Failed { .. }) if self.remote_uses_sha256().await => {
                let git_dir = self.dir.join(".git");
                crate::blocking(move || Ok(safefs::remove(&git_dir)?)).await?;
                self.fetch(remote, reference, &["--object-format=sha256"]).await?
            }
            fetched => fetched?,
        };
        self.run(&["checkout", "-q", "--detach", commit]).await?;
        // From here on it names what was checked out.
        if commit == reference {
            std::fs::copy(self.dir.join(".git/HEAD"), self.dir.join(".git/FETCH_HEAD"))?;
        }
        if !source.skip_submodules && self.dir.join(".gitmodules").is_file() {
            self.check_out_submodules(".").await?;
        }
        Ok(())
    }

    /// Creates the repository with these options. Returns the name of the commit to check out.
    async fn fetch<'r>(
        &self,
        remote: &str,
        reference: &'r str,
        options: &[&str],
    ) -> std::result::Result<&'r str, GitError> {
        self.run(&[&["init", "-q", "--template="], options].concat()).await?;
        self.run(&["remote", "add", "--", "origin", remote]).await?;

        // Tools such as `git describe` look for the branch or tag in the repository.
        let wanted = match self.resolve(reference).await? {
            Some(name) => format!("+{name}:{name}"),
            None => reference.to_owned(),
        };
        let fetch = ["fetch", "-q", "--no-tags", "--update-head-ok", "origin", &wanted];

        // Dumb servers don't support shallow fetches, and old ones can't fetch a commit by its ID.
        if self.succeeds(&[&fetch[..], &["--depth=1"]].concat()).await? {
            return Ok("FETCH_HEAD");
        }
        let may_be_commit = reference.bytes().all(|byte| byte.is_ascii_hexdigit());
        match self.run(&fetch).await {
            Err(GitError::Failed { .. }) if may_be_commit => {
                self.run(&["fetch", "-q", "--tags", "origin"]).await.map(|_| reference)
            }
            fetched => fetched.map(|_| "FETCH_HEAD"),
        }
    }

    /// Returns the full name of a branch or tag. Git itself would prefer a tag to a branch of the
    /// same name, although branch protection doesn't cover it.
    async fn resolve(&self, reference: &str) -> std::result::Result<Option<String>, GitError> {
        let is_commit = matches!(reference.len(), 40 | 64)
            && reference.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_commit {
            return Ok(None);
        }

        let listed = self.run(&["ls-remote", "--symref", "origin", reference]).await?;
        if reference == "HEAD" {
            let mut lines = listed.lines();
            let branch = lines.find_map(|line| line.strip_prefix("ref: ")?.strip_suffix("\tHEAD"));
            return Ok(branch.filter(|name| name.starts_with("refs/heads/")).map(str::to_owned));
        }

        let exists = |name: &String| listed.lines().any(|it| it.split('\t').nth(1) == Some(name));
        Ok(["", "refs/heads/", "refs/tags/"]
            .map(|it| format!("{it}{reference}"))
            .into_iter()
            .find(exists))
    }

    async fn remote_uses_sha256(&self) -> bool {
        let listed = self.run(&["ls-remote", "origin"]).await.unwrap_or_default();
        listed.split_whitespace().next().is_some_and(|id| id.len() == 64)
    }

    async fn check_out_submodules(&self, pathspec: &str) -> std::result::Result<(), GitError> {
        let update = ["submodule", "-q", "update", "--init", "--recursive", "--force"];
        if !self.succeeds(&[&update[..], &["--depth=1", "--", pathspec]].concat()).await? {
            // A shallow clone that lacks the pinned commit stays behind, and must be completed.
            let complete = "git config remote.origin.fetch '+refs/heads/*:refs/remotes/origin/*' \
                            && git fetch -q --unshallow || true";
            self.run(&["submodule", "-q", "foreach", "--recursive", complete]).await?;
            self.run(&[&update[..], &["--", pathspec]].concat()).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_policy_sees_the_host_that_git_contacts() {
        for (remote, expected) in [
            ("ssh://git@a.test:22/app.git", "a.test:22/app.git"),
            ("https://a.test/@b.test/app.git", "a.test/@b.test/app.git"),
            ("https://a.test/://b.test/app.git", "a.test/://b.test/app.git"),
            ("git@a.test:x@b.test/app.git", "a.test:x@b.test/app.git"),
        ] {
            assert_eq!(host_and_path(remote), expected);
        }
    }
}
