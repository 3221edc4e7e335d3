//! The `swarm` directory, and the file in it that makes this node a member.
//!
//! That file is written last when joining and removed first when leaving, so a node is either a
//! complete member or none at all.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use pki::{CertificateRole, DiskLock, IdentityFiles, ManagerKeys, NodeTls};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use types::last_copy::{self, Deletion, DeletionPermit};
use wiring::RaftFiles;

use crate::address::{Addresses, DataPathAddress};

const FORMAT: u32 = 1;
const COPY_MARK: &str = "copy-of";
const INTERFACE_FILE: &str = "interface";
const ORPHANED_PREFIX: &str = "swarm.orphaned-";
const NAMES_FILE: &str = "names.json";

/// Addresses of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MemberSettings {
    pub format: u32,
    /// The listen address, used while this node is a manager.
    pub listen: SocketAddr,
    /// The address at which other nodes reach this one.
    pub advertise: SocketAddr,
    /// Address of the data path.
    pub data_path: DataPathAddress,
    /// The managers' addresses when this node joined, and any host names that it joined by.
    pub remotes: Vec<String>,
    /// The interface that `advertise` follows, or empty for the host's only address. It is only
    /// written if the data path doesn't imply it, because earlier releases reject unknown fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise_from: Option<String>,
    /// The addresses that this node joined by, if no manager advertises them. They usually lead to
    /// a manager through NAT.
    #[serde(default, skip_serializing)]
    pub joined_by: Vec<String>,
    /// The DNS name that `advertise` follows.
    #[serde(skip)]
    pub advertise_name: Option<String>,
}

/// The settings that have their own file, because earlier releases reject them in `node.json`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Names {
    joined_by: Vec<String>,
    advertise_name: Option<String>,
}

impl MemberSettings {
    pub(crate) fn new(addresses: Addresses, remotes: Vec<String>) -> Self {
        let Addresses { listen, advertise, path: data_path, advertise_from, advertise_name } =
            addresses;
        Self {
            format: FORMAT,
            listen,
            advertise,
            data_path,
            remotes,
            advertise_from,
            joined_by: Vec::new(),
            advertise_name,
        }
    }

    /// `true` if the listen address covers the advertised address and port.
    pub(crate) fn listens_as_advertised(&self) -> bool {
        let is_any = self.listen.ip().is_unspecified();
        self.listen == self.advertise || is_any && self.listen.port() == self.advertise.port()
    }

    /// The host names and translated addresses of managers, which stay valid when the list changes.
    pub(crate) fn named_remotes(&self) -> impl Iterator<Item = String> {
        let is_stable =
            |it: &&String| it.parse::<SocketAddr>().is_err() || self.joined_by.contains(it);
        self.remotes.iter().filter(is_stable).cloned()
    }

    /// Adds the remotes to the `current` managers, which include those that joined after this node.
    /// The result lacks this node itself.
    pub(crate) fn other_managers(&self, mut current: Vec<String>) -> Vec<String> {
        let remotes: Vec<&String> =
            self.remotes.iter().filter(|it| !current.contains(it)).collect();
        current.extend(remotes.into_iter().cloned());
        current.retain(|address| *address != self.advertise.to_string());
        current
    }

    /// Replaces the managers' addresses, and keeps their names.
    pub(crate) fn set_remotes(&mut self, managers: &[String]) {
        let names = self.named_remotes().filter(|name| !managers.contains(name));
        self.remotes = managers.iter().cloned().chain(names).collect();
    }
}

/// The result of [`SwarmDir::verify_log`].
#[derive(Debug, PartialEq, Eq)]
pub enum Verification {
    NoLog,
    Intact,
    /// Only the daemon has the unlock key.
    Locked,
    Damaged(String),
    /// The files could not be read, which says nothing about their contents.
    Failed(String),
}

/// The directory of a node's membership.
#[derive(Clone, Debug)]
pub struct SwarmDir {
    path: PathBuf,
    lock: DiskLock,
}

impl SwarmDir {
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self { path: data_dir.join("swarm"), lock: DiskLock::default() }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    pub(crate) fn certificates(&self) -> PathBuf {
        self.path.join("certificates")
    }

    pub(crate) fn identity(&self) -> IdentityFiles {
        IdentityFiles::new(self.certificates()).locked_by(self.lock.clone())
    }

    #[must_use]
    pub fn raft(&self) -> PathBuf {
        self.path.join("raft")
    }

    pub(crate) fn audit(&self) -> PathBuf {
        self.path.join("audit")
    }

    pub(crate) fn raft_files(&self) -> RaftFiles {
        RaftFiles { dir: self.raft(), keys: self.keys() }
    }

    pub(crate) fn tls(&self) -> Result<Arc<NodeTls>> {
        let stored = self.identity().load()?.context("this node's certificate is missing")?;
        Ok(NodeTls::new(&stored.key, &stored.chain_pem, &stored.roots_pem)?)
    }

