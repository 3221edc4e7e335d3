//! The settings that the deploy role can't use, because they reach beyond a container.
//!
//! Every struct is taken apart without `..`, so a new field doesn't compile until somebody has
//! decided here whether it is safe. References to other objects are checked in `changes`.

use types::backup_target::requested_by;
use types::{
    ContainerSpec, EndpointSpec, HostOptions, InterfaceOptions, Labels, LogDriver, Mount,
    MountKind, NetworkDriver, NetworkSpec, PortSpec, Privileges, Selinux, ServiceSpec, TaskSpec,
    VolumeOptions, labels,
};

/// The other log drivers connect to any address from the host's network.
const LOG_DRIVERS: [&str; 4] = ["", "json-file", "local", "none"];
/// The other limits let a process take priority over the host's own, or lock its memory.
const ULIMITS: [&str; 6] = ["core", "fsize", "locks", "nofile", "nproc", "stack"];
/// Lower ports belong to the host's services, such as ssh and the proxy.
const FIRST_UNPRIVILEGED_PORT: u16 = 1_024;

/// Returns the first of these settings that is in use.
fn first<const N: usize>(settings: [(bool, &'static str); N]) -> Option<&'static str> {
    settings.into_iter().find(|(is_used, _)| *is_used).map(|(_, name)| name)
}

/// Names a setting in the spec that only an administrator may use.
#[must_use]
pub fn excluded_setting(spec: &ServiceSpec) -> Option<&'static str> {
    let ServiceSpec {
        name: _,
        labels,
        task,
        mode: _,
        update: _,
        rollback: _,
        endpoint,
        data_sharing: _,
    } = spec;
    let TaskSpec {
        container,
        resources: _,
        restart: _,
        placement: _,
        networks,
        log_driver,
        force_update: _,
        runtime: _,
        absent: _,
    } = task;
    let is_privileged = |port: &PortSpec| {
        let PortSpec { name: _, protocol: _, target: _, published, mode: _, host: _ } = port;
        (1..FIRST_UNPRIVILEGED_PORT).contains(published)
    };
    let has_low_port =
        |EndpointSpec { mode: _, ports }: &EndpointSpec| ports.iter().any(is_privileged);
    let is_remote = |LogDriver { name, options: _ }: &LogDriver| !LOG_DRIVERS.contains(&&**name);
    let mut interfaces = networks.iter().map(|it| InterfaceOptions::parse(&it.driver_options));
    let own = first([
        (interfaces.any(|it| !it.sysctls.is_empty()), "sysctls"),
        (endpoint.as_ref().is_some_and(has_low_port), "published ports below 1024"),
        (log_driver.as_ref().is_some_and(is_remote), "log drivers other than json-file and local"),
    ]);
    own.or_else(|| of_labels(labels)).or_else(|| of_container(container))
}

/// A backup writes to a path on the host, with credentials from any secret. With a named target, an
/// administrator has chosen both.
fn of_labels(labels: &Labels) -> Option<&'static str> {
    let has_backups = labels.keys().any(|key| key.starts_with("shoal.backup"));
    let is_named = requested_by(labels).is_some() && !labels.contains_key(labels::BACKUP_SECRET);
    first([(has_backups && !is_named, "volume backups other than to a named target")])
}

fn of_container(container: &ContainerSpec) -> Option<&'static str> {
    let ContainerSpec {
        image: _,
        labels,
        command: _,
        args: _,
        hostname: _,
        env: _,
        workdir: _,
        user: _,
        groups: _,
        read_only: _,
        stop_signal: _,
        stop_grace: _,
        cap_add,
        cap_drop: _,
        tty: _,
        open_stdin: _,
        init: _,
        mounts,
        healthcheck: _,
        hosts: _,
        dns: _,
        secrets: _,
        configs: _,
        sysctls,
        ulimits,
        oom_score_adj,
        privileges,
        isolation: _,
        host,
        registry_auth: _,
    } = container;
    let own = first([
        (!cap_add.is_empty(), "added capabilities"),
        (!sysctls.is_empty(), "sysctls"),
        (ulimits.iter().any(|it| !ULIMITS.contains(&&*it.name)), "this ulimit"),
        (*oom_score_adj < 0, "a negative oom_score_adj"),
        // Either one could lift the sandbox that a node gives its containers by default.
        (container.wants_userns() == Some(false), "the host's user namespace"),
        (container.runtime().is_some(), "a choice of OCI runtime"),
    ]);
    own.or_else(|| of_labels(labels))
        .or_else(|| mounts.iter().find_map(of_mount))
        .or_else(|| privileges.as_ref().and_then(of_privileges))
        .or_else(|| of_host(host))
}

