//! Defines the record that the daemon stores for each container.
//!
//! Format 1 is a task's container, format 2 a standalone one, and format 3 that of a managed
//! plugin. Every field of format 1 must stay, with its type: an older release refuses to start if
//! it sees a later format, but deletes a container whose record it cannot parse.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{failed, io_failed, refused};
use serde::{Deserialize, Serialize};
use types::LogDriver;

use crate::inspect::DisplayInfo;

/// What the daemon stores about a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub(crate) format: u32,
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) image_id: String,
    /// Diff IDs of the layers that the container holds while it exists.
    pub(crate) layers: Vec<String>,
    pub(crate) stop_signal: i32,
    pub(crate) cgroup: PathBuf,
    /// The boot in which the run was prepared. No process of it can survive into another boot.
    pub(crate) boot_id: String,
    pub(crate) created_at_ms: u64,
    #[serde(default, skip_serializing_if = "DisplayInfo::is_empty")]
    pub(crate) shown: DisplayInfo,
    /// Its named volumes, and the anonymous ones that are released with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) volumes: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) own_volumes: Vec<String>,
    /// Zero means that there is no health check.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) health_retries: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) tty: bool,
    /// Where its output is forwarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) log_driver: Option<LogDriver>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) owner: Owner,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Owner {
    #[default]
    Task,
    User(StandaloneRecord),
}

/// Fields that only a standalone container has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StandaloneRecord {
    /// The run that was prepared last; zero before the first.
    pub(crate) run: u64,
    pub(crate) durable: bool,
    pub(crate) stdin_once: bool,
    /// Others may join its IPC namespace.
    pub(crate) shares_ipc: bool,
    /// The image's shell for health checks, kept because the image may be removed.
    pub(crate) shell: Vec<String>,
    /// The layers of its image and of mounted images, lowest first, by the requested image name.
    pub(crate) images: BTreeMap<String, Vec<String>>,
    /// The IDs of mounted images, which can't be removed without force.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) mounted_images: Vec<String>,
    /// For a managed plugin, the directory that takes the place of an image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) plugin_rootfs: Option<PathBuf>,
}

impl ContainerRecord {
    /// `true` if the container was created from the image, or mounts it.
    pub(crate) fn uses_image(&self, id: &str) -> bool {
        let is_mounted = |own: &StandaloneRecord| own.mounted_images.iter().any(|it| it == id);
        self.image_id == id || self.standalone().is_some_and(is_mounted)
    }

