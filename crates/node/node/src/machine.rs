//! Reads the host's size, kernel and platform for the node's description.
//!
//! Reading never fails: a value that is not available is empty or zero.

use types::{DataPath, GenericResources, NodeDescription, Platform, Resources};

use crate::NodeOptions;

/// Static information about the host.
#[derive(Clone, Debug, Default)]
pub struct HostInfo {
    pub cpus: u64,
    pub memory_bytes: u64,
    pub kernel: String,
    pub os: String,
    pub architecture: String,
    pub cgroup_version: String,
}

impl HostInfo {
    pub(crate) fn read() -> Self {
        let uname = nix::sys::utsname::uname().ok();
        let release = uname.as_ref().map(|u| u.release().to_string_lossy().into_owned());
        let machine = uname.as_ref().map(|u| u.machine().to_string_lossy().into_owned());
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            cpus: cpus as u64,
            memory_bytes: runtime::node_memory(),
            kernel: release.unwrap_or_default(),
            os: pretty_name(),
            architecture: machine.unwrap_or_default(),
            cgroup_version: cgroup_version().into(),
        }
    }

    pub(crate) fn platform(&self) -> Platform {
        Platform { architecture: self.architecture.clone(), ..runtime::platform::host() }
    }

    pub(crate) fn description(
        &self,
        options: &NodeOptions,
        runtime: &runtime::ContainerRuntime,
        images: Vec<String>,
        devices: Vec<String>,
    ) -> NodeDescription {
        let GenericResources { counts, named } = options.resources.clone();
        let sandbox = &runtime.options().defaults.sandbox;
        NodeDescription {
            hostname: options.hostname.clone(),
            platform: self.platform(),
            resources: Resources {
                cpu_nanos: self.cpus * 1_000_000_000,
                memory_bytes: self.memory_bytes,
                generic: counts,
                ..Resources::default()
            },
            engine_version: env!("CARGO_PKG_VERSION").into(),
            engine_labels: options.labels.clone(),
            images,
            data_path: DataPath::default(),
            devices,
            named,
            trust: String::new(),
            volumes: None,
            plugins: Vec::new(),
            has_user_namespaces: runtime.userns_problem().is_none(),
            default_sandbox: sandbox.default_sandbox(),
            runtimes: sandbox.runtimes.keys().cloned().collect(),
            csi: Default::default(),
            format_level: types::limits::FORMAT_LEVEL,
        }
    }
}

fn pretty_name() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    line.map_or_else(|| "Linux".into(), |name| name.trim_matches('"').to_owned())
}

fn cgroup_version() -> &'static str {
    match std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        true => "2",
        false => "1",
    }
}
