//! Turns a plugin's configuration and settings into the configuration of its container.

use std::path::{Path, PathBuf};

use docker_api::object::plugin::{ManagedPlugin, PluginMount};
use interfaces::runtime::ContainerConfig;
use plugin_client::SharedPaths;
use runtime::{RuntimeOptions, StandaloneConfig};
use types::{
    BindOptions, ContainerSpec, DeviceMapping, Fault, HostOptions, LogDriver, Mount, MountKind,
    Privileges, TmpfsOptions,
};

use crate::store::{PluginRecord, PluginStore};

pub(crate) fn container_config(
    record: &PluginRecord,
    store: &PluginStore,
    options: &RuntimeOptions,
) -> Result<StandaloneConfig, Fault> {
    let ManagedPlugin { id, name, config, settings, .. } = &record.plugin;
    let is_on_host = config.network.r#type == "host";
    let mode = |is_shared: bool| if is_shared { "host" } else { "" }.to_owned();
    let paths = settings.devices.iter().filter_map(|device| device.path.clone());
    let device = |path: String| DeviceMapping { path_on_host: path, ..DeviceMapping::default() };
    let host_name = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let mut spec = ContainerSpec {
        command: [config.entrypoint.as_slice(), &settings.args].concat(),
        env: settings.env.clone(),
        workdir: config.work_dir.clone(),
        // Log plugins label lines with it.
        hostname: host_name,
        mounts: mounts(&record.plugin, store, options)?,
        cap_add: config.linux.capabilities.clone(),
        // Docker confines plugins with neither seccomp nor AppArmor.
        privileges: Some(Privileges {
            seccomp_mode: "unconfined".into(),
            apparmor_mode: "disabled".into(),
            ..Privileges::default()
        }),
        host: HostOptions {
            devices: paths.filter(|path| !path.is_empty()).map(device).collect(),
            device_cgroup_rules: Vec::from_iter(
                config.linux.allow_all_devices.then(|| "a *:* rwm".into()),
            ),
            pid_mode: mode(config.pid_host),
            ipc_mode: mode(config.ipc_host),
            ..HostOptions::default()
        },
        ..ContainerSpec::default()
    };
    let (log_file_bytes, log_files) = LogDriver::default().rotation();
    // A plugin serves the host, so the node's default sandbox doesn't apply to it.
    spec.set_sandbox(types::sandbox::USERNS_HOST, types::sandbox::BUILT_IN_RUNTIME);

    let container = ContainerConfig {
        id: id.clone(),
        name: name.clone(),
        spec,
        // The shim is in the daemon's network namespace.
        netns: if is_on_host { "/proc/self/ns/net".into() } else { PathBuf::new() },
        log_file_bytes,
        log_files,
        ..ContainerConfig::default()
    };
    Ok(StandaloneConfig {
        container,
        durable: true,
        plugin_rootfs: Some(store.rootfs(record)),
        ..StandaloneConfig::default()
    })
}

fn mounts(
    plugin: &ManagedPlugin,
    store: &PluginStore,
    options: &RuntimeOptions,
) -> Result<Vec<Mount>, Fault> {
    let shared = store.shared_paths(plugin);
    let mut all = vec![
        bind(&store.socket_dir(&plugin.id), "/run/docker/plugins", ""),
        bind(&shared.logs_on_host, SharedPaths::LOGS_INSIDE, ""),
    ];
    if shared.mounts_inside.is_some() {
        all.push(bind(&shared.mounts_on_host, &plugin.config.propagated_mount, "rshared"));
    }
    if plugin.config.network.r#type == "host" {
        let files =
            ["/etc/hosts", "/etc/resolv.conf"].into_iter().filter(|it| Path::new(it).exists());
        all.extend(files.map(|file| Mount { read_only: true, ..bind(Path::new(file), file, "") }));
    }
    for mount in &plugin.settings.mounts {
        all.retain(|known| Path::new(&known.target) != Path::new(&mount.destination));
        all.extend(configured_mount(mount, options)?);
    }
    Ok(all)
}

/// Returns `None` for an optional mount, which has an empty source.
fn configured_mount(mount: &PluginMount, options: &RuntimeOptions) -> Result<Option<Mount>, Fault> {
    let has = |word: &str| mount.options.iter().any(|option| option == word);
    if mount.r#type == "tmpfs" {
        let words =
            mount.options.iter().map(|word| word.splitn(2, '=').map(str::to_owned).collect());
        let tmpfs = Some(TmpfsOptions { options: words.collect(), ..TmpfsOptions::default() });
        let target = mount.destination.clone();
        return Ok(Some(Mount { kind: MountKind::Tmpfs, target, tmpfs, ..Mount::default() }));
    }
    let source = match mount.source.as_deref() {
        None => {
            let message = format!("the source of the mount {} is not set", mount.destination);
            return Err(Fault::invalid("", message)
                .hint(format!("run `shoal plugin set PLUGIN {}.source=PATH`", mount.name)));
        }
        Some("") => return Ok(None),
        // The plugin means the engine that runs it, even if Docker is installed too.
        Some("/var/run/docker.sock" | "/run/docker.sock") => {
            options.run_dir.join(runtime::API_SOCKET)
        }
        Some(path) => path.into(),
    };
    let propagation = ["rshared", "shared", "rslave", "slave"].into_iter().find(|word| has(word));
    let bound = bind(&source, &mount.destination, propagation.unwrap_or_default());
    Ok(Some(Mount { read_only: has("ro"), ..bound }))
}

fn bind(source: &Path, target: &str, propagation: &str) -> Mount {
    Mount {
        kind: MountKind::Bind,
        source: source.display().to_string(),
        target: target.to_owned(),
        bind: Some(BindOptions { propagation: propagation.to_owned(), ..BindOptions::default() }),
        ..Mount::default()
    }
}
