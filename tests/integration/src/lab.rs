//! A lab is a set of test hosts in network namespaces, connected by a bridge in a namespace of its
//! own.
//!
//! Dropping it stops everything that runs on its hosts, and removes all of its files and
//! namespaces. If the test is killed instead, `isolation` removes them. Before that, it verifies
//! every manager's Raft files, and fails the test if a manager couldn't start from them.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

use crate::cleanup;
use crate::host::Host;
use crate::network::{HostKind, NAME_PREFIX, Network};

/// A set of hosts on one network.
pub struct Lab {
    network: Network,
    hosts: Vec<Host>,
    /// A host on the same network that never has a daemon.
    client: Option<Host>,
    folder: TempDir,
}

impl Lab {
    /// Makes `count` hosts, without daemons.
    ///
    /// # Errors
    /// Fails if this is not root or a tool is missing; the message names it.
    pub fn new(count: usize) -> Result<Self> {
        Self::of_kind(HostKind::Plain, count)
    }

    /// Like [`Lab::new`], for either kind of host. Machines need [`crate::isolate`] to clean up.
    ///
    /// # Errors
    /// As [`Lab::new`].
    pub fn of_kind(kind: HostKind, count: usize) -> Result<Self> {
        if !nix::unistd::geteuid().is_root() {
            bail!("integration tests need root: they make network namespaces");
        }

        let folder = tempfile::Builder::new().prefix(NAME_PREFIX).tempdir()?;
        let network = Network::create(folder.path(), kind)?;
        let mut lab = Self { network, hosts: Vec::new(), client: None, folder };
        for number in 1..=count {
            // The host is listed first, so that the lab also removes one that is only half made.
            lab.hosts.push(lab.network.host(number));
            lab.network.plug(number)?;
        }
        Ok(lab)
    }

    /// Adds a host outside of every cluster.
    ///
    /// # Errors
    /// Fails if a tool fails.
    pub fn add_client(&mut self) -> Result<()> {
        self.client = Some(self.network.host(CLIENT));
        self.network.plug(CLIENT).map(drop)
    }

    /// The host outside of the cluster.
    ///
    /// # Panics
    /// When none was added.
    #[must_use]
    pub fn client(&self) -> &Host {
        self.client.as_ref().expect("add_client was called")
    }

    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// The name of the namespace with the bridge.
    #[must_use]
    pub fn switch(&self) -> &str {
        self.network.switch()
    }

    /// The namespace of the bridge that connects the hosts.
    pub(crate) fn switch_netns(&self) -> PathBuf {
        Path::new("/run/netns").join(self.switch())
    }

    /// Returns the host with this number, starting at one.
    #[must_use]
    pub fn host(&self, number: usize) -> &Host {
        &self.hosts[number - 1]
    }

    #[must_use]
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the directory that contains all the hosts' data.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Copies the hosts' logs to a place that outlives the test, and prints their warnings.
    fn keep_logs(&self) {
        let test = std::thread::current().name().unwrap_or("test").replace("::", "-");
        let target = profile_directory().ok().and_then(|it| Some(it.parent()?.to_owned()));
        let dir = target.map(|target| target.join("test-logs/hosts").join(test));
        for host in &self.hosts {
            let log = host.log();
            let kept = dir.as_ref().and_then(|dir| {
                std::fs::create_dir_all(dir).ok()?;
                let path = dir.join(host.name());
                std::fs::write(&path, &log).ok().map(|()| path.display().to_string())
            });
            let warns = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
            let mut last: Vec<&str> = log.lines().rev().filter(warns).take(WARNINGS).collect();
            last.reverse();
            let kept = kept.as_deref().unwrap_or("not kept");
            eprintln!("--- log of {}: {kept}\n{}", host.name(), last.join("\n"));
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() || std::env::var_os("SHOAL_TEST_LOGS").is_some() {
            self.keep_logs();
        }
        for host in &self.hosts {
            host.kill_quietly();
        }
        let verify = |host: &Host| host.verify_raft_files(None).context(host.name().to_owned());
        let verified = self.hosts.iter().try_for_each(verify);

        cleanup::remove_all_below(self.folder.path());
        for host in self.hosts.iter().chain(&self.client) {
            cleanup::remove_namespace(host.namespace());
        }
        cleanup::remove_namespace(self.switch());

        if let Err(error) = verified
            && !std::thread::panicking()
        {
            self.keep_logs();
            panic!("the test has left damaged Raft files: {error:#}");
        }
    }
}

/// Finds the binary `name` through the environment variable, or else in this build's target
/// directory.
///
/// # Errors
/// Fails if it is not built.
pub fn program(name: &str, variable: &str, is_static: bool) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(variable) {
        return Ok(path.into());
    }
    let build = profile_directory()?;
    let target = build.parent().context("the build folder has no parent")?;
    let triple = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let profile = build.file_name().context("the build folder has no name")?;
    let path =
        if is_static { target.join(triple).join(profile).join(name) } else { build.join(name) };
    if !path.exists() {
        bail!("{} is not built: run `./test build`, or name it with {variable}", path.display());
    }
    Ok(path)
}

/// Returns the directory, such as `target/debug`, in which cargo has built this program. Cargo
/// doesn't promise how deep a test lies in it, but keeps its lock file at the top.
fn profile_directory() -> Result<PathBuf> {
    let own = std::env::current_exe().context("this program has no path")?;
    let found = own.ancestors().find(|dir| dir.join(".cargo-lock").exists());
    Ok(found.context("this program lies in no build folder")?.to_owned())
}

/// The IPv6 address of a host, beside its other one.
#[must_use]
pub fn v6_address(index: usize) -> String {
    format!("fd54:5348::{index}")
}

/// The number of warnings to print for each host when a test fails.
const WARNINGS: usize = 20;
/// The number of the host outside of the cluster.
const CLIENT: usize = 200;