    /// Says what is wrong with the key or the certificates, if trying again won't help.
    pub(crate) fn identity_damage(&self) -> Option<String> {
        match self.identity().load() {
            Ok(None) => Some("this node's certificate is missing".to_owned()),
            Ok(Some(_)) => self.tls().err().map(|error| format!("{error:#}")),
            Err(error) => error.is_damage().then(|| error.to_string()),
        }
    }

    /// Names the damaged file that keeps a node without a Raft log out of its cluster for good.
    #[must_use]
    pub fn lost_membership(&self) -> Option<String> {
        if self.has_log() || !self.settings().exists() {
            return None;
        }
        let garbled = || format!("{} is damaged", self.settings().display());
        self.has_garbled_settings().then(garbled).or_else(|| self.identity_damage())
    }

    /// `true` if the node has a cluster's certificate, but no longer counts itself as a member.
    #[must_use]
    pub fn lacks_settings(&self) -> bool {
        matches!(self.load(), Ok(None)) && self.tasks().exists()
    }

    /// Says how to go on with a Raft log whose node no longer counts itself as a member.
    #[must_use]
    pub fn advice_for_unused_log(&self) -> Option<&'static str> {
        (self.lacks_settings() && self.has_log()).then_some(
            "this host has a Raft log, but swarm/node.json is missing: if it was the only manager, \
             run `shoal swarm init --force-new-cluster` to keep its cluster",
        )
    }

    pub(crate) fn missing_log(&self) -> String {
        format!("the Raft files are missing from {}", self.raft().display())
    }

    /// Verifies the Raft files, whether or not a daemon is using them. It blocks.
    #[must_use]
    pub fn verify_log(&self) -> Verification {
        if !self.has_log() {
            return match self.tls().map(|tls| tls.identity().role) {
                Ok(CertificateRole::Manager) => Verification::Damaged(self.missing_log()),
                _ => Verification::NoLog,
            };
        }
        match self.raft_files().verify() {
            Ok(()) => Verification::Intact,
            Err(error) if crate::unlock::is_locked(&error) => Verification::Locked,
            Err(error) => match wiring::damage_of(&error) {
                Some(damage) => Verification::Damaged(damage.reason),
                None => Verification::Failed(format!("{error:#}")),
            },
        }
    }

    /// Returns the manager's keys.
    pub(crate) fn keys(&self) -> ManagerKeys {
        ManagerKeys {
            identity: self.identity().key(),
            data: self.certificates().join("data.key"),
            lock: self.lock.clone(),
        }
    }

    pub(crate) fn tasks(&self) -> PathBuf {
        self.path.join("tasks.db")
    }

    /// Keys of encrypted networks.
    #[must_use]
    pub fn network_keys(&self) -> PathBuf {
        self.path.join("network-keys")
    }

    fn settings(&self) -> PathBuf {
        self.path.join("node.json")
    }

    /// Returns `None` if this node is not in a cluster.
    pub(crate) fn load(&self) -> Result<Option<MemberSettings>> {
        let path = self.settings();
        let Some(settings) = read_json::<MemberSettings>(&path)? else { return Ok(None) };
        if settings.format != FORMAT {
            bail!(
                "{}: format {} is not supported, only {FORMAT} is",
                path.display(),
                settings.format
            );
        }
        self.with_names(settings).map(Some)
    }

    /// Adds the settings that have their own file.
    pub(crate) fn with_names(&self, mut settings: MemberSettings) -> Result<MemberSettings> {
        let names = match self.load_names() {
            // The node works without them until an address changes.
            Err(error) if error.is::<serde_json::Error>() => {
                tracing::warn!("{error:#}, so this node no longer follows any DNS name");
                None
            }
            names => names?,
        };
        if let Some(names) = names {
            settings.joined_by = names.joined_by;
            settings.advertise_name = names.advertise_name;
        }
        Ok(settings)
    }

    /// Valid JSON with other fields doesn't count, because a later release may have written it.
    pub(crate) fn has_garbled_settings(&self) -> bool {
        let bytes = fs::read(self.settings());
        bytes.is_ok_and(|it| serde_json::from_slice::<serde_json::Value>(&it).is_err())
    }

    fn load_names(&self) -> Result<Option<Names>> {
        read_json(&self.path.join(NAMES_FILE))
    }

    /// Makes this node a member.
    pub(crate) fn save(&self, settings: &MemberSettings) -> Result<()> {
        let names = Names {
            joined_by: settings.joined_by.clone(),
            advertise_name: settings.advertise_name.clone(),
        };
        if !self.load_names().is_ok_and(|found| found.unwrap_or_default() == names) {
            let bytes = serde_json::to_vec_pretty(&names).context("names as JSON")?;
            pki::write_atomic(&self.path.join(NAMES_FILE), &bytes, 0o600).context(NAMES_FILE)?;
        }
        let text = serde_json::to_string_pretty(settings).context("settings as JSON")?;
        pki::write_atomic(&self.settings(), text.as_bytes(), 0o600).context("node.json")?;
        Ok(())
    }

    /// The address of the node that this host was rejected as a copy of.
    pub(crate) fn original(&self) -> Option<String> {
        fs::read_to_string(self.path.join(COPY_MARK)).ok()
    }

    pub(crate) fn set_original(&self, address: Option<&str>) -> Result<()> {
        let path = self.path.join(COPY_MARK);
        match address {
            Some(address) => pki::write_atomic(&path, address.as_bytes(), 0o600)?,
            None if path.exists() => fs::remove_file(&path)?,
            None => {}
        }
        Ok(())
    }

    /// The interface that last had this node's address.
    pub(crate) fn interface(&self) -> Option<String> {
        fs::read_to_string(self.path.join(INTERFACE_FILE)).ok()
    }

    pub(crate) fn set_interface(&self, name: &str) -> Result<()> {
        Ok(pki::write_atomic(&self.path.join(INTERFACE_FILE), name.as_bytes(), 0o600)?)
    }

    /// `true` if this node has a Raft log, whether or not its manager can start.
    pub(crate) fn has_log(&self) -> bool {
        match fs::read_dir(self.raft()) {
            // The root of a file system has a `lost+found`.
            Ok(mut entries) => entries.any(|it| !it.is_ok_and(|it| it.path().is_dir())),
            Err(error) => error.kind() != std::io::ErrorKind::NotFound,
        }
    }

    /// Prepares a node that is in no cluster for a new membership. A Raft log may be all that is
    /// left of a cluster whose `node.json` was lost, so it is renamed together with its keys.
    pub(crate) fn begin(&self, now: base::Timestamp) -> Result<()> {
        if self.has_log() {
            let aside = self.orphaned(now).path;
            fs::rename(&self.path, &aside)
                .with_context(|| format!("cannot move {} aside", self.path.display()))?;
            tracing::warn!(path = %aside.display(), "kept the Raft log of an earlier cluster");
        }
        self.abandon()
    }

    /// Undoes the [`Self::begin`] of that time, and whatever has been written since.
    pub(crate) fn roll_back(&self, began: base::Timestamp) -> Result<()> {
        self.abandon()?;

        let aside = self.orphaned(began).path;
        if aside.exists() {
            fs::rename(&aside, &self.path)
                .with_context(|| format!("cannot move {} back", aside.display()))?;
        }
        Ok(())
    }

    /// The directory for the files of an earlier membership.
    pub(crate) fn orphaned(&self, now: base::Timestamp) -> Self {
        let path = self.path.with_file_name(format!("{ORPHANED_PREFIX}{}", now.0));
        Self { path, lock: DiskLock::default() }
    }

    /// The time in the name of such a directory.
    pub(crate) fn orphaned_at(name: &str) -> Option<base::Timestamp> {
        name.strip_prefix(ORPHANED_PREFIX)?.parse().ok().map(base::Timestamp)
    }

    /// Removes what a failed or interrupted `init`, `join` or `restore` has left.
    pub(crate) fn abandon(&self) -> Result<()> {
        self.clear(last_copy::check(Deletion::IncompleteCopy)?)
    }

    /// Removes the membership with its Raft log.
    pub(crate) fn clear(&self, permit: DeletionPermit) -> Result<()> {
        self.remove(permit)?;
        self.lock.reset();
        Ok(pki::create_private_dir(&self.path)?)
    }

    /// Removes this directory.
    pub(crate) fn remove(&self, _: DeletionPermit) -> Result<()> {
        check_removed(fs::remove_file(self.settings()), &self.settings())?;
        remove_dir(&self.path)
    }

    /// Deletes the Raft log after this node has stopped being a manager.
    pub(crate) fn clear_raft(&self, _: DeletionPermit) -> Result<()> {
        // A crash must not leave half of a log, which would look damaged. A mount point can't be
        // renamed, so it is emptied in place.
        let deleted = self.raft().with_extension("deleted");
        remove_dir(&deleted)?;
        let is_renamed = fs::rename(self.raft(), &deleted).is_ok();
        remove_dir(&if is_renamed { deleted } else { self.raft() })
    }
}

#[expect(clippy::disallowed_methods, reason = "no container can write here")]
fn remove_dir(path: &Path) -> Result<()> {
    check_removed(fs::remove_dir_all(path), path)
}

fn check_removed(result: std::io::Result<()>, path: &Path) -> Result<()> {
    match result {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Returns `None` if the file doesn't exist.
fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .with_context(|| format!("{} is damaged", path.display())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| path.display().to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn names_are_kept_out_of_the_file_that_older_releases_read() {
        let data = tempfile::tempdir().unwrap();
        let dir = SwarmDir::new(data.path());
        dir.abandon().unwrap();
        let addresses = crate::address::read("", "127.0.0.1", "").await.unwrap();
        let plain = MemberSettings::new(addresses, Vec::new());
        dir.save(&plain).unwrap();
        let written = fs::read(dir.settings()).unwrap();
        let named = MemberSettings {
            joined_by: vec!["203.0.113.9:2377".to_owned()],
            advertise_name: Some("home.example.com".to_owned()),
            ..plain.clone()
        };
        for settings in [named, plain] {
            dir.save(&settings).unwrap();
            assert_eq!(fs::read(dir.settings()).unwrap(), written);
            assert_eq!(dir.load().unwrap(), Some(settings));
        }
    }
}
