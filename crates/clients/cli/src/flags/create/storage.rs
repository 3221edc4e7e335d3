//! The mount, writable layer and log options of a standalone container.
//!
//! Sources that start with a dot are made absolute here, since the daemon has a different working
//! directory.

use std::path::{Component, PathBuf};

use serde::Serialize;
use serde_json::{Value as Json, json};
use types::{Mount, MountKind};

use super::{as_map, merge_objects, non_empty, parse_pair};
use crate::error::CliError;
use crate::flags::mounts::parse_mount;
use crate::flags::values::{labels, parse_bytes, parse_label};

#[derive(clap::Args, Debug, Serialize)]
#[command(next_help_heading = "Storage and logs")]
#[serde(rename_all = "PascalCase")]
pub(super) struct Storage {
    /// Mount a volume or a host path
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:OPTIONS]", value_parser = parse_volume)]
    #[serde(skip)]
    volume: Vec<String>,
    /// Add a mount in the long syntax, such as type=bind,source=/a,target=/b,readonly
    #[arg(long = "mount", value_name = "MOUNT", value_parser = parse_local_mount)]
    mounts: Option<Vec<Mount>>,
    /// Mount a tmpfs
    #[arg(long, value_name = "TARGET[:OPTIONS]", value_parser = parse_tmpfs)]
    #[serde(serialize_with = "as_map")]
    tmpfs: Vec<(String, String)>,
    /// Mount another container's volumes; append :ro for read-only
    #[arg(long, value_name = "CONTAINER")]
    volumes_from: Option<Vec<String>>,
    /// Driver for newly created volumes
    #[arg(long, value_name = "DRIVER")]
    volume_driver: Option<String>,
    /// Make the container's root filesystem read-only
    #[arg(long = "read-only")]
    readonly_rootfs: bool,
    /// Size of /dev/shm
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    shm_size: Option<u64>,
    /// Storage option for the writable layer, such as size=1g
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    #[serde(serialize_with = "as_map")]
    storage_opt: Vec<(String, String)>,
    /// Log driver: json-file, local, none, journald, syslog, gelf, fluentd or a log plugin
    #[arg(long, value_name = "DRIVER")]
    #[serde(skip)]
    log_driver: Option<String>,
    /// Log driver option, such as max-size=10m
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    #[serde(skip)]
    log_opt: Vec<(String, String)>,
}

impl Storage {
    /// Targets of the volumes that have no source.
    pub(super) fn anonymous(&self) -> impl Iterator<Item = String> {
        self.volume.iter().filter(|volume| !volume.contains(':')).cloned()
    }

    pub(super) fn host_config(&self) -> Result<Json, CliError> {
        let driver = self.log_driver.as_deref().unwrap_or_default();
        if driver == "none" && !self.log_opt.is_empty() {
            return Err(CliError::usage("--log-opt", "the log driver none has no options"));
        }
        let mut binds = Vec::new();
        for volume in &self.volume {
            // The daemon refuses a target that comes twice.
            if volume.contains(':') && !binds.contains(&volume) {
                binds.push(volume);
            }
        }
        let log = json!({ "Type": driver, "Config": labels(&self.log_opt) });
        Ok(merge_objects([json!(self), json!({ "Binds": non_empty(&binds), "LogConfig": log })]))
    }
}

fn parse_volume(text: &str) -> Result<String, String> {
    if text.split(':').any(str::is_empty) {
        return Err("a part is empty: use a value such as data:/data:ro".into());
    }
    match text.split_once(':') {
        Some((source, rest)) => Ok(format!("{}:{rest}", absolute(source)?)),
        None => Ok(text.to_owned()),
    }
}

fn parse_local_mount(text: &str) -> Result<Mount, String> {
    let mut mount = parse_mount(text)?;
    for (kind, has_options) in [
        (MountKind::Bind, mount.bind.is_some()),
        (MountKind::Volume, mount.volume.is_some()),
        (MountKind::Tmpfs, mount.tmpfs.is_some()),
        (MountKind::Image, mount.image.is_some()),
    ] {
        if has_options && kind != mount.kind {
            return Err(format!("options {0}-* need type={0}", kind.name()));
        }
    }
    if mount.kind == MountKind::Bind {
        mount.source = absolute(&mount.source)?;
    }
    Ok(mount)
}

fn parse_tmpfs(text: &str) -> Result<(String, String), String> {
    match text.split_once(':').unwrap_or((text, "")) {
        ("", _) => Err("the target is missing".into()),
        (target, options) => Ok((target.to_owned(), options.to_owned())),
    }
}

/// Resolves `./a` and `../a`; a source without a leading dot is absolute or a volume's name.
fn absolute(source: &str) -> Result<String, String> {
    if !source.starts_with('.') {
        return Ok(source.to_owned());
    }
    let whole = std::path::absolute(source).map_err(|error| format!("`{source}`: {error}"))?;
    let mut clean = PathBuf::new();
    for part in whole.components() {
        if part == Component::ParentDir {
            clean.pop();
        } else {
            clean.push(part);
        }
    }
    clean.into_os_string().into_string().map_err(|_| "the working directory is not UTF-8".into())
}
