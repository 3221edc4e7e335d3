//! Chooses a container's sandbox: its own user namespace, another OCI runtime, or neither.
//!
//! A container asks for one with labels, and a node's settings supply the default. A setting that
//! the sandbox could not honour is an error, so a container never gets less than it asked for.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use crate::labels::{RUNTIME, USERNS};
use crate::replay::Gate;
use crate::validate::needs_upgrade;
use crate::{CAPABILITIES, Capability, ContainerSpec, Fault, Labels, NodeDescription};

/// The container gets its own range of host IDs.
pub const USERNS_AUTO: &str = "auto";
/// The container shares the host's IDs, whatever the node's default is.
pub const USERNS_HOST: &str = "host";

/// The name of the built-in runtime.
pub const BUILT_IN_RUNTIME: &str = "shoal";
/// The number of user and group IDs in a container's user namespace.
pub const IDS_PER_CONTAINER: u32 = 65_536;
/// The most runtimes that a node can have.
pub const RUNTIMES_MAX: usize = 32;

/// The capabilities that apply to a container's own files and processes. Ports below 1024 need none
/// in a container's network, and the kernel refuses audit records from containers anyway.
const USERNS_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Returns `true` for the built-in runtime, which also has the names of Docker's default one.
#[must_use]
pub fn is_built_in_runtime(name: &str) -> bool {
    matches!(name, BUILT_IN_RUNTIME | "runc" | "io.containerd.runc.v2")
}

#[must_use]
pub fn is_valid_runtime_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    (1..=64).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// A program with the command line of runc.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OciRuntime {
    pub path: PathBuf,
    /// Global options, which come before the subcommand.
    pub args: Vec<String>,
    /// The program is gVisor's, so the host sees a sandbox instead of the container's processes.
    pub is_gvisor: bool,
}

/// The host IDs that a node sets aside for user namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdPool {
    pub first: u32,
    pub count: u32,
}

impl Default for IdPool {
    /// The block that systemd's `UIDS-GIDS.md` lists as unused, above those of `/etc/subuid`, Incus
    /// and systemd-nspawn. It is below 2^31, where `net.ipv4.ping_group_range` ends.
    fn default() -> Self {
        Self { first: 0x7000_0000, count: 4_094 * IDS_PER_CONTAINER }
    }
}

/// A node's settings for sandboxes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SandboxSettings {
    /// Containers get a user namespace unless they opt out.
    pub userns_remap: bool,
    pub id_pool: IdPool,
    pub runtimes: BTreeMap<String, OciRuntime>,
    /// A key of `runtimes`, or `None` for the built-in runtime.
    pub default_runtime: Option<String>,
}

/// How one container is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sandbox<'a> {
    /// By the built-in runtime, with the host's IDs.
    Plain,
    UserNamespace(IdPool),
    Runtime(&'a OciRuntime),
}

/// A setting that a container's sandbox can't honour.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxConflict {
    pub label: &'static str,
    pub problem: String,
}

impl SandboxConflict {
    #[must_use]
    pub fn with_userns(setting: &str) -> Self {
        let problem = format!(
            "a container in a user namespace can't have {setting}: remove that, or create the \
             container with --userns host or the container label {USERNS}={USERNS_HOST}"
        );
        Self { label: USERNS, problem }
    }
}

impl From<SandboxConflict> for Fault {
    fn from(conflict: SandboxConflict) -> Self {
        Self::invalid(conflict.label, conflict.problem)
    }
}

impl SandboxSettings {
    #[must_use]
    pub fn default_sandbox(&self) -> DefaultSandbox {
        match self.default_runtime.as_ref().and_then(|name| self.runtimes.get(name)) {
            Some(runtime) if runtime.is_gvisor => DefaultSandbox::Gvisor,
            Some(_) => DefaultSandbox::Runtime,
            None if self.userns_remap => DefaultSandbox::UserNamespace,
            None => DefaultSandbox::Plain,
        }
    }

    /// Returns the sandbox of a container on this node.
    pub fn choose(&self, spec: &ContainerSpec) -> Result<Sandbox<'_>, SandboxConflict> {
        let name = spec.runtime().or(self.default_runtime.as_deref());
        let name = name.filter(|name| !is_built_in_runtime(name));
        if spec.wants_userns().unwrap_or(self.userns_remap) {
            spec.check_for_userns(name)?;
            return Ok(Sandbox::UserNamespace(self.id_pool));
        }

