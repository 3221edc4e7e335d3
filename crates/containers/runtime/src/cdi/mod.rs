//! Gives containers GPUs and other named devices, using the Container Device Interface (CDI).
//!
//! The drivers' files say what each device adds to a container's configuration. A request that
//! cannot be met is rejected with an error that lists this node's devices.

mod file;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{invalid, refused};
use shim::oci::{Hook, Mount, OciConfig};
use types::{DeviceMapping, DeviceRequest, limits};

pub(crate) use self::file::parse;
use self::file::{CdiFile, ContainerEdits, DeviceNode};
use crate::spec::find_devices;

/// The named devices of this node, and the errors of the files that could not be used.
pub(crate) struct CdiDevices {
    /// The file and index of each device, by its qualified name, such as `nvidia.com/gpu=0`.
    known: BTreeMap<String, (Arc<CdiFile>, usize)>,
    problems: Vec<String>,
}

impl CdiDevices {
    /// A device in a later directory overrides one with the same name.
    pub(crate) fn read(dirs: &[PathBuf]) -> Self {
        let mut devices = Self { known: BTreeMap::new(), problems: Vec::new() };
        for dir in dirs {
            for (path, file) in file::read_all(dir) {
                match file {
                    Err(problem) => devices.problems.push(format!("{}: {problem}", path.display())),
                    Ok(file) => devices.add(Arc::new(file)),
                }
            }
        }
        devices
    }

    fn add(&mut self, file: Arc<CdiFile>) {
        for (at, device) in file.devices.iter().enumerate() {
            let name = format!("{}={}", file.kind, device.name);
            self.known.insert(name, (Arc::clone(&file), at));
        }
    }

    /// Returns the names of the devices that the node reports, up to a limit.
    pub(crate) fn names(&self) -> Vec<String> {
        self.known.keys().take(limits::REPORTED_DEVICES_MAX).cloned().collect()
    }

    /// Adds everything that the requested devices need to a container's configuration.
    pub(crate) fn inject(
        &self,
        requests: &[DeviceRequest],
        config: &mut OciConfig,
    ) -> Result<(), RuntimeError> {
        let mut names: Vec<String> = Vec::new();
        for request in requests {
            let wanted = request.resolve(self.known.keys().map(String::as_str));
            names.extend(wanted.map_err(|wanted| self.missing(&wanted))?);
        }
        let mut files: Vec<&Arc<CdiFile>> = Vec::new();
        for name in &names {
            let (file, at) = self.known.get(name).ok_or_else(|| self.missing(name))?;
            if !files.iter().any(|known| Arc::ptr_eq(known, file)) {
                files.push(file);
                apply(&file.container_edits, config)?;
            }
            apply(&file.devices[*at].container_edits, config)?;
        }
        Ok(())
    }

    fn missing(&self, name: &str) -> RuntimeError {
        let known: Vec<&str> = self.known.keys().map(String::as_str).take(NAMES_SHOWN).collect();
        let known = match known.is_empty() {
            true => "this node has none".to_owned(),
            false => format!("this node has {}", known.join(", ")),
        };
        let problems: String = self.problems.iter().map(|problem| format!("; {problem}")).collect();
        let problem = format!("unresolvable CDI devices {name}: {known}{problems}");
        refused("cannot add a device to the container", problem)
    }
}

fn apply(edits: &ContainerEdits, config: &mut OciConfig) -> Result<(), RuntimeError> {
    for entry in &edits.env {
        let name = entry.split('=').next().unwrap_or_default();
        config.process.env.retain(|known| known.split('=').next() != Some(name));
        config.process.env.push(entry.clone());
    }
    edits.device_nodes.iter().try_for_each(|node| add_device_node(node, config))?;
    for mount in &edits.mounts {
        config.mounts.retain(|known| known.destination != mount.container_path);
        config.mounts.push(Mount {
            destination: mount.container_path.clone(),
            kind: if mount.kind.is_empty() { "bind".into() } else { mount.kind.clone() },
            source: mount.host_path.clone(),
            options: match mount.options.is_empty() {
                true => vec!["rbind".into()],
                false => mount.options.clone(),
            },
        });
    }
    edits.hooks.iter().try_for_each(|hook| add_hook(hook, config))?;
    let groups = edits.additional_gids.iter().filter(|gid| **gid != 0);
    config.process.user.additional_gids.extend(groups);
    Ok(())
}

