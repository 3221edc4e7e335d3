//! A stack that follows a Git repository: its settings, and how far the leader has got.

use std::collections::BTreeMap;

use base::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{Caller, CallerTransport, Fault, Grants, limits};

pub const FOLLOWS_MAX: usize = 1_000;
const SETTINGS_BYTES_MAX: usize = 32 * 1024;
const PERIOD_MAX: Millis = Millis::from_secs(86_400);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GitFollow {
    pub name: String,
    /// The Raft index of the last change. A write names the version that it replaces, or 0.
    pub version: u64,
    /// Changes with each `stack follow`, so that work for earlier settings isn't recorded.
    pub id: String,
    /// The cluster's epoch at the last request. A restore changes that, which pauses following.
    pub epoch: u64,
    pub settings: FollowSettings,
    /// The number of the last sync that a user has requested.
    pub requested: u64,
    /// The number of the last request that has a result.
    pub completed: u64,
    /// The last commit that passed its checks.
    pub commit: String,
    /// Why the repository or a newer commit can't be used. It may quote decrypted values.
    pub error: String,
    /// The commit that `error` is about. Empty if fetching has failed.
    pub rejected_commit: String,
    pub deploy: GitDeploy,
    /// The project's services at the end of the last deploy, by name.
    pub services: BTreeMap<String, SyncedService>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FollowSettings {
    /// `REMOTE[#REF[:DIRECTORY]]`
    pub url: String,
    pub period_ms: u64,
    pub files: Vec<String>,
    pub profiles: Vec<String>,
    pub git_secret: String,
    pub registry_secret: String,
    pub age_secret: String,
    pub known_hosts: String,
    pub is_admin: bool,
    pub prunes: bool,
    pub builds: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GitDeploy {
    pub id: String,
    /// Identifies the resolved project. It covers secrets, so the API never returns it.
    pub digest: String,
    /// The last request that this deploy serves.
    pub request: u64,
    pub started: Timestamp,
    pub is_running: bool,
    pub error: String,
    /// What the check of the commit has said about the services' data.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncedService {
    pub spec_version: u64,
    pub fingerprint: String,
}

impl GitFollow {
    pub const CALLER_PREFIX: &str = "git:";

    /// The identity that deploys a commit, as it appears in the history of services.
    #[must_use]
    pub fn caller(&self, commit: &str) -> Caller {
        let deployer = Grants::deploy([self.name.clone()]);
        Caller {
            name: format!("{}{commit:.12}", Self::CALLER_PREFIX),
            groups: Vec::new(),
            via: CallerTransport::Manager,
            grants: if self.settings.is_admin { Grants::admin() } else { deployer },
        }
    }

    /// Records a failure that has changed nothing. If it merely persists, the first message stays,
    /// because git's messages contain timings and would cause a write at every poll.
    pub fn reject(&mut self, commit: &str, error: &str, request: u64) {
        if self.error.is_empty() || self.rejected_commit != commit || self.completed < request {
            error.clone_into(&mut self.error);
        }
        commit.clone_into(&mut self.rejected_commit);
        self.completed = self.completed.max(request);
    }

    pub fn accept(&mut self, commit: &str) {
        commit.clone_into(&mut self.commit);
        self.error.clear();
        self.rejected_commit.clear();
    }
}

impl FollowSettings {
    /// Returns the remote, the reference and the directory.
    #[must_use]
    pub fn source(&self) -> (&str, &str, &str) {
        let (remote, fragment) = self.url.split_once('#').unwrap_or((self.url.as_str(), ""));
        let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
        (remote, if reference.is_empty() { "HEAD" } else { reference }, directory)
    }

    /// # Errors
    /// Names the invalid option. The URL is never quoted, since it may contain a password.
    pub fn validate(&self, stack: &str) -> Result<(), Fault> {
        let is_name = stack.len() <= limits::NAME_CHARS_MAX
            && stack.starts_with(char::is_alphanumeric)
            && stack.chars().all(|it| matches!(it, 'a'..='z' | '0'..='9' | '-' | '_'));
        let texts = self.files.iter().chain(&self.profiles).chain([&self.url, &self.known_hosts]);

        let (field, message) = if !is_name {
            ("stack", "use a short name of lower-case letters, digits, - and _")
        } else if texts.map(|text| text.len() + 1).sum::<usize>() > SETTINGS_BYTES_MAX {
            ("--known-hosts", "the settings exceed 32 KiB: list only the Git server's keys")
        } else if !(1_000..=PERIOD_MAX.0).contains(&self.period_ms) {
            ("--every", "use a duration from 1s to 24h")
        } else if self.builds && !self.is_admin {
            ("--build", "also pass --role admin")
        } else if let Some(message) = self.url_problem() {
            ("URL", message)
        } else {
            return Ok(());
        };
        Err(Fault::invalid(field, message))
    }

    fn url_problem(&self) -> Option<&'static str> {
        let (remote, reference, directory) = self.source();
        let (scheme, rest) = remote.split_once("://").unwrap_or(("", remote));
        let authority = rest.split('/').next().unwrap_or_default();
        let login = authority.rsplit_once('@');
        let is_ssh = scheme == "ssh"
            || scheme.is_empty() && login.is_some_and(|(_, host)| host.contains(':'));
        let is_valid = (is_ssh || matches!(scheme, "http" | "https" | "git"))
            && authority.starts_with(|it: char| it != '-')
            && !self.url.contains(|it: char| it.is_control() || it == '?');

        if !is_valid {
            Some("use https://HOST/PATH, ssh://USER@HOST/PATH or USER@HOST:PATH, then #REF:DIR")
        } else if login.is_some_and(|(user, _)| !is_ssh || user.contains(':')) {
            Some("must not contain a login: store it in a secret, and pass --git-secret")
        } else if reference.starts_with(['-', '+']) || reference.contains(['*', ' ']) {
            Some("put the name of a branch, a tag or a commit after #")
        } else if directory.starts_with('/') || directory.split('/').any(|part| part == "..") {
            Some("use a directory that is relative to the repository's root")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_followed_url_is_remote_and_has_no_password() {
        let check = |url: &str| {
            FollowSettings { url: url.into(), period_ms: 1_000, ..<_>::default() }.validate("shop")
        };
        for url in ["https://a.test/x#main:deploy", "git@a.test:x.git", "ssh://git@a.test:2/x"] {
            assert!(check(url).is_ok(), "{url}");
        }
        for url in [
            "",
            "/srv/x",
            "file:///x",
            "-u@a.test:x",
            "https://hunter2@a.test/x",
            "ssh://git:hunter2@a.test/x",
            "https://a.test/x?token=hunter2",
            "git://a.test/x#--help",
            "git://a.test/x#main:../y",
        ] {
            assert!(!check(url).unwrap_err().message.contains("hunter2"), "{url}");
        }
    }

    #[test]
    fn a_lasting_failure_is_stored_once_unless_a_user_retries() {
        let mut follow = GitFollow::default();
        follow.reject("", "after 1 ms", 1);
        let stored = follow.clone();
        follow.reject("", "after 2 ms", 1);
        assert_eq!(follow, stored);

        follow.reject("", "after 3 ms", 2);
        assert_eq!(follow.error, "after 3 ms");
    }
}
