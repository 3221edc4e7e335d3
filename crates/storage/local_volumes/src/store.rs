//! Creates, finds and removes volumes.
//!
//! Each volume is a directory that holds a record, `volume.json`, and the volume's files in
//! `_data`. A volume exists only if its record does. A directory without a record is left over from
//! an interrupted creation or removal.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fmt, fs, io};

use clock::now_ms;
use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{blocking, invalid, io_failed, refused};
use lifecycle::volume_options::{VolumeDriver, VolumeMismatch, check_same_driver};
use parking_lot::{Mutex, MutexGuard};
use random::random_name;
use safefs::mount::is_mounted;
use serde::{Deserialize, Serialize};
use types::Labels;
use types::last_copy::DeletionPermit;

use crate::identity::DirectoryIdentity;
use crate::mount::check_options;
use crate::task_origin::TaskOrigin;
use crate::tracker::{WriteTracker, WriteWatch};

/// The record of a volume on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The version of the record. The store sets it.
    pub format: u32,
    pub name: String,
    /// The plugin that provides the volume. It is empty for the `local` driver.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub driver: String,
    #[serde(default)]
    pub labels: Labels,
    /// The driver's options. Those of `local` are `type`, `device` and `o`, as for mount(8).
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    pub created_at_ms: u64,
    /// The volume was created without a name, for a single container.
    #[serde(default)]
    pub anonymous: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<VolumeMark>,
    /// For a retained volume, the reason why its data was set aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
    /// The name of that reason's cause. It is empty in the records of older releases.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kept_cause: String,
    /// The store records this together with the mark.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<DirectoryIdentity>,
    /// For a task's anonymous volume, even after it has been retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskOrigin>,
    /// For a standalone container's anonymous volume that overlaps a mount. It loses its overlap
    /// when the user gives up the data. Unlike `task`, it never makes the volume expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<TaskOrigin>,
}

impl Volume {
    #[must_use]
    pub fn is_from_plugin(&self) -> bool {
        !self.driver.is_empty()
    }

    /// Returns the name of its plugin, or `local`.
    #[must_use]
    pub fn driver_name(&self) -> &str {
        if self.is_from_plugin() { &self.driver } else { "local" }
    }

    fn driver(&self) -> VolumeDriver<'_> {
        VolumeDriver { plugin: &self.driver, options: &self.options }
    }

    /// Sets the name. If `name` is empty, the volume becomes an anonymous one.
    pub(crate) fn named(mut self, name: &str) -> Self {
        self.anonymous = name.is_empty();
        self.name = name.to_owned();
        if self.anonymous {
            self.name = random_name();
            self.labels.insert(ANONYMOUS_LABEL.to_owned(), String::new());
        }
        self
    }
}

/// The content of `volume.json`. A plugin's volume is nested, so that older releases don't list it
/// as an empty local volume.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum RecordFile {
    Plugin { plugin_volume: Volume },
    Local(Volume),
}

/// Identifies the cluster volume whose data a local volume holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMark {
    pub id: String,
    pub generation: u64,
    /// The job that produced this data. It must not run twice.
    pub job: Option<u64>,
}

/// A change that the store reports to its listener, with the names of the volume and its driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeEvent {
    Created(String, String),
    Removed(String, String),
}

/// The volumes of one node. Methods block unless they return a future.
pub struct VolumeStore {
    pub(crate) dir: PathBuf,
    turn: Mutex<()>,
    /// The cache of [`Self::driver_of`]. A volume keeps its driver until it is removed.
    drivers: Mutex<BTreeMap<String, String>>,
    /// Shared by all volumes on the file system of `dir`. It runs only while one is watched.
    tracker: Mutex<Weak<WriteTracker>>,
    /// Notified when a named volume is created or removed.
    pub(crate) changed: tokio::sync::watch::Sender<()>,
    pub(crate) listener: Box<dyn Fn(VolumeEvent) + Send + Sync>,
}