/// If the file gives no device numbers, those of the host's node are used. The host's owner and
/// mode are not: as in Docker, every user in the container may open the device
/// (`cncf-tags/container-device-interface`, `pkg/cdi/container-edits.go`, with runc's 0666).
fn add_device_node(node: &DeviceNode, config: &mut OciConfig) -> Result<(), RuntimeError> {
    let host = if node.host_path.as_os_str().is_empty() { &node.path } else { &node.host_path };
    let (mut device, mut rule) = find_devices(&DeviceMapping {
        path_on_host: host.display().to_string(),
        path_in_container: node.path.display().to_string(),
        cgroup_permissions: match node.permissions.as_str() {
            // The device node exists, but the container's cgroup allows no access to it.
            NO_PERMISSIONS => String::new(),
            other => other.to_owned(),
        },
    })
    .pop()
    .ok_or_else(|| {
        let problem = format!("{}: no such device on this node", host.display());
        refused("cannot add a device to the container", problem)
    })?;
    if !node.kind.is_empty() {
        device.kind.clone_from(&node.kind);
        rule.kind = Some(node.kind.clone());
    }
    device.major = node.major.unwrap_or(device.major);
    device.minor = node.minor.unwrap_or(device.minor);
    rule.major = Some(device.major);
    rule.minor = Some(device.minor);
    device.file_mode = node.file_mode.or(Some(0o666));
    device.uid = node.uid;
    device.gid = node.gid;
    config.linux.devices.retain(|known| known.path != device.path);
    config.linux.devices.push(device);
    if node.permissions != NO_PERMISSIONS {
        config.linux.resources.devices.push(rule);
    }
    Ok(())
}

fn add_hook(hook: &file::CdiHook, config: &mut OciConfig) -> Result<(), RuntimeError> {
    let hooks = &mut config.hooks;
    let list = match hook.hook_name.as_str() {
        "prestart" => &mut hooks.prestart,
        "createRuntime" => &mut hooks.create_runtime,
        "createContainer" => &mut hooks.create_container,
        "startContainer" => &mut hooks.start_container,
        "poststart" => &mut hooks.poststart,
        "poststop" => &mut hooks.poststop,
        other => return Err(invalid("hookName", format!("{other:?} is not a container hook"))),
    };
    if !Path::new(&hook.path).is_absolute() {
        let problem = format!("{} is not an absolute path", hook.path.display());
        return Err(invalid("hooks", problem));
    }
    list.push(Hook {
        path: hook.path.clone(),
        args: hook.args.clone(),
        env: hook.env.clone(),
        timeout: hook.timeout,
    });
    Ok(())
}

const NO_PERMISSIONS: &str = "none";

/// How many device names an error lists.
const NAMES_SHOWN: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requested_devices_are_injected() {
        let give = |permissions: &str, file_mode| {
            let node = DeviceNode {
                path: "/dev/card0".into(),
                host_path: "/dev/null".into(),
                permissions: permissions.into(),
                file_mode,
                ..DeviceNode::default()
            };
            let mut config = OciConfig::default();
            add_device_node(&node, &mut config).unwrap();
            let device = config.linux.devices.remove(0);
            (device.file_mode, device.uid, config.linux.resources.devices.len())
        };
        assert_eq!(give("", None), (Some(0o666), None, 1));
        assert_eq!(give("r", Some(0o600)), (Some(0o600), None, 1));
        assert_eq!(give("none", None).2, 0);
    }
}
