//! The files of managed plugins. All methods that touch the disk block.
//!
//! A plugin exists only if its record does, and the record names its root file system. An upgrade
//! therefore takes effect with one atomic write, and anything unrecorded is a leftover.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use docker_api::object::plugin::ManagedPlugin;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use plugin_client::SharedPaths;
use random::random_name;
use runtime::RuntimeOptions;
use safefs::create_private_dir;
use safefs::mount::{is_mounted, mount_table};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PluginRecord {
    pub(crate) format: u32,
    pub(crate) plugin: ManagedPlugin,
    /// The name of the directory with its files, inside the plugin's own.
    pub(crate) rootfs: String,
    /// The digest that it was pulled by. It is empty for a plugin that was created locally.
    pub(crate) digest: String,
    /// The revision of the cluster's record that it matches, if the cluster installed it.
    pub(crate) cluster_revision: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct PluginStore {
    dir: PathBuf,
    run_dir: PathBuf,
}

/// A temporary directory, which is removed when it is dropped.
#[derive(Debug)]
pub(crate) struct Staging(PathBuf);

impl Staging {
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let dir = std::mem::take(&mut self.0);
        let remove = move || drop(safefs::remove(&dir));
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}

impl PluginStore {
    pub(crate) fn new(options: &RuntimeOptions) -> Self {
        Self {
            dir: options.data_dir.join("plugins"),
            run_dir: options.run_dir.join("managed-plugins"),
        }
    }

    /// Reads all records, and deletes what interrupted commands have left behind.
    pub(crate) fn load(&self) -> io::Result<Vec<PluginRecord>> {
        let mut records = Vec::new();
        for dir in entries(&self.dir) {
            match safefs::read_record::<PluginRecord>(&dir.join(RECORD_FILE)) {
                Ok(Some(record)) if record.format > FORMAT => {
                    return Err(io::Error::other(format!(
                        "{} is from a later release",
                        dir.display()
                    )));
                }
                Ok(Some(record)) => {
                    self.remove_other_versions(&record);
                    records.push(record);
                }
                Ok(None) => remove_unrecorded(&dir),
                Err(error) => {
                    tracing::error!(path = %dir.display(), %error, "cannot read a plugin's record")
                }
            }
        }
        Ok(records)
    }

    pub(crate) fn save(&self, record: &PluginRecord) -> io::Result<()> {
        safefs::write_record(&self.dir.join(&record.plugin.id).join(RECORD_FILE), record)
    }

    pub(crate) fn stage(&self) -> io::Result<Staging> {
        let dir = self.dir.join(format!(".staging-{}", random_name()));
        create_private_dir(&dir).map(|()| Staging(dir))
    }

    /// Moves unpacked files to their plugin's directory, durably. Returns their name there.
    pub(crate) fn add_rootfs(&self, id: &str, files: &Path) -> io::Result<String> {
        let name = format!("{ROOTFS_PREFIX}{:.12}", random_name());
        let dir = self.dir.join(id);
        create_private_dir(&dir)?;
        fs::rename(files, dir.join(&name))?;
        nix::unistd::syncfs(File::open(&dir)?)?;
        Ok(name)
    }

    pub(crate) fn remove_other_versions(&self, record: &PluginRecord) {
        let is_other = |name: &str| name.starts_with(ROOTFS_PREFIX) && name != record.rootfs;
        for path in entries(&self.dir.join(&record.plugin.id)) {
            if path.file_name().and_then(|name| name.to_str()).is_some_and(is_other) {
                let _ = safefs::remove(&path);
            }
        }
    }

    /// Removes a stopped plugin. Returns the directory of its volumes, if that still holds files.
    pub(crate) fn remove(&self, id: &str) -> io::Result<Option<PathBuf>> {
        self.unshare_mounts(id)?;
        let dir = self.dir.join(id);
        fs::remove_file(dir.join(RECORD_FILE))?;
        File::open(&dir)?.sync_all()?;
        remove_unrecorded(&dir);
        let _ = safefs::remove(&self.run_dir.join(id));
        Ok(Some(self.mounts_dir(id)).filter(|kept| kept.exists()))
    }

    pub(crate) fn rootfs(&self, record: &PluginRecord) -> PathBuf {
        self.dir.join(&record.plugin.id).join(&record.rootfs)
    }

    pub(crate) fn socket_dir(&self, id: &str) -> PathBuf {
        self.run_dir.join(id).join("sockets")
    }

    pub(crate) fn shared_paths(&self, plugin: &ManagedPlugin) -> SharedPaths {
        let inside = &plugin.config.propagated_mount;
        SharedPaths {
            mounts_inside: (!inside.is_empty()).then(|| inside.into()),
            mounts_on_host: self.mounts_dir(&plugin.id),
            logs_on_host: self.run_dir.join(&plugin.id).join("logs"),
        }
    }

    /// Prepares the directories that a stopped plugin shares with the host, for its next start.
    pub(crate) fn prepare_start(&self, plugin: &ManagedPlugin) -> io::Result<()> {
        const NONE: Option<&str> = None;
        let paths = self.shared_paths(plugin);
        let sockets = self.socket_dir(&plugin.id);
        create_private_dir(&sockets)?;
        create_private_dir(&paths.logs_on_host)?;
        safefs::remove(&sockets.join(&plugin.config.interface.socket))?;
        if paths.mounts_inside.is_none() {
            return Ok(());
        }
        let dir = &paths.mounts_on_host;
        fs::create_dir_all(dir)?;
        if !is_mounted(dir) {
            mount(Some(dir), dir, NONE, MsFlags::MS_BIND, NONE)?;
            // Leave the parent's peer group, or every volume would be mounted twice.
            mount(NONE, dir, NONE, MsFlags::MS_PRIVATE, NONE)?;
        }
        mount(NONE, dir, NONE, MsFlags::MS_SHARED, NONE)?;
        // The FUSE mounts of the previous process are dead for good. Kernel mounts still work.
        let dir = dir.canonicalize()?;
        for dead in mount_table()?
            .iter()
            .rev()
            .filter(|it| it.is_fuse() && it.point != dir && it.point.starts_with(&dir))
        {
            let _ = umount2(&dead.point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
        }
        Ok(())
    }

    /// Removes the mount that a stopped plugin shared with the host, and all mounts below it.
    pub(crate) fn unshare_mounts(&self, id: &str) -> io::Result<()> {
        let dir = self.mounts_dir(id);
        while is_mounted(&dir) {
            umount2(&dir, MntFlags::MNT_DETACH)?;
        }
        Ok(())
    }

    fn mounts_dir(&self, id: &str) -> PathBuf {
        self.dir.join(id).join(MOUNTS_DIR)
    }
}

/// Removes a directory that has no record. Some plugins keep the only copy of their volumes' files
/// in the directory that they share with the host, so that stays unless it holds no files.
fn remove_unrecorded(dir: &Path) {
    let mounts = dir.join(MOUNTS_DIR);
    let has_files = is_mounted(&mounts) || !has_only_directories(&mounts, EMPTY_DEPTH_MAX);
    for path in entries(dir).filter(|path| !has_files || *path != mounts) {
        let _ = safefs::remove(&path);
    }
    let _ = fs::remove_dir(dir);
}

/// Returns `false` in case of doubt, such as an error or a tree that is deeper than `depth`.
fn has_only_directories(dir: &Path, depth: usize) -> bool {
    let is_empty_tree = |entry: io::Result<fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            depth > 0
                && entry.file_type().is_ok_and(|kind| kind.is_dir())
                && has_only_directories(&entry.path(), depth - 1)
        })
    };
    match fs::read_dir(dir) {
        Ok(mut all) => all.all(is_empty_tree),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

pub(crate) const FORMAT: u32 = 1;
const RECORD_FILE: &str = "plugin.json";
const ROOTFS_PREFIX: &str = "rootfs-";
const MOUNTS_DIR: &str = "propagated-mount";
/// Plugins leave empty mount points a level or two below the directory that they share.
const EMPTY_DEPTH_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_plugin_keeps_even_empty_files_but_no_bare_mount_points() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("plugin");
        let volume = dir.join(MOUNTS_DIR).join("volumes/data");
        fs::create_dir_all(&volume).unwrap();
        fs::write(volume.join("empty"), "").unwrap();
        remove_unrecorded(&dir);
        fs::remove_file(volume.join("empty")).unwrap();
        remove_unrecorded(&dir);
        assert!(!dir.exists());
    }
}
