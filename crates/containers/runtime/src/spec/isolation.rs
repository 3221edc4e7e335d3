//! Configures how a container is isolated: namespaces, devices, masked and read-only paths, and
//! security labels.
//!
//! A container shares nothing with the host unless its service explicitly asks for it.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use interfaces::runtime::{ContainerConfig, RuntimeError};
use interfaces::runtime_errors::{invalid, refused};
use shim::executor::os_text;
use shim::oci::{Device, DeviceRule, Linux, Namespace, NamespaceKind};
use types::{ContainerSpec, DeviceMapping, Privileges};

use super::{MountPlan, SpecContext, limits};
use crate::AppArmorStatus;

/// The privileges and security settings of a service's containers.
pub(crate) struct Isolation {
    pub(crate) privileged: bool,
    pub(crate) no_new_privileges: bool,
    /// If `false`, every system call is allowed.
    pub(crate) has_seccomp: bool,
    /// `None` means the default profile.
    apparmor: Option<String>,
    pub(super) selinux: String,
}

impl Isolation {
    pub(crate) fn new(spec: &ContainerSpec) -> Result<Self, RuntimeError> {
        let none = Privileges::default();
        let own = spec.privileges.as_ref().unwrap_or(&none);
        let privileged = spec.host.privileged;
        if own.apparmor_mode == "custom" && !Path::new(APPARMOR).exists() {
            let problem =
                format!("profile {}: AppArmor is not enabled on this node", own.apparmor_profile);
            return Err(refused("cannot confine the container", problem));
        }

        Ok(Self {
            privileged,
            no_new_privileges: own.no_new_privileges,
            has_seccomp: match own.seccomp_mode.as_str() {
                // `--privileged` only drops the default profile, as in Docker.
                "custom" => true,
                "unconfined" => false,
                _ => !privileged,
            },
            apparmor: match own.apparmor_mode.as_str() {
                "disabled" => Some(String::new()),
                _ if privileged || !own.apparmor_profile.is_empty() => {
                    Some(own.apparmor_profile.clone())
                }
                _ => None,
            },
            selinux: crate::selinux::process_label(&own.selinux)?,
        })
    }

    /// The name of the AppArmor profile, or an empty string for none.
    pub(super) fn apparmor(&self) -> Result<String, RuntimeError> {
        match &self.apparmor {
            Some(name) => Ok(name.clone()),
            None => AppArmorStatus::refresh().profile().map(str::to_owned),
        }
    }

    pub(super) fn linux(
        &self,
        config: &ContainerConfig,
        context: &SpecContext<'_>,
        mounts: &MountPlan,
    ) -> Result<Linux, RuntimeError> {
        let mut resources = limits::resources(config, context.swap_limit);
        let (devices, rules) = self.devices(&config.spec)?;
        resources.devices = rules;
        let paths = |list: &[&str]| list.iter().map(PathBuf::from).collect::<Vec<_>>();
        let (masked_paths, readonly_paths) = match self.privileged {
            true => (Vec::new(), Vec::new()),
            false => (
                [paths(MASKED_PATHS), thermal_counters(Path::new(CPUS))].concat(),
                paths(READONLY_PATHS),
            ),
        };
        Ok(Linux {
            sysctl: config.spec.sysctls.clone(),
            namespaces: namespaces(config, context.unified),
            cgroups_path: context.cgroup.to_owned(),
            resources,
            devices,
            rootfs_propagation: mounts.propagation.clone(),
            masked_paths,
            readonly_paths,
            // The shim chooses the IDs of a user namespace.
            ..Linux::default()
        })
    }