impl fmt::Debug for VolumeStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeStore").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl VolumeStore {
    /// Opens the store and finishes interrupted removals. `listener` must not block.
    pub fn open(
        data_dir: &Path,
        listener: Box<dyn Fn(VolumeEvent) + Send + Sync>,
    ) -> Result<Self, RuntimeError> {
        let dir = data_dir.join("volumes");
        fs::create_dir_all(&dir).map_err(io_failed("cannot create the volumes directory", &dir))?;
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(REMOVED_PREFIX) {
                let _ = safefs::remove(&entry.path());
            }
        }
        Ok(Self {
            dir,
            turn: Mutex::new(()),
            drivers: Mutex::default(),
            tracker: Mutex::default(),
            changed: Default::default(),
            listener,
        })
    }

    pub(crate) fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock()
    }

    /// Returns the directory that holds the volume's files.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name).join(CONTENT_DIR)
    }

    /// Returns the name of the volume whose files are at `path`.
    pub fn name_of(&self, path: &Path) -> Option<String> {
        let mut parts = path.strip_prefix(&self.dir).ok()?.components();
        let name = parts.next()?.as_os_str().to_string_lossy().into_owned();
        (parts.next()?.as_os_str() == CONTENT_DIR).then_some(name)
    }

    pub fn find(&self, name: &str) -> Result<Option<Volume>, RuntimeError> {
        if types::validate_volume_name("name", name).is_err() {
            return Ok(None);
        }
        let path = self.dir.join(name).join(RECORD_FILE);
        let found =
            read_record(&path).map_err(io_failed("cannot read a volume's record", &path))?;
        // The directory's name wins, as a crash can come between renaming it and updating the
        // record.
        Ok(found.map(|volume: Volume| match volume.name == name {
            true => volume,
            false => volume.into_retained(name, "was replaced"),
        }))
    }

    /// Returns `true` if this node has a record of the volume, and a plugin provides it.
    pub fn is_from_plugin(&self, name: &str) -> bool {
        self.find(name).is_ok_and(|found| found.is_some_and(|volume| volume.is_from_plugin()))
    }

    /// Returns the name of a volume's plugin, or `local`. It reads the record only the first time,
    /// because each listing of containers asks for all of their volumes.
    pub fn driver_of(&self, name: &str) -> String {
        // Holding the lock during the read keeps a concurrent removal from leaving a stale entry.
        let mut drivers = self.drivers.lock();
        if let Some(driver) = drivers.get(name) {
            return driver.clone();
        }

        let Ok(Some(volume)) = self.find(name) else { return "local".to_owned() };
        drivers.insert(name.to_owned(), volume.driver_name().to_owned());
        volume.driver_name().to_owned()
    }

    pub fn list(&self) -> Result<Vec<Volume>, RuntimeError> {
        let entries =
            fs::read_dir(&self.dir).map_err(io_failed("cannot list volumes", &self.dir))?;
        let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names.iter().filter_map(|name| self.find(name).transpose()).collect()
    }

    /// Returns the volume with this name, and creates it if necessary. Fails if it exists with
    /// other options.
    pub fn get_or_create(&self, wanted: &Volume) -> Result<Volume, RuntimeError> {
        types::validate_volume_name("name", &wanted.name)
            .map_err(|fault| invalid("name", fault.message))?;
        if !wanted.is_from_plugin() {
            check_options(&wanted.options)?;
        }
        let guard = self.turn();
        if let Some(known) = self.find(&wanted.name)? {
            let problem = match check_same_driver(wanted.driver(), known.driver()) {
                Ok(()) => return Ok(known),
                Err(VolumeMismatch::Driver) => other_driver(&known),
                Err(VolumeMismatch::Options) => {
                    let name = &wanted.name;
                    format!(
                        "volume {name} already exists with different options: use another name, or \
                         remove it with its data"
                    )
                }
            };
            return Err(refused("cannot create the volume", problem));
        }
        let dir = self.dir.join(&wanted.name);
        let is_empty =
            || !fs::read_dir(dir.join(CONTENT_DIR)).is_ok_and(|mut all| all.next().is_some());
        if wanted.is_from_plugin() && !is_empty() && !is_mounted(&dir.join(CONTENT_DIR)) {
            let problem =
                format!("{} holds files of a local volume: move them away", dir.display());
            return Err(refused("cannot create the volume", problem));
        }
        let is_plain = wanted.options.is_empty() && !wanted.is_from_plugin();
        if dir.join(RECORD_FILE).exists() && is_plain && is_empty() {
            // The record may have named a network share, and the container would get an empty
            // directory.
            let problem =
                format!("{} is damaged: delete it first", dir.join(RECORD_FILE).display());
            return Err(refused("cannot create the volume", problem));
        }
        let volume = Volume { format: FORMAT, created_at_ms: now_ms(), ..wanted.clone() };
        let created = || -> io::Result<()> {
            if volume.is_from_plugin() {
                // `_data` exists only while the volume is mounted, so nothing is written to it by
                // mistake.
                fs::create_dir_all(&dir)?;
                let record = RecordFile::Plugin { plugin_volume: volume.clone() };
                return safefs::write_record(&dir.join(RECORD_FILE), &record);
            }
            fs::create_dir_all(dir.join(CONTENT_DIR))?;
            safefs::write_record(&dir.join(RECORD_FILE), &volume)
        };
        created().map_err(io_failed("cannot create the volume", &dir))?;
        self.drivers.lock().remove(&volume.name);
        drop(guard);
        self.changed.send_if_modified(|()| !volume.anonymous);
        (self.listener)(VolumeEvent::Created(volume.name.clone(), volume.driver_name().to_owned()));
        Ok(volume)
    }

    /// Updates the record of a volume that its plugin has created again.
    pub(crate) fn renew_record(&self, wanted: &Volume) -> Result<Volume, RuntimeError> {
        let mut volume = self.get_or_create(wanted)?;
        volume.created_at_ms = now_ms();
        volume.options.clone_from(&wanted.options);
        if !wanted.labels.is_empty() {
            volume.labels.clone_from(&wanted.labels);
        }

        let _turn = self.turn();
        let path = self.dir.join(&volume.name).join(RECORD_FILE);
        let record = RecordFile::Plugin { plugin_volume: volume.clone() };
        safefs::write_record(&path, &record)
            .map_err(io_failed("cannot record the volume", &path))?;
        Ok(volume)
    }

    /// Like [`Self::get_or_create`], but an empty `name` creates an anonymous volume.
    pub fn create(
        self: &Arc<Self>,
        name: &str,
        volume: Volume,
    ) -> BoxFuture<'static, Result<Volume, RuntimeError>> {
        let volume = volume.named(name);
        let store = Arc::clone(self);
        Box::pin(blocking("cannot create a volume", move || store.get_or_create(&volume)))
    }

    /// Returns the total size of the volume's files. A plugin's volume takes no space on this node.
    pub fn size(&self, name: &str) -> BoxFuture<'static, u64> {
        if self.is_from_plugin(name) {
            return Box::pin(std::future::ready(0));
        }
        let path = self.path(name);
        let size = interfaces::run_blocking(move || safefs::size(&path));
        Box::pin(async { size.await.unwrap_or_default() })
    }

    /// Returns the ID of the device that holds the volume's files.
    pub fn device(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.path(name))?.dev())
    }

    /// Starts tracking the writes to a volume. `instance_id` names the daemon's tracing instance.
    pub fn track_writes(&self, name: &str, instance_id: &str) -> io::Result<WriteWatch> {
        let path = self.path(name);
        let start = || WriteTracker::start(&path, instance_id);
        // A tracker follows one file system, so a volume on its own disk needs its own.
        if self.device(name)? != fs::metadata(&self.dir)?.dev() {
            return start()?.watch(&path);
        }
        let mut shared = self.tracker.lock();
        let tracker = shared.upgrade().map_or_else(start, Ok)?;
        *shared = Arc::downgrade(&tracker);
        tracker.watch(&path)
    }

    /// Runs [`Self::remove_blocking`] on the blocking pool.
    pub fn remove(
        self: &Arc<Self>,
        name: &str,
        permit: DeletionPermit,
    ) -> BoxFuture<'static, Result<(), RuntimeError>> {
        let store = Arc::clone(self);
        let name = name.to_owned();
        Box::pin(blocking("cannot remove a volume", move || store.remove_blocking(&name, permit)))
    }

    /// Removes a volume and all of its files. The caller must make sure that no container uses it.
    pub fn remove_blocking(&self, name: &str, _: DeletionPermit) -> Result<(), RuntimeError> {
        if let Some(volume) = self.find(name).ok().flatten().filter(Volume::is_from_plugin) {
            let problem = format!("{name} belongs to the plugin {}", volume.driver);
            return Err(refused("cannot remove the volume", problem));
        }
        self.remove_directory(name)
    }

    /// Removes an anonymous volume that no container has ever run with. Its plugin, if it has one,
    /// has not created it yet.
    pub fn remove_unused(&self, name: &str, _: DeletionPermit) -> Result<(), RuntimeError> {
        self.remove_directory(name)
    }

    /// Removes the volume's record, and whatever else it has on this node's disk.
    pub(crate) fn remove_directory(&self, name: &str) -> Result<(), RuntimeError> {
        self.detach(name);
        let guard = self.turn();
        let dir = self.dir.join(name);
        if self.has_mount(name) {
            // Otherwise the files on the server would be removed with it.
            return Err(refused("cannot remove the volume", format!("{name} is still mounted")));
        }
        let known = self.find(name).ok().flatten();
        let is_named = known.as_ref().is_some_and(|volume| !volume.anonymous);
        let driver = known.as_ref().map_or("local", Volume::driver_name).to_owned();
        // On a full disk the tombstone may fail, but the removal must still succeed.
        if let Some(id) = known.as_ref().and_then(Volume::tombstone)
            && let Err(error) = self.add_tombstone(id)
        {
            tracing::warn!(
                volume = name,
                %error,
                "cannot record the removal of a volume; its standby copy will remain"
            );
        }
        // Remove the record first, so that leftovers from a crash don't count as a volume.
        let failed = io_failed("cannot remove the volume", &dir);
        fs::remove_file(dir.join(RECORD_FILE)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => RuntimeError::NoVolume { name: name.to_owned() },
            _ => failed(error),
        })?;
        self.drivers.lock().remove(name);
        // A failover must not wait while a large directory is deleted. This can fail on a full
        // disk.
        let aside = self.dir.join(format!("{REMOVED_PREFIX}{}", random_name()));
        let guard = fs::rename(&dir, &aside).is_err().then_some(guard);
        safefs::remove(&if guard.is_some() { dir } else { aside }).map_err(failed)?;
        drop(guard);
        self.changed.send_if_modified(|()| is_named);
        (self.listener)(VolumeEvent::Removed(name.to_owned(), driver));
        Ok(())
    }
}