fn of_mount(mount: &Mount) -> Option<&'static str> {
    let Mount {
        kind,
        source,
        target: _,
        read_only: _,
        consistency: _,
        bind: _,
        volume,
        image: _,
        tmpfs: _,
    } = mount;
    match kind {
        MountKind::Bind => return Some("bind mounts"),
        MountKind::Cluster => return Some("cluster volumes"),
        MountKind::Volume | MountKind::Tmpfs | MountKind::Image => {}
    }
    // The name that a template expands to can't be checked in advance.
    if source.contains("{{") {
        return Some("templates in a mount's source");
    }
    let VolumeOptions { no_copy: _, labels, driver, subpath: _ } = volume.as_ref()?;
    // The local driver's options can bind any directory of the host.
    let is_plain = driver.as_ref().is_none_or(|driver| {
        ["", "local"].contains(&driver.name.as_str()) && driver.options.is_empty()
    });
    first([(!is_plain, "volume drivers and their options")]).or_else(|| of_labels(labels))
}

fn of_privileges(privileges: &Privileges) -> Option<&'static str> {
    let Privileges {
        selinux,
        seccomp_mode,
        seccomp_profile,
        apparmor_mode,
        apparmor_profile,
        no_new_privileges: _,
    } = privileges;
    let is_custom = |mode: &String| !["", "default"].contains(&mode.as_str());
    first([
        (*selinux != Selinux::default(), "SELinux options"),
        (is_custom(seccomp_mode) || !seccomp_profile.is_empty(), "seccomp options"),
        (is_custom(apparmor_mode) || !apparmor_profile.is_empty(), "AppArmor options"),
    ])
}

fn of_host(host: &HostOptions) -> Option<&'static str> {
    let HostOptions {
        privileged,
        devices,
        device_cgroup_rules,
        device_requests,
        shm_size: _,
        pid_mode,
        ipc_mode,
        uts_mode,
        cpuset_cpus: _,
        cpuset_mems: _,
        cpu_shares: _,
        storage_opt: _,
    } = host;
    let has_devices =
        !(devices.is_empty() && device_cgroup_rules.is_empty() && device_requests.is_empty());
    let is_shared = |mode: &&String| !["", "private", "none"].contains(&mode.as_str());
    first([
        (*privileged, "privileged containers"),
        (has_devices, "devices"),
        ([pid_mode, ipc_mode, uts_mode].iter().any(is_shared), "shared namespaces"),
    ])
}

pub(crate) fn of_network(spec: &NetworkSpec) -> Option<&'static str> {
    let NetworkSpec {
        name: _,
        labels,
        driver,
        attachable: _,
        ingress,
        internal: _,
        ipv4: _,
        ipv6: _,
        ipam: _,
        options,
        config_only,
        config_from,
        plugins,
    } = spec;
    let allowed = [NetworkSpec::ENCRYPTED, NetworkSpec::MTU];
    let is_plain = *driver == NetworkDriver::Overlay && !config_only && config_from.is_empty();
    first([
        (!is_plain || *ingress, "networks other than overlays"),
        (plugins.is_used(), "network plugins"),
        (options.keys().any(|key| !allowed.contains(&key.as_str())), "this network option"),
        (labels.contains_key(labels::SHARED), "the label shoal.shared"),
    ])
}
