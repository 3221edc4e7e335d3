//! Installs `csi_driver.py` as the managed plugin `disks`, and reads the storage behind it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::{Host, Lab};

const DRIVER: &str = include_str!("csi_driver.py");
const BINDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/tools/csi/csi_pb2.py");

/// The storage system of one lab. Dropping it frees its loop devices.
#[derive(Debug)]
pub struct CsiStorage {
    /// Holds the disks, and the files with which a test controls the driver.
    pub dir: PathBuf,
    /// The directory for `plugin create`.
    pub plugin: PathBuf,
    /// The start of every disk's file name.
    prefix: String,
}

impl CsiStorage {
    /// Creates a storage system without disks, and the plugin's directory.
    ///
    /// # Errors
    /// Fails if the CSI bindings are not installed.
    pub fn new(lab: &Lab) -> Result<Self> {
        let dir = tempfile::tempdir_in(lab.folder())?.keep();
        let prefix = format!("disk-{}", lab.switch());
        let state =
            json!({ "prefix": prefix, "volumes": {}, "nodes": [], "calls": [], "violations": [] });
        fs::write(dir.join("state.json"), state.to_string())?;

        let storage = Self { plugin: dir.join("plugin"), dir, prefix };
        storage.write_plugin()?;
        Ok(storage)
    }

    /// Installs the driver with these settings. Host N gets the ID `disk-host-N` and the zone `zN`.
    ///
    /// # Errors
    /// Fails with the command's output if a command fails.
    pub fn install(&self, host: &Host, number: usize, settings: &str) -> Result<()> {
        host.run(&format!("plugin create disks {}", self.plugin.display()))?;
        host.run(&format!("plugin set disks NODE=disk-host-{number} ZONE=z{number} {settings}"))?;
        host.run("plugin enable disks").map(drop)
    }

    /// Returns the volumes, the calls that have succeeded, and the violations.
    ///
    /// # Errors
    /// Fails if the driver's state can't be read.
    pub fn state(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&fs::read(self.dir.join("state.json"))?)?)
    }

    /// The plugin uses the programs in the host's `/usr`.
    fn write_plugin(&self) -> Result<()> {
        let rootfs = self.plugin.join("rootfs");
        fs::create_dir_all(rootfs.join("tmp"))?;
        for name in ["bin", "lib", "lib64", "sbin"] {
            symlink(format!("usr/{name}"), rootfs.join(name))?;
        }
        fs::write(rootfs.join("driver.py"), DRIVER)?;
        fs::copy(BINDINGS, rootfs.join("csi_pb2.py"))
            .context("run tests/support/tools/csi-bindings")?;

        let setting = |name, value| json!({ "name": name, "value": value, "settable": ["value"] });
        let bind = |from: &Path, to, mode| {
            let options = ["rbind", mode];
            json!({ "source": from, "destination": to, "type": "bind", "options": options })
        };
        let config = json!({
            "interface": {
                "types": ["docker.csicontroller/1.0", "docker.csinode/1.0"],
                "socket": "csi.sock",
            },
            "entrypoint": ["/usr/bin/python3", "/driver.py"],
            "propagatedMount": "/data/published",
            "linux": { "capabilities": ["CAP_SYS_ADMIN"], "allowAllDevices": true },
            "env": [
                setting("NODE", ""),
                setting("ZONE", ""),
                setting("LACKS", ""),
                setting("VOLUMES_MAX", "0"),
            ],
            "mounts": [
                bind(Path::new("/usr"), "/usr", "ro"), bind(&self.dir, "/storage", "rw"),
            ],
        });
        Ok(fs::write(self.plugin.join("config.json"), config.to_string())?)
    }
}

impl Drop for CsiStorage {
    fn drop(&mut self) {
        crate::cleanup::detach_loop_devices(&format!("/{}-", self.prefix));
    }
}