/// Treats a damaged record as missing, so that it affects only its own volume. The files stay, and
/// belong to the volume again once it is recreated.
pub(crate) fn read_record(path: &Path) -> io::Result<Option<Volume>> {
    use io::ErrorKind::{InvalidData, UnexpectedEof};
    match safefs::read_record(path) {
        Err(error) if matches!(error.kind(), InvalidData | UnexpectedEof) => Ok(None),
        read => Ok(read?.map(
            |(RecordFile::Plugin { plugin_volume: volume } | RecordFile::Local(volume))| volume,
        )),
    }
}

/// Describes a name that another driver has taken.
pub(crate) fn other_driver(known: &Volume) -> String {
    format!(
        "volume name must be unique: {} already exists with the {} driver",
        known.name,
        known.driver_name()
    )
}

pub(crate) const FORMAT: u32 = 1;
pub(crate) const RECORD_FILE: &str = "volume.json";
/// The prefix of a directory that is being deleted. No volume name starts with a dot.
const REMOVED_PREFIX: &str = ".removed-";
/// Docker's label for a volume that was created without a name.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";
/// The subdirectory of a volume's directory that holds its files.
pub const CONTENT_DIR: &str = "_data";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_created_once_and_removed_completely() {
        let dir = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(dir.path(), Box::new(drop)).unwrap();
        let wanted = Volume { name: "data".into(), ..Volume::default() };
        let created = store.get_or_create(&wanted).unwrap();
        fs::write(store.path("data").join("file"), "x").unwrap();
        assert_eq!(store.get_or_create(&wanted).unwrap(), created);
        assert_eq!(store.list().unwrap(), [created]);
        fs::create_dir(dir.path().join("volumes/half")).unwrap();
        assert_eq!(store.list().unwrap().len(), 1, "what has no record is none");
        store.remove_blocking("data", DeletionPermit::named_by_user()).unwrap();
        assert!(store.list().unwrap().is_empty() && !store.path("data").exists());
        let again = store.remove_blocking("data", DeletionPermit::named_by_user());
        assert_eq!(again, Err(RuntimeError::NoVolume { name: "data".into() }));
        assert_eq!(store.find("../../etc").unwrap(), None);
    }

    #[test]
    fn a_damaged_record_hides_only_its_own_volume_and_loses_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(dir.path(), Box::new(drop)).unwrap();
        let named = |name: &str| Volume { name: name.into(), ..Volume::default() };
        for name in ["empty", "full", "sound"] {
            store.get_or_create(&named(name)).unwrap();
        }
        fs::write(store.path("full").join("file"), "x").unwrap();
        for (name, text) in [("empty", ""), ("full", "{]")] {
            fs::write(store.dir.join(name).join(RECORD_FILE), text).unwrap();
        }
        assert_eq!(store.list().unwrap().len(), 1);
        assert!(
            store.get_or_create(&named("empty")).unwrap_err().to_string().contains("is damaged")
        );
        store.get_or_create(&named("full")).unwrap();
        assert!(store.path("full").join("file").exists());
    }

    #[test]
    fn a_recorded_volume_of_format_1_is_read() {
        let text = r#"{"format":1,"name":"d","labels":{"a":"b"},"options":{},"created_at_ms":5}"#;
        let volume: Volume = serde_json::from_str(text).unwrap();
        assert_eq!((volume.name.as_str(), volume.created_at_ms), ("d", 5));
    }

    #[test]
    fn a_recreated_volume_shows_its_new_driver() {
        let dir = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(dir.path(), Box::new(drop)).unwrap();
        for (driver, shown) in [("rclone", "rclone"), ("", "local"), ("sshfs", "sshfs")] {
            let volume = Volume { driver: driver.to_owned(), ..Volume::default() };
            store.get_or_create(&volume.named("data")).unwrap();
            assert_eq!(store.driver_of("data"), shown);

            store.remove_directory("data").unwrap();
            assert_eq!(store.driver_of("data"), "local");
        }
    }
}