    /// Returns the container's device nodes, and the device rules of its cgroup.
    fn devices(
        &self,
        spec: &ContainerSpec,
    ) -> Result<(Vec<Device>, Vec<DeviceRule>), RuntimeError> {
        let all = DeviceRule { access: "rwm".into(), ..DeviceRule::default() };
        let mut devices = Vec::new();
        let mut rules = vec![all.clone(), console_rule()];
        for mapping in &spec.host.devices {
            let found = find_devices(mapping);
            // As in Docker, a privileged container starts without a device that it doesn't rename.
            let keeps_its_path = ["", &mapping.path_on_host].contains(&&*mapping.path_in_container);
            if found.is_empty() && !(self.privileged && keeps_its_path) {
                let path = &mapping.path_on_host;
                let reason = fs::metadata(path)
                    .map_or_else(|error| os_text(&error), |_| "not a device node".into());
                let problem = format!(
                    "error gathering device information while adding custom device {path:?}: \
                     {reason}"
                );
                return Err(refused("cannot add a device to the container", problem));
            }
            for (device, rule) in found {
                devices.push(device);
                rules.push(rule);
            }
        }

        if self.privileged {
            let whole = DeviceMapping {
                path_on_host: "/dev".into(),
                path_in_container: "/dev".into(),
                cgroup_permissions: "rwm".into(),
            };
            devices.extend(find_devices(&whole).into_iter().map(|(device, _)| device));
            return Ok((devices, vec![DeviceRule { allow: true, ..all }]));
        }

        for text in &spec.host.device_cgroup_rules {
            rules.push(parse_rule(text).ok_or_else(|| {
                invalid("--device-cgroup-rule", format!("{text:?} is not a device cgroup rule"))
            })?);
        }
        Ok((devices, rules))
    }
}

fn namespaces(config: &ContainerConfig, unified: bool) -> Vec<Namespace> {
    use NamespaceKind::{Cgroup, Ipc, Mount, Network, Pid, Uts};
    let host = &config.spec.host;
    let is_hosts = |kind: &NamespaceKind| match kind {
        Pid => host.pid_mode == "host",
        Ipc => host.ipc_mode == "host",
        Uts => host.uts_mode == "host",
        // As in Docker (moby, `daemon/daemon_unix.go`), a privileged container sees the host's v1
        // cgroups. On v2 it doesn't, as a nested daemon would treat the host's root as its own.
        Cgroup => host.privileged && !unified,
        _ => false,
    };
    let netns = &config.netns;
    let path = (!netns.as_os_str().is_empty()).then(|| netns.clone());
    let own = [Pid, Ipc, Uts, Mount, Cgroup].into_iter().filter(|kind| !is_hosts(kind));
    let own = own.map(|kind| Namespace { kind, path: None });
    own.chain([Namespace { kind: Network, path }]).collect()
}

/// Docker lets containers open the console, but BuildKit doesn't allow that in build steps.
pub(crate) fn console_rule() -> DeviceRule {
    device_rule(true, "c", Some(5), Some(1), "rwm")
}

fn device_rule(
    allow: bool,
    kind: &str,
    major: Option<i64>,
    minor: Option<i64>,
    access: &str,
) -> DeviceRule {
    DeviceRule { allow, kind: Some(kind.into()), major, minor, access: access.into() }
}

/// Parses a rule such as `c 10:200 rwm`.
fn parse_rule(text: &str) -> Option<DeviceRule> {
    let mut words = text.split(' ');
    let kind = words.next()?;
    let numbers = words.next()?;
    let access = words.next()?;
    let (major, minor) = numbers.split_once(':')?;
    let number = |text: &str| match text {
        "*" => Some(None),
        digits => digits.parse().ok().map(Some),
    };
    Some(device_rule(true, kind, number(major)?, number(minor)?, access))
}

/// Returns the device that a mapping names, or all devices below a directory.
pub(crate) fn find_devices(mapping: &DeviceMapping) -> Vec<(Device, DeviceRule)> {
    let host = Path::new(&mapping.path_on_host);
    let inside = match mapping.path_in_container.as_str() {
        "" => host,
        path => Path::new(path),
    };
    let access = match mapping.cgroup_permissions.as_str() {
        "" => "rwm",
        access => access,
    };
    let mut found = Vec::new();
    let mut left = vec![(host.to_owned(), inside.to_owned())];
    while let Some((from, to)) = left.pop() {
        let Ok(meta) = fs::metadata(&from) else { continue };
        let kind = meta.file_type();
        if kind.is_dir() && !HOST_ONLY_DEVICES.iter().any(|own| from.ends_with(own)) {
            let entries = fs::read_dir(&from).into_iter().flatten().flatten();
            let entries = entries.filter(|entry| is_shared_device(&entry.path()));
            left.extend(entries.map(|entry| (entry.path(), to.join(entry.file_name()))));
        } else if kind.is_char_device() || kind.is_block_device() {
            let letter = if kind.is_char_device() { "c" } else { "b" };
            let major = libc::major(meta.rdev());
            let minor = libc::minor(meta.rdev());
            let major = i64::from(major);
            let minor = i64::from(minor);
            let device = Device {
                path: to,
                kind: letter.into(),
                major,
                minor,
                file_mode: Some(meta.mode() & 0o777),
                uid: Some(meta.uid()),
                gid: Some(meta.gid()),
            };
            found.push((device, device_rule(true, letter, Some(major), Some(minor), access)));
        }
    }
    found
}

