//! Converts Docker's container settings into the runtime's configuration.

use docker_api::object::create::{self, ContainerCreateConfig, HostConfig};
use interfaces::runtime::ContainerConfig;
use runtime::StandaloneConfig;
use types::{
    ContainerSpec, DeviceRequest, DnsConfig, Fault, Healthcheck, HostOptions, LogDriver, Privileges,
};

use crate::ContainerSettings;
use crate::request::{mounts, resources};

pub(crate) fn runtime_config(
    id: &str,
    settings: &ContainerSettings,
) -> Result<StandaloneConfig, Fault> {
    let ContainerSettings { config, host, .. } = settings;
    let stored = settings.mounts.iter().map(|point| point.mount.clone());
    let mut spec = ContainerSpec {
        image: settings.image_id.clone(),
        labels: config.labels.clone(),
        command: config.command(),
        hostname: config.hostname.clone(),
        env: config.env.to_vec(),
        workdir: config.working_dir.clone(),
        user: config.user.clone(),
        stop_signal: config.stop_signal.clone(),
        tty: config.tty,
        open_stdin: config.open_stdin,
        mounts: stored.chain(mounts::tmpfs(host)).collect(),
        healthcheck: healthcheck(config),
        ..host_spec(host)?
    };
    spec.set_sandbox(&host.userns_mode, &host.runtime);
    if runtime::is_cleared_entrypoint(&spec.command) {
        // The runtime reads this command as "no entrypoint", and then runs the arguments alone.
        spec.args.clone_from(&spec.command);
    }

    let driver = log_driver(host);
    let (log_file_bytes, log_files) = driver.rotation();
    Ok(StandaloneConfig {
        container: ContainerConfig {
            id: id.to_owned(),
            name: settings.name.clone(),
            spec,
            labels: config.labels.clone(),
            log_file_bytes,
            log_files,
            log_driver: Some(driver),
            ..ContainerConfig::default()
        },
        image_name: config.image.clone(),
        limits: resources::limits(host),
        domainname: config.domainname.clone(),
        annotations: host.annotations.clone(),
        cgroup_parent: host.cgroup_parent.clone(),
        private_cgroup_namespace: host.cgroupns_mode == "private",
        writable_cgroups: host.security_opt.iter().any(|it| Privileges::is_writable_cgroups(it)),
        umask: host.umask,
        masked_paths: host.masked_paths.given().cloned(),
        readonly_paths: host.readonly_paths.given().cloned(),
        console_size: (host.console_size != (0, 0)).then_some(host.console_size),
        stdin_once: config.stdin_once,
        network_of: None,
        durable: !host.auto_remove,
        plugin_rootfs: None,
    })
}

/// Builds the part of the spec that comes from `HostConfig`, except mounts and limits.
pub(crate) fn host_spec(host: &HostConfig) -> Result<ContainerSpec, Fault> {
    let request = |item: &create::DeviceRequest| DeviceRequest {
        driver: item.driver.clone(),
        count: item.count,
        device_ids: item.device_ids.to_vec(),
        capabilities: item.capabilities.to_vec(),
    };
    let mut security_options = host.security_opt.to_vec();
    security_options.retain(|option| !Privileges::is_writable_cgroups(option));

    Ok(ContainerSpec {
        groups: host.group_add.to_vec(),
        read_only: host.readonly_rootfs,
        cap_add: host.cap_add.to_vec(),
        cap_drop: host.cap_drop.to_vec(),
        init: host.init,
        hosts: host.extra_hosts.to_vec(),
        dns: Some(dns(host)),
        sysctls: host.sysctls.clone(),
        ulimits: host.ulimits.to_vec(),
        oom_score_adj: host.oom_score_adj,
        privileges: Some(Privileges::parse(&security_options)?),
        host: HostOptions {
            privileged: host.privileged,
            devices: host.devices.to_vec(),
            device_cgroup_rules: host.device_cgroup_rules.to_vec(),
            device_requests: host.device_requests.iter().map(request).collect(),
            shm_size: host.shm_size.unsigned_abs(),
            pid_mode: host.pid_mode.clone(),
            ipc_mode: host.ipc_mode.clone(),
            uts_mode: host.uts_mode.clone(),
            storage_opt: host.storage_opt.clone(),
            ..HostOptions::default()
        },
        ..ContainerSpec::default()
    })
}

/// Builds the health check. A shell in the request overrides the image's.
fn healthcheck(config: &ContainerCreateConfig) -> Option<Healthcheck> {
    let mut check = config.healthcheck.clone()?;
    if !config.shell.is_empty() && check.test.first().is_some_and(|kind| kind == "CMD-SHELL") {
        check.test = [&["CMD".to_owned()], &config.shell[..], &check.test[1..]].concat();
    }
    Some(check)
}

pub(crate) fn dns(host: &HostConfig) -> DnsConfig {
    let or_root = |domain: &String| if domain.is_empty() { ".".to_owned() } else { domain.clone() };
    DnsConfig {
        nameservers: host.dns.to_vec(),
        // As in Docker, an empty domain means that there is none.
        search: host.dns_search.iter().map(or_root).collect(),
        options: host.dns_options.to_vec(),
    }
}

pub(crate) fn log_driver(host: &HostConfig) -> LogDriver {
    LogDriver { name: host.log_config.driver.clone(), options: host.log_config.config.clone() }
}