        let Some(name) = name else { return Ok(Sandbox::Plain) };
        let conflict = |problem| SandboxConflict { label: RUNTIME, problem };
        let runtime = self.runtimes.get(name).ok_or_else(|| {
            conflict(format!("this node has no runtime {name}: add it to the setting `runtimes`"))
        })?;
        match spec.gvisor_conflict().filter(|_| runtime.is_gvisor) {
            Some(setting) => Err(conflict(format!(
                "the runtime {name} is gVisor, which can't honour {setting}: remove that, or use \
                 the runtime {BUILT_IN_RUNTIME}"
            ))),
            None => Ok(Sandbox::Runtime(runtime)),
        }
    }
}

impl ContainerSpec {
    /// Whether the container gets a user namespace. `None` leaves that to the node.
    #[must_use]
    pub fn wants_userns(&self) -> Option<bool> {
        match self.labels.get(USERNS)?.as_str() {
            USERNS_AUTO => Some(true),
            USERNS_HOST => Some(false),
            _ => None,
        }
    }

    /// The name of its OCI runtime. `None` leaves that to the node.
    #[must_use]
    pub fn runtime(&self) -> Option<&str> {
        self.labels.get(RUNTIME).map(String::as_str)
    }

    /// The labels that choose its sandbox.
    #[must_use]
    pub fn sandbox_labels(&self) -> Labels {
        let own = [USERNS, RUNTIME].into_iter().filter_map(|key| self.labels.get_key_value(key));
        own.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Replaces the labels that choose its sandbox. An empty value leaves the choice to the node.
    pub fn set_sandbox(&mut self, userns: &str, runtime: &str) {
        for (label, value) in [(USERNS, userns), (RUNTIME, runtime)] {
            match value {
                "" => self.labels.remove(label),
                _ => self.labels.insert(label.to_owned(), value.to_owned()),
            };
        }
    }

    /// Returns everything about the container that decides which nodes' sandboxes suit it.
    #[must_use]
    pub fn sandbox_need(&self) -> SandboxNeed {
        let other_runtime = self.runtime().filter(|name| !is_built_in_runtime(name));
        SandboxNeed {
            userns: self.wants_userns(),
            runtime: self.runtime().map(str::to_owned),
            conflicts_with_userns: self.check_for_userns(other_runtime).is_err(),
            conflicts_with_gvisor: self.gvisor_conflict().is_some(),
        }
    }

    /// `true` if the node would start the container.
    #[must_use]
    pub fn suits_sandbox_of(&self, node: &NodeDescription) -> bool {
        // This is called for every task, and most have nothing to check.
        let has_labels = self.labels.contains_key(USERNS) || self.labels.contains_key(RUNTIME);
        (!has_labels && node.default_sandbox == DefaultSandbox::Plain)
            || self.sandbox_need().problem_on(node).is_none()
    }

    pub(crate) fn validate_sandbox(&self, level: u32) -> Result<(), Fault> {
        if let Some(value) = self.labels.get(USERNS).filter(|_| self.wants_userns().is_none()) {
            return Err(Fault::invalid(USERNS, format!("{value:.64?}: use auto or host")));
        }
        if let Some(name) = self.runtime().filter(|name| !is_valid_runtime_name(name)) {
            let message = format!("{name:.64?}: use a name from the nodes' setting `runtimes`");
            return Err(Fault::invalid(RUNTIME, message));
        }

        // An older leader would place the task on nodes that ignore the label.
        let other_runtime = self.runtime().filter(|name| !is_built_in_runtime(name));
        let is_too_old = !Gate::Sandbox.is_in(level);
        match self.wants_userns() {
            Some(true) if is_too_old => Err(needs_upgrade(USERNS)),
            Some(true) => Ok(self.check_for_userns(other_runtime)?),
            _ if is_too_old && other_runtime.is_some() => Err(needs_upgrade(RUNTIME)),
            _ => Ok(()),
        }
    }

    fn check_for_userns(&self, other_runtime: Option<&str>) -> Result<(), SandboxConflict> {
        let has_no_effect = |name: &&String| match Capability::parse(name) {
            Some(Capability::One(number)) => {
                !USERNS_CAPABILITIES.contains(&CAPABILITIES[usize::from(number)])
            }
            _ => true,
        };
        let is_too_high = |id: &&str| id.parse().is_ok_and(|id: u32| id >= IDS_PER_CONTAINER);
        let owners = self.files().flat_map(|file| [file.uid.as_str(), file.gid.as_str()]);
        let groups = self.groups.iter().map(String::as_str);
        let mut ids = self.user.split(':').chain(groups).chain(owners);

        let setting = None
            .or_else(|| other_runtime.map(|name| format!("the runtime {name}")))
            .or_else(|| self.host_access().map(str::to_owned))
            .or_else(|| self.cap_add.iter().find(has_no_effect).map(|it| format!("--cap-add {it}")))
            .or_else(|| ids.find(is_too_high).map(|id| format!("the ID {id}, above 65535")));
        setting.map_or(Ok(()), |setting| Err(SandboxConflict::with_userns(&setting)))
    }

    /// Names a setting that reaches the host's privileges, or the processes of others.
    fn host_access(&self) -> Option<&'static str> {
        let is_shared = |mode: &str| mode == "host" || mode.starts_with("container:");
        first_used([
            (self.host.privileged, "--privileged"),
            (is_shared(&self.host.pid_mode), "a shared PID namespace"),
            (is_shared(&self.host.ipc_mode), "a shared IPC namespace"),
        ])
    }