/// Returns `true` if a path below `/dev` means the same to every process. `stdin` and similar links
/// do not, because they lead to the streams of the calling process, here the daemon. The console is
/// excluded because it is the host's.
fn is_shared_device(path: &Path) -> bool {
    let leads_out = |to: PathBuf| to.is_absolute() && !to.starts_with("/dev");
    !path.ends_with("console") && !fs::read_link(path).is_ok_and(leads_out)
}

/// Returns the paths of the CPUs' throttling counters, which reveal what other containers are
/// doing.
fn thermal_counters(cpus: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(cpus).into_iter().flatten().flatten();
    let counters = entries.map(|entry| entry.path().join("thermal_throttle"));
    let mut found: Vec<PathBuf> = counters.filter(|path| path.is_dir()).collect();
    found.sort_unstable();
    found
}

/// The entries of `/dev` that are never passed in, because a container has its own.
const HOST_ONLY_DEVICES: [&str; 8] =
    ["pts", "shm", "fd", "mqueue", ".udev", ".lxc", ".lxd-mounts", ".incus-mounts"];

pub(crate) const APPARMOR: &str = "/sys/kernel/security/apparmor";

/// The paths that are hidden from a container by default.
pub const MASKED_PATHS: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

const CPUS: &str = "/sys/devices/system/cpu";

/// The paths that are read-only in a container by default.
pub const READONLY_PATHS: &[&str] =
    &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thermal_counters_of_all_cpus_are_masked() {
        let cpus = tempfile::tempdir().unwrap();
        for dir in ["cpu0/thermal_throttle", "cpu12/thermal_throttle", "cpu3/cache", "cpufreq"] {
            fs::create_dir_all(cpus.path().join(dir)).unwrap();
        }
        let expected = ["cpu0", "cpu12"].map(|cpu| cpus.path().join(cpu).join("thermal_throttle"));
        assert_eq!(thermal_counters(cpus.path()), expected);
    }

    #[test]
    fn a_device_directory_excludes_the_daemons_streams() {
        let dir = tempfile::tempdir().unwrap();
        let link = |to: &str, name: &str| {
            std::os::unix::fs::symlink(to, dir.path().join(name)).unwrap();
        };
        link("/proc/self/fd/0", "stdin");
        link("/dev/null", "console");
        link("/dev/zero", "zero");
        let mapping = DeviceMapping {
            path_on_host: dir.path().display().to_string(),
            path_in_container: "/dev".into(),
            ..DeviceMapping::default()
        };
        let found: Vec<PathBuf> =
            find_devices(&mapping).into_iter().map(|(device, _)| device.path).collect();
        assert_eq!(found, [Path::new("/dev/zero")]);
    }

    #[test]
    fn only_cgroup_v1_shares_the_hosts_cgroup_namespace() {
        for (privileged, unified, own) in
            [(false, false, true), (false, true, true), (true, false, false), (true, true, true)]
        {
            let mut config = ContainerConfig::default();
            config.spec.host.privileged = privileged;
            let found = namespaces(&config, unified);
            let has = found.iter().any(|namespace| namespace.kind == NamespaceKind::Cgroup);
            assert_eq!(has, own, "privileged {privileged}, unified {unified}");
        }
    }

    #[test]
    fn device_rules_use_dockers_syntax() {
        let expected = device_rule(true, "c", Some(10), None, "rw");
        assert_eq!(parse_rule("c 10:* rw"), Some(expected));
        assert_eq!(parse_rule("c 10 rw"), None);
    }
}
