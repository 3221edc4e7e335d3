//! The JSON that the CLI, the leader and the nodes exchange.
//!
//! During an upgrade, the sender and the receiver run different releases. Never rename anything
//! here or in `run.rs`, and give each new field a default.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::{Fault, labels};

/// The same limit as for a download by `install.sh`.
pub const PACKAGE_BYTES_MAX: u64 = 1 << 30;
const IDENTIFIER_BYTES_MAX: usize = 64;

/// What the user has asked for. A command with an equal job resumes the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Job {
    Upgrade(BTreeSet<Package>),
    /// An empty set of node IDs selects all nodes.
    Reboot {
        nodes: BTreeSet<String>,
        if_required: bool,
    },
}

impl Job {
    #[must_use]
    pub const fn is_reboot(&self) -> bool {
        matches!(self, Self::Reboot { .. })
    }

    #[must_use]
    pub const fn kind(&self) -> &'static str {
        if self.is_reboot() { "reboot" } else { labels::MAINTENANCE_UPGRADE }
    }

    #[must_use]
    pub const fn command(&self) -> &'static str {
        if self.is_reboot() { "shoal node reboot" } else { "shoal swarm upgrade" }
    }

    #[must_use]
    pub fn package_for(&self, host: &HostState) -> Option<&Package> {
        let Self::Upgrade(packages) = self else { return None };
        packages
            .iter()
            .find(|it| Some(it.format) == host.format && it.architecture == host.architecture)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PackageFormat {
    Tarball,
    Deb,
    Rpm,
}

impl PackageFormat {
    #[must_use]
    pub const fn extension(self) -> &'static str {
        match self {
            Self::Tarball => ".tar.gz",
            Self::Deb => ".deb",
            Self::Rpm => ".rpm",
        }
    }
}

/// One file of a release.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Package {
    pub name: String,
    pub format: PackageFormat,
    /// The kernel's name for it.
    pub architecture: String,
    pub sha256: String,
}

impl Package {
    /// Returns `None` unless the file's name states a format and an architecture.
    #[must_use]
    pub fn named(name: &str, sha256: String) -> Option<Self> {
        let formats = [PackageFormat::Tarball, PackageFormat::Deb, PackageFormat::Rpm];
        let format = formats.into_iter().find(|it| name.ends_with(it.extension()))?;
        let [architecture, _] = [["x86_64", "amd64"], ["aarch64", "arm64"]]
            .into_iter()
            .find(|spellings| spellings.iter().any(|it| name.contains(*it)))?;
        Some(Self { name: name.to_owned(), format, architecture: architecture.to_owned(), sha256 })
    }

    /// Returns `None` if the file's name has no version.
    pub(crate) fn release(&self) -> Option<[u32; 3]> {
        self.name.split(['-', '_']).find_map(parse_release)
    }

    /// `true` if both releases are known, and they differ.
    pub(crate) fn differs_from(&self, version: &str) -> bool {
        self.release().zip(parse_release(version)).is_some_and(|(own, other)| own != other)
    }

    pub(crate) fn runs_on(&self, host: &HostState) -> bool {
        host.installed.as_ref() == Some(&self.sha256) && !self.differs_from(&host.version)
    }

    pub(crate) fn has_version(&self, version: &str) -> bool {
        self.name.split(['-', '_']).nth(1) == Some(version)
    }
}

/// Ignores a suffix such as `+1`, which a package can have without its binary reporting it.
fn parse_release(version: &str) -> Option<[u32; 3]> {
    let mut numbers = version.trim_start_matches('v').split(['+', '~', '-']).next()?.split('.');
    let mut next = || numbers.next()?.parse::<u32>().ok();
    Some([next()?, next()?, next()?])
}

/// The CLI's requests to the leader. `holder` identifies one invocation of a command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RunRequest {
    /// Returns a [`Plan`], and changes nothing. `last` is the node on which the command runs.
    Plan { job: Job, last: String },
    /// Takes the lock, and starts or resumes the run.
    Begin { job: Job, last: String, holder: String },
    /// Renews the lock, advances the run, and returns its [`Progress`].
    Step { holder: String, parallel: usize },
    /// Releases the lock after a failure, and keeps the progress.
    Stop { holder: String },
    /// Removes the run, which is either complete or being aborted. Returns the names of the nodes
    /// that may still have its temporary files.
    End { holder: String, kind: String },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// One line for each node, in the expected order.
    pub lines: Vec<String>,
    /// What will be unavailable.
    pub warnings: Vec<String>,
    pub uploads: Vec<Upload>,
    /// The number of nodes that have yet to be upgraded or rebooted.
    pub remaining: usize,
    pub skipped: Vec<String>,
    pub has_unfinished_run: bool,
    pub needs_unlock_key: bool,
}

/// A node that lacks its package.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Upload {
    pub node_id: String,
    pub node_name: String,
    pub sha256: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// The names of the nodes that this step has completed.
    pub completed: Vec<String>,
    pub remaining: usize,
    pub waiting: Vec<String>,
    /// A node has entered another phase.
    pub has_advanced: bool,
    pub failure: Option<String>,
    pub is_complete: bool,
}

/// Why a node can't take part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SkipReason {
    #[error("it is down")]
    Down,
    #[error("it runs an older release, which needs one last manual upgrade")]
    OlderRelease,
    #[error("remote_maintenance is off in its configuration")]
    Disabled,
    #[error("its daemon doesn't run as the systemd unit shoal.service")]
    NoSystemd,
    #[error("Shoal wasn't installed there from a package or with install.sh")]
    NotPackaged,
}

/// What a node reports about its host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostState {
    pub refusal: Option<SkipReason>,
    pub format: Option<PackageFormat>,
    pub architecture: String,
    pub boot_id: String,
    /// Changes each time the daemon starts.
    pub daemon_id: String,
    /// The running daemon's version. The node's stored description may lag behind it.
    pub version: String,
    pub needs_reboot: bool,
    /// It has accepted a reboot, in this run or an earlier one.
    pub is_rebooting: bool,
    /// An installer of this run or an earlier one is running.
    pub is_installing: bool,
    /// The digest of the package that it has received.
    pub staged: Option<String>,
    /// The digest of the package that the running build came from, if known.
    pub installed: Option<String>,
    /// The state of the attempt that the request has named.
    pub attempt: AttemptState,
}

impl HostState {
    /// Returns the ID that changes once the job has had its effect.
    #[must_use]
    pub fn restart_id(&self, job: &Job) -> &str {
        if job.is_reboot() { &self.boot_id } else { &self.daemon_id }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptState {
    /// Also after a power cut has interrupted the installer.
    #[default]
    NotStarted,
    Running,
    Exited {
        status: u8,
        output: String,
    },
}

/// The leader's requests to a node. All of them can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostRequest {
    /// Returns the certificate with which a manager will accept the unlock key after its restart.
    PrepareUnlock,
    Install {
        attempt: String,
        sha256: String,
    },
    /// Does nothing if the host has another boot ID by now.
    Reboot {
        attempt: String,
        boot_id: String,
    },
    /// Cleans up, and records the digest of a package that was installed.
    Finish {
        installed: Option<String>,
    },
    /// Removes the package and the unlock certificate, because the run has ended.
    CleanUp,
}

/// Checks an ID or a digest before it is stored, or used in a file name or a URL.
pub fn check_identifier(field: &str, text: &str) -> Result<(), Fault> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_plain && (1..=IDENTIFIER_BYTES_MAX).contains(&text.len()) {
        return Ok(());
    }
    Err(Fault::invalid(field, format!("use 1 to {IDENTIFIER_BYTES_MAX} letters, digits or dashes")))
}
