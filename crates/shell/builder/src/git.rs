//! Git repositories as contexts and as sources of ADD.
//!
//! Owns: the calls of the node's `git`. Does not know: what is copied.
//! Invariant: git sees neither root's configuration and keys nor files of this node, and a token is
//! in no command line and no file.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use buildkit::Failure;
use dockerfile::plan::Ownership;
use dockerfile::{GitSource, is_url};

use crate::context::host_of;
use crate::run::AgentSocket;
use crate::tree::Tree;
use crate::{Build, Result};

struct Git<'a> {
    dir: &'a Path,
    env: Vec<(&'static str, String)>,
}

impl Build<'_> {
    pub(crate) async fn clone_repository(self, source: &GitSource) -> Result<Tree> {
        let GitSource { remote, reference, checksum, .. } = source;
        let place =
            remote.rsplit("://").next().unwrap_or_default().rsplit('@').next().unwrap_or_default();
        let name = format!("git://{place}#{reference}").trim_end_matches('#').to_owned();
        self.check_policy(name, BTreeMap::from([("git.fullurl".into(), remote.clone())])).await?;
        let tree = Tree::scratch(self.runtime())?;
        let agent =
            AgentSocket::open(self, "default", Ownership { uid: 0, gid: 0, mode: 0o600 }).await?;
        let mut git = Git { dir: &tree.root, env: self.git_login(remote).await? };
        git.env.extend(agent.iter().map(|agent| ("SSH_AUTH_SOCK", agent.short_path())));
        git.check_out(source).await?;
        let ids = git.run(&["rev-parse", "HEAD", "FETCH_HEAD"]).await?;
        if !ids.lines().any(|id| id.starts_with(checksum.as_str())) {
            let commit = ids.lines().next().unwrap_or_default();
            return Err(format!("expected checksum to match {checksum}, got {commit}").into());
        }
        if source.keep_git_dir {
            git.run(&["remote", "set-url", "--", "origin", &dockerfile::redacted(remote)]).await?;
            // These hold times, and would change the cache key at every build.
            ["FETCH_HEAD", "index"]
                .iter()
                .try_for_each(|name| std::fs::remove_file(tree.root.join(".git").join(name)))?;
            git.run(&["read-tree", "HEAD"]).await?;
        } else {
            tokio::fs::remove_dir_all(tree.root.join(".git")).await?;
        }
        tree.below(&source.subdir)
    }

    async fn git_login(self, remote: &str) -> Result<Vec<(&'static str, String)>> {
        let (host, scheme) = (host_of(remote), remote.split(':').next().unwrap_or_default());
        for suffix in [format!(".{host}"), String::new()] {
            let basic = |token| {
                format!(
                    "basic {}",
                    base64::engine::general_purpose::STANDARD
                        .encode(format!("x-access-token:{token}"))
                )
            };
            let token = self.secret_text(&format!("GIT_AUTH_TOKEN{suffix}")).await?.map(basic);
            if let Some(login) =
                self.secret_text(&format!("GIT_AUTH_HEADER{suffix}")).await?.or(token)
                && is_url(remote)
            {
                return Ok(vec![
                    ("GIT_CONFIG_COUNT", "1".into()),
                    ("GIT_CONFIG_KEY_0", format!("http.{scheme}://{host}/.extraheader")),
                    ("GIT_CONFIG_VALUE_0", format!("Authorization: {login}")),
                ]);
            }
        }
        Ok(Vec::new())
    }
}

impl Git<'_> {
    async fn check_out(&self, source: &GitSource) -> Result<()> {
        let reference = if source.reference.is_empty() { "HEAD" } else { &source.reference };
        if reference.starts_with(['-', '+']) || reference.contains([':', '*']) {
            return Err(format!("invalid git ref {reference:?}").into());
        }
        self.run(&["init", "-q", "--template="]).await?;
        self.run(&["remote", "add", "--", "origin", &source.remote]).await?;
        let mut commit = "FETCH_HEAD";
        // Simple servers have no shallow fetch, and old ones give no commit by its id.
        if self.run(&["fetch", "-q", "--depth=1", "origin", reference]).await.is_err()
            && let Err(failure) = self.run(&["fetch", "-q", "origin", reference]).await
        {
            if !reference.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                return Err(failure);
            }
            self.run(&["fetch", "-q", "--tags", "origin"]).await?;
            commit = reference;
        }
        self.run(&["checkout", "-q", "--detach", commit]).await?;
        // From here on it names what was checked out.
        if commit == reference {
            std::fs::copy(self.dir.join(".git/HEAD"), self.dir.join(".git/FETCH_HEAD"))?;
        }
        if !source.skip_submodules && self.dir.join(".gitmodules").is_file() {
            self.run(&["submodule", "-q", "update", "--init", "--recursive"]).await?;
        }
        Ok(())
    }

    async fn run(&self, args: &[&str]) -> Result<String> {
        let is_passed = |name: &str| name == "PATH" || name.to_lowercase().ends_with("_proxy");
        let mut command = tokio::process::Command::new("git");
        command.args([
            "-c",
            "core.logAllRefUpdates=false",
            "-c",
            "gc.auto=0",
            "-c",
            "maintenance.auto=false",
        ]);
        command
            .args(args)
            .current_dir(self.dir)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .env_clear();
        command.envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_passed)));
        let output =
            tokio::time::timeout(CALL_LIMIT, command.envs(ENV).envs(self.env.clone()).output())
                .await;
        let output = output.map_err(|_| format!("git {} does not end", args[0]))?;
        let output = output
            .map_err(|error| format!("git sources need the program git on this node: {error}"))?;
        if !output.status.success() {
            let words = dockerfile::redacted(String::from_utf8_lossy(&output.stderr).trim());
            return Err(Failure::new(words).during(&format!("git {}", args[0])));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// A host's key is checked if `/etc/ssh/ssh_known_hosts` has one.
const ENV: [(&str, &str); 5] = [
    ("HOME", "/dev/null"),
    ("GIT_CONFIG_NOSYSTEM", "1"),
    ("GIT_TERMINAL_PROMPT", "0"),
    ("GIT_ALLOW_PROTOCOL", "http:https:git:ssh"),
    (
        "GIT_SSH_COMMAND",
        "ssh -F /dev/null -o BatchMode=yes -o IdentityFile=none -o UserKnownHostsFile=/dev/null \
         -o StrictHostKeyChecking=accept-new",
    ),
];
const CALL_LIMIT: Duration = Duration::from_secs(3_600);