    /// Names a setting that gVisor's own kernel would ignore.
    fn gvisor_conflict(&self) -> Option<&'static str> {
        let host = &self.host;
        let privileges = self.privileges.clone().unwrap_or_default();
        let has_devices = !(host.devices.is_empty()
            && host.device_requests.is_empty()
            && host.device_cgroup_rules.is_empty());
        self.host_access().or(first_used([
            (has_devices, "devices"),
            (!self.sysctls.is_empty(), "sysctls"),
            (privileges.seccomp_mode == "custom", "a seccomp profile"),
            (!privileges.apparmor_profile.is_empty(), "an AppArmor profile"),
            (!privileges.selinux.disable && privileges.selinux != <_>::default(), "SELinux labels"),
        ]))
    }
}

fn first_used<const N: usize>(settings: [(bool, &'static str); N]) -> Option<&'static str> {
    settings.into_iter().find(|(is_used, _)| *is_used).map(|(_, name)| name)
}

/// What a node gives a container that has neither label.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DefaultSandbox {
    #[default]
    Plain = 0,
    UserNamespace = 1,
    Runtime = 2,
    Gvisor = 3,
}

impl DefaultSandbox {
    /// A sandbox of a later release counts as another runtime.
    #[must_use]
    pub fn from_number(number: u32) -> Self {
        let mut known = [Self::Plain, Self::UserNamespace, Self::Gvisor].into_iter();
        known.find(|it| *it as u32 == number).unwrap_or(Self::Runtime)
    }
}

/// The scheduler's view of a container's sandbox. The default describes an ordinary container.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SandboxNeed {
    userns: Option<bool>,
    runtime: Option<String>,
    conflicts_with_userns: bool,
    conflicts_with_gvisor: bool,
}

impl SandboxNeed {
    /// Says why [`SandboxSettings::choose`] would fail on the node, in words that "on 2 nodes" can
    /// follow.
    #[must_use]
    pub fn problem_on(&self, node: &NodeDescription) -> Option<String> {
        let default = node.default_sandbox;
        let has_userns = self.userns.unwrap_or(default == DefaultSandbox::UserNamespace);
        let has_default_runtime = self.runtime.is_none()
            && matches!(default, DefaultSandbox::Runtime | DefaultSandbox::Gvisor);

        let problem = match &self.runtime {
            Some(name) if !is_built_in_runtime(name) && !node.runtimes.contains(name) => {
                return Some(format!("no runtime {name}"));
            }
            _ => first_used([
                (has_userns && !node.has_user_namespaces, "no support for user namespaces"),
                (has_userns && self.conflicts_with_userns, "needs the label shoal.userns=host"),
                (
                    has_default_runtime
                        && (has_userns
                            || default == DefaultSandbox::Gvisor && self.conflicts_with_gvisor),
                    "needs the label shoal.runtime=shoal",
                ),
            ]),
        };
        problem.map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labelled(labels: &[(&str, &str)]) -> ContainerSpec {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        ContainerSpec { labels: labels.collect(), ..ContainerSpec::default() }
    }

    fn settings() -> SandboxSettings {
        let gvisor = OciRuntime { is_gvisor: true, ..OciRuntime::default() };
        let runtimes = [("crun".into(), OciRuntime::default()), ("runsc".into(), gvisor)].into();
        SandboxSettings { runtimes, ..SandboxSettings::default() }
    }

    #[test]
    fn a_label_wins_over_the_nodes_default() {
        let remapping = SandboxSettings { userns_remap: true, ..settings() };
        let crun = SandboxSettings { default_runtime: Some("crun".into()), ..settings() };
        let userns = Ok(Sandbox::UserNamespace(IdPool::default()));

        assert_eq!(settings().choose(&labelled(&[])), Ok(Sandbox::Plain));
        assert_eq!(settings().choose(&labelled(&[(USERNS, "auto")])), userns);
        assert_eq!(remapping.choose(&labelled(&[])), userns);
        assert_eq!(remapping.choose(&labelled(&[(USERNS, "host")])), Ok(Sandbox::Plain));
        assert_eq!(crun.choose(&labelled(&[])), Ok(Sandbox::Runtime(&crun.runtimes["crun"])));
        assert_eq!(crun.choose(&labelled(&[(RUNTIME, "runc")])), Ok(Sandbox::Plain));

        // Neither default gives way to the other kind of sandbox.
        assert!(remapping.choose(&labelled(&[(RUNTIME, "crun")])).is_err());
        assert!(crun.choose(&labelled(&[(USERNS, "auto")])).is_err());
        assert!(settings().choose(&labelled(&[(RUNTIME, "kata")])).is_err());
    }

    #[test]
    fn a_setting_without_effect_in_the_sandbox_is_rejected() {
        type Change = fn(&mut ContainerSpec);
        let cases: [(Change, bool, bool); 7] = [
            (|spec| spec.host.privileged = true, false, false),
            (|spec| spec.host.pid_mode = "container:a".into(), false, false),
            (|spec| spec.cap_add = vec!["NET_ADMIN".into()], false, true),
            (|spec| spec.cap_add = vec!["cap_chown".into()], true, true),
            (|spec| spec.user = "1:65536".into(), false, true),
            (|spec| spec.user = "65535".into(), true, true),
            (|spec| spec.sysctls = [("kernel.sem".into(), "1".into())].into(), true, false),
        ];
        for (index, (change, with_userns, with_gvisor)) in cases.into_iter().enumerate() {
            let is_accepted = |label| {
                let mut spec = labelled(&[label]);
                change(&mut spec);
                settings().choose(&spec).is_ok()
            };
            assert_eq!(is_accepted((USERNS, "auto")), with_userns, "{index}");
            assert_eq!(is_accepted((RUNTIME, "runsc")), with_gvisor, "{index}");
            assert!(is_accepted((RUNTIME, "crun")), "{index}");
        }
    }

    #[test]
    fn the_scheduler_agrees_with_every_kind_of_node() {
        let with_default =
            |name: &str| SandboxSettings { default_runtime: Some(name.into()), ..settings() };
        let remapping = SandboxSettings { userns_remap: true, ..settings() };
        for node in [settings(), remapping, with_default("crun"), with_default("runsc")] {
            let description = NodeDescription {
                has_user_namespaces: true,
                runtimes: node.runtimes.keys().cloned().collect(),
                default_sandbox: node.default_sandbox(),
                ..NodeDescription::default()
            };
            for userns in ["", "auto", "host"] {
                for (runtime, privileged) in ["", "runc", "crun", "kata"]
                    .into_iter()
                    .flat_map(|it| [(it, false), (it, true)])
                {
                    let mut spec = ContainerSpec::default();
                    spec.set_sandbox(userns, runtime);
                    spec.host.privileged = privileged;
                    let starts = node.choose(&spec).is_ok();
                    assert_eq!(spec.suits_sandbox_of(&description), starts, "{node:?} {spec:?}");
                }
            }
        }

        assert!(!labelled(&[(USERNS, "auto")]).suits_sandbox_of(&NodeDescription::default()));
    }

    #[test]
    fn the_labels_need_a_valid_value_and_upgraded_managers() {
        for label in [(USERNS, "auto"), (RUNTIME, "crun")] {
            assert_eq!(labelled(&[label]).validate_sandbox(Gate::Sandbox.level()), Ok(()));
            assert!(labelled(&[label]).validate_sandbox(Gate::Sandbox.level() - 1).is_err());
        }
        for label in [(USERNS, "true"), (USERNS, ""), (RUNTIME, ""), (RUNTIME, "/bin/sh")] {
            let fault = labelled(&[label]).validate_sandbox(Gate::Sandbox.level()).unwrap_err();
            assert_eq!(fault.field, label.0);
        }
    }
}