    /// Reads the record in a container's directory. `None` means that the directory is a leftover.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, RuntimeError> {
        let step = "cannot read the containers";
        let path = dir.join(RECORD_FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error)
                if error.kind() != ErrorKind::NotFound && dir.join(SETTINGS_FILE).exists() =>
            {
                return Err(io_failed(step, &path)(error));
            }
            Err(_) => return Ok(None),
        };
        match serde_json::from_slice::<Self>(&bytes) {
            Ok(record) if record.format <= PLUGIN_FORMAT => Ok(Some(record)),
            Ok(record) => {
                Err(refused(step, format!("{} has format {}", dir.display(), record.format)))
            }
            // A power cut doesn't leave well-formed JSON, and the layer holds user data, so keep
            // it.
            Err(error) if error.is_data() && dir.join(SETTINGS_FILE).exists() => {
                Err(io_failed(step, &path)(error.into()))
            }
            Err(_) => Ok(None),
        }
    }

    /// Replaces the record in the container's directory.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), RuntimeError> {
        let bytes = serde_json::to_vec(self)
            .map_err(|error| failed("cannot write the container's record", &error))?;
        self.save_file(&dir.join(RECORD_FILE), &bytes)
    }

    /// Replaces one of the container's files atomically, and syncs it if the container is durable.
    pub(crate) fn save_file(&self, path: &Path, bytes: &[u8]) -> Result<(), RuntimeError> {
        let write = if self.is_durable() { safefs::write_atomic } else { safefs::write_volatile };
        write(path, bytes).map_err(io_failed("cannot write the container's files", path))
    }

    pub(crate) fn standalone(&self) -> Option<&StandaloneRecord> {
        match &self.owner {
            Owner::Task => None,
            Owner::User(own) => Some(own),
        }
    }

    /// Returns `true` for the container of a managed plugin, which users never see.
    pub(crate) fn is_plugin(&self) -> bool {
        self.standalone().is_some_and(|own| own.plugin_rootfs.is_some())
    }

    /// Returns the names of all of its volumes.
    pub(crate) fn volume_names(&self) -> Vec<String> {
        [self.volumes.as_slice(), &self.own_volumes].concat()
    }

    pub(crate) fn is_durable(&self) -> bool {
        self.standalone().is_some_and(|own| own.durable)
    }

    pub(crate) fn run(&self) -> u64 {
        self.standalone().map_or(0, |own| own.run)
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The record's file in the container's directory.
pub(crate) const RECORD_FILE: &str = "container.json";
/// The file with the opaque settings of a standalone container.
pub(crate) const SETTINGS_FILE: &str = "settings";
pub(crate) const STANDALONE_FORMAT: u32 = 2;
pub(crate) const PLUGIN_FORMAT: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    /// As the first release wrote it. Never change the text; add new ones.
    #[test]
    fn a_recorded_container_of_format_1_is_read() {
        let text = concat!(
            r#"{"format":1,"id":"t1","name":"web.1.t1","image_id":"sha256:11","#,
            r#""layers":["sha256:22"],"stop_signal":15,"cgroup":"/shoal/i0/t1","#,
            r#""boot_id":"b0","created_at_ms":1767225600000}"#
        );
        let record = ContainerRecord {
            format: 1,
            id: "t1".into(),
            name: "web.1.t1".into(),
            image_id: "sha256:11".into(),
            layers: vec!["sha256:22".into()],
            stop_signal: 15,
            cgroup: "/shoal/i0/t1".into(),
            boot_id: "b0".into(),
            created_at_ms: 1_767_225_600_000,
            shown: DisplayInfo::default(),
            volumes: Vec::new(),
            own_volumes: Vec::new(),
            health_retries: 0,
            tty: false,
            log_driver: None,
            owner: Owner::Task,
        };
        assert_eq!(serde_json::from_str::<ContainerRecord>(text).unwrap(), record);
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }

    /// A record as the first release with standalone containers wrote it. Never change this text.
    const FORMAT_2: &str = concat!(
        r#"{"format":2,"id":"c1","name":"web","image_id":"sha256:11","layers":["sha256:22"],"#,
        r#""stop_signal":15,"cgroup":"/shoal/i0/c1","boot_id":"b0","created_at_ms":1767225600000,"#,
        r#""volumes":["data"],"owner":{"user":{"run":3,"durable":true,"stdin_once":true,"#,
        r#""shares_ipc":true,"shell":["bash","-c"],"images":{"sha256:11":["sha256:22"]}}}}"#
    );

    fn read(text: &str) -> Result<Option<ContainerRecord>, RuntimeError> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(SETTINGS_FILE), "").unwrap();
        fs::write(dir.path().join(RECORD_FILE), text).unwrap();
        ContainerRecord::read(dir.path())
    }

    #[test]
    fn a_recorded_container_of_format_2_is_read() {
        let record = read(FORMAT_2).unwrap().unwrap();
        assert_eq!((record.run(), record.is_durable()), (3, true));
        assert_eq!(serde_json::to_string(&record).unwrap(), FORMAT_2);
    }

    #[test]
    fn only_damage_from_a_power_cut_counts_as_a_leftover() {
        assert!(read(&FORMAT_2.replace(r#""format":2"#, r#""format":4"#)).is_err());
        assert!(read(&FORMAT_2.replace(r#""user""#, r#""builder""#)).is_err());
        for torn in ["", "\0\0\0", &FORMAT_2[..50]] {
            assert_eq!(read(torn), Ok(None));
        }
    }
}
