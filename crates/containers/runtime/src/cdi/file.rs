//! Parses the files in which drivers describe their devices, up to version 1.1 of the Container
//! Device Interface.
//!
//! A file that needs an unsupported feature provides no devices, and its error is kept for the
//! user.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CdiFile {
    pub(super) cdi_version: String,
    pub(super) kind: String,
    pub(super) devices: Vec<CdiDevice>,
    /// Applied to a container that uses any of the devices.
    #[serde(default)]
    pub(super) container_edits: ContainerEdits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CdiDevice {
    pub(super) name: String,
    #[serde(default)]
    pub(super) container_edits: ContainerEdits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ContainerEdits {
    pub(super) env: Vec<String>,
    pub(super) device_nodes: Vec<DeviceNode>,
    pub(super) mounts: Vec<CdiMount>,
    pub(super) hooks: Vec<CdiHook>,
    #[serde(alias = "additionalGIDs")]
    pub(super) additional_gids: Vec<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct DeviceNode {
    pub(super) path: PathBuf,
    pub(super) host_path: PathBuf,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) major: Option<i64>,
    pub(super) minor: Option<i64>,
    pub(super) file_mode: Option<u32>,
    pub(super) permissions: String,
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct CdiMount {
    pub(super) host_path: String,
    pub(super) container_path: PathBuf,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) options: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct CdiHook {
    pub(super) hook_name: String,
    pub(super) path: PathBuf,
    pub(super) args: Vec<String>,
    pub(super) env: Vec<String>,
    pub(super) timeout: Option<u32>,
}

/// Parses YAML or JSON, which is a subset of YAML.
pub(crate) fn parse(text: &str) -> Result<CdiFile, String> {
    // The parser recurses, and its own limit needs most of a thread's stack.
    let options = serde_saphyr::options! { budget: serde_saphyr::budget! { max_depth: 32 } };
    let file: CdiFile =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| first_line(&error))?;
    let major = file.cdi_version.split('.').next().and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major > 1) {
        return Err(format!("cdiVersion {:?}: only 0.3 to 1.1 are supported", file.cdi_version));
    }
    let is_kind = file.kind.split_once('/').is_some_and(|(vendor, class)| {
        !vendor.is_empty() && !class.is_empty() && !class.contains(['/', '='])
    });
    if !is_kind {
        return Err(format!("kind {:?} must have the form vendor.com/class", file.kind));
    }
    Ok(file)
}

/// The remaining lines only show an excerpt of the file.
fn first_line(error: &serde_saphyr::Error) -> String {
    error.to_string().lines().next().unwrap_or_default().to_owned()
}

/// Reads all files of a directory in name order, each with its own result.
pub(super) fn read_all(dir: &Path) -> Vec<(PathBuf, Result<CdiFile, String>)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let is_ours = |path: &PathBuf| {
        path.extension().is_some_and(|kind| ["json", "yaml"].iter().any(|known| kind == *known))
    };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_ours).collect();
    paths.sort_unstable();
    paths.truncate(FILES_MAX);
    let read = |path: &Path| {
        let size = fs::metadata(path).map_err(|error| error.to_string())?.len();
        if size > FILE_BYTES_MAX {
            return Err(format!("larger than {FILE_BYTES_MAX} bytes"));
        }
        let bytes = fs::read(path).map_err(|error| error.to_string())?;
        parse(&base::decode_text(&bytes).map_err(|error| error.to_string())?)
    };
    paths.into_iter().map(|path| (path.clone(), read(&path))).collect()
}

/// Each driver writes one file, so even a large machine has only a few.
const FILES_MAX: usize = 256;
/// A file for eight GPUs and all of their libraries has about 100 kB.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_yaml_are_equivalent() {
        let yaml = "---\r\ncdiVersion: \"0.5.0\"\r\nkind: vendor.com/gpu\r\n\
                    devices:\r\n- name: \"0\"\r\n  containerEdits:\r\n\
                    \x20   deviceNodes:\r\n    - path: /dev/x\r\n";
        let json = r#"{"cdiVersion": "0.5.0", "kind": "vendor.com/gpu",
            "devices": [{"name": "0", "containerEdits": {"deviceNodes": [{"path": "/dev/x"}]}}]}"#;
        let [yaml, json] = [yaml, json].map(|text| format!("{:?}", parse(text).unwrap()));
        assert_eq!(yaml, json);
    }

    #[test]
    fn unusable_files_are_rejected_with_a_reason() {
        let device = "devices: [{name: a}]";
        for (text, words) in [
            ("kind: [", "line 1"),
            ("kind: a/b\ndevices: []", "cdiVersion"),
            (&format!("cdiVersion: 2.0.0\nkind: a/b\n{device}"), "only 0.3 to 1.1 are supported"),
            (&format!("cdiVersion: 0.5.0\nkind: gpu\n{device}"), "vendor.com/class"),
            (
                "cdiVersion: 1.1.0\nkind: a/b\n\
                 devices: [{name: a, containerEdits: {netDevices: []}}]",
                "netDevices",
            ),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
