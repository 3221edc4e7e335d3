//! Validates a request to create a container, and fills in its defaults.
//!
//! These are the checks that need no image, network or other container. A field either works or is
//! rejected with an error that names it, in Docker's words where Docker has the same check.

mod defaults;
pub(crate) mod endpoints;
pub(crate) mod mounts;
pub mod ports;
pub(crate) mod resources;
pub(crate) mod sandbox;

use std::mem::take;

use base::Millis;
use docker_api::object::create::{ContainerCreateConfig, CreateRequest, HostConfig, RestartPolicy};
use runtime::HostFeatures;
use types::{Capability, Fault, TaskSpec, limits};

pub use defaults::{apply_daemon_defaults, image_config, merge_config};

use crate::errors::{check_rules, invalid};
use crate::settings::container_in;
use crate::spec;

/// Checks a request and fills in the defaults of the host. Returns warnings.
///
/// # Errors
/// Names the first field that is wrong.
pub fn check(request: &mut CreateRequest, features: &HostFeatures) -> Result<Vec<String>, Fault> {
    let CreateRequest { config, host, endpoints } = request;
    check_config(config)?;
    check_unsupported(host)?;
    let mut warnings = discard_unused(host);
    check_modes(host)?;
    check_network_mode(config, host)?;
    check_restart_policy(&host.restart_policy)
        .map_err(|it| it.concerning("HostConfig.RestartPolicy"))?;
    warnings.extend(resources::check(host, features)?);
    defaults::fill_host(host, features);
    check_host(host)?;
    check_logs(host).map_err(|it| it.concerning("HostConfig.LogConfig"))?;
    check_as_task(host)?;
    ports::requests(config, host).map_err(|it| it.concerning("HostConfig.PortBindings"))?;
    mounts::resolve(config, host, Vec::new()).map_err(|it| it.concerning("HostConfig.Mounts"))?;
    for (network, endpoint) in endpoints {
        endpoints::parse(network, endpoint)?;
    }
    if host.network_mode == "host" && !host.port_bindings.is_empty() {
        warnings.push("Published ports are discarded when using host network mode".to_owned());
    }
    Ok(warnings)
}

/// Checks that a container can be created with the daemon's defaults.
///
/// # Errors
/// Describes the first default that is wrong.
pub fn check_defaults(defaults: &types::daemon::ContainerDefaults) -> Result<(), Fault> {
    let mut host = HostConfig::default();
    apply_daemon_defaults(&mut host, defaults);
    check_modes(&host)?;
    check_logs(&host)?;
    check_as_task(&host)
}

/// Docker's clients send a negative number for no limit.
#[must_use]
pub fn stop_grace_period(seconds: i64) -> Millis {
    Millis::from_secs(u64::try_from(seconds).unwrap_or(u64::MAX).min(GRACE_SECONDS_MAX))
}

/// # Errors
/// The text names no signal.
pub fn parse_signal(text: &str) -> Result<i32, Fault> {
    types::signal_number(text).ok_or_else(|| match text.parse::<u32>() {
        Ok(1..) => invalid(format!("the linux daemon does not support signal {text}")),
        _ => invalid(format!("invalid signal: {text}")),
    })
}

pub(crate) fn parse_name(text: &str) -> Result<&str, Fault> {
    let name = text.strip_prefix('/').unwrap_or(text);
    if name.len() > NAME_BYTES_MAX {
        return Err(Fault::invalid("name", format!("at most {NAME_BYTES_MAX} characters")));
    }
    // Docker applies the same rule to container and volume names.
    types::validate_volume_name("name", name).map(|()| name).map_err(|_| {
        let allowed = "[a-zA-Z0-9][a-zA-Z0-9_.-]";
        invalid(format!("Invalid container name ({text}), only {allowed} are allowed"))
    })
}

fn check_config(config: &ContainerCreateConfig) -> Result<(), Fault> {
    let ContainerCreateConfig { hostname, working_dir: dir, .. } = config;
    check_rules(&[
        (config.image.is_empty(), "config cannot be empty in order to create a container"),
        (
            !dir.is_empty() && !dir.starts_with('/'),
            &format!("the working directory '{dir}' is invalid, it needs to be an absolute path"),
        ),
        (hostname.len() > 64, &format!("hostname \"{hostname}\" is too long (maximum 64 bytes)")),
    ])?;
    for (field, name) in [("Hostname", hostname), ("Domainname", &config.domainname)] {
        if name.contains(char::is_control) {
            return Err(Fault::invalid(field, "must not contain control characters"));
        }
    }
    if let Some(entry) = config.env.iter().find(|entry| entry.is_empty() || entry.starts_with('='))
    {
        return Err(invalid(format!("invalid environment variable: {entry}")));
    }
    let lists = [("Env", &config.env), ("Cmd", &config.cmd), ("Entrypoint", &config.entrypoint)];
    for (field, words) in lists {
        if words.iter().any(|word| word.contains('\0')) {
            return Err(Fault::invalid(field, "must not contain a NUL byte"));
        }
    }
    if !config.stop_signal.is_empty() {
        parse_signal(&config.stop_signal).map_err(|it| it.concerning("StopSignal"))?;
    }
    let health = config.healthcheck.clone().unwrap_or_default();
    match health.test.as_slice() {
        [] => Ok(()),
        [kind, ..] if kind == "NONE" => Ok(()),
        [kind, _, ..] if kind == "CMD" || kind == "CMD-SHELL" => Ok(()),
        _ => Err(Fault::invalid("Healthcheck.Test", "use NONE, or CMD or CMD-SHELL and a command")),
    }
}

/// Rejects fields that Shoal does not support, and that a container can't do without.
pub(crate) fn check_unsupported(host: &HostConfig) -> Result<(), Fault> {
    let realtime = "real-time scheduling is not supported";
    let has_options = host.device_requests.iter().any(|item| !item.options.is_empty());
    let fields = [
        ("CpuRealtimePeriod", host.cpu_realtime_period != 0, realtime),
        ("CpuRealtimeRuntime", host.cpu_realtime_runtime != 0, realtime),
        ("DeviceRequests.Options", has_options, "device driver options are not supported"),
    ];
    let given = fields.into_iter().find(|(_, is_given, _)| *is_given);
    given.map_or(Ok(()), |(field, _, reason)| Err(Fault::invalid(field, reason)))
}

/// Clears the fields that have no effect in Docker on Linux either, and returns a warning for each.
pub(crate) fn discard_unused(host: &mut HostConfig) -> Vec<String> {
    let windows = "it only applies to Windows";
    let kernel_memory = "Linux no longer limits kernel memory separately";
    let fields = [
        ("CpuCount", take(&mut host.cpu_count) != 0, windows),
        ("CpuPercent", take(&mut host.cpu_percent) != 0, windows),
        ("IOMaximumIOps", take(&mut host.io_maximum_iops) != 0, windows),
        ("IOMaximumBandwidth", take(&mut host.io_maximum_bandwidth) != 0, windows),
        ("KernelMemory", take(&mut host.kernel_memory) != 0, kernel_memory),
        ("KernelMemoryTCP", take(&mut host.kernel_memory_tcp) != 0, kernel_memory),
        ("Cgroup", !take(&mut host.cgroup).is_empty(), "use CgroupParent instead"),
    ];
    let given = fields.into_iter().filter(|(_, is_given, _)| *is_given);
    given.map(|(field, _, reason)| format!("{field} is ignored: {reason}.")).collect()
}

fn check_modes(host: &HostConfig) -> Result<(), Fault> {
    let modes: [(&str, &String, &[&str]); 5] = [
        ("PID", &host.pid_mode, &["container:"]),
        ("IPC", &host.ipc_mode, &["container:", "none", "private", "shareable"]),
        ("UTS", &host.uts_mode, &[]),
        ("user namespace", &host.userns_mode, &[types::sandbox::USERNS_AUTO]),
        ("cgroup namespace", &host.cgroupns_mode, &["private"]),
    ];
    for (kind, mode, known) in modes {
        let is_known = match container_in(mode) {
            Some(name) => !name.is_empty() && known.contains(&"container:"),
            None => matches!(mode.as_str(), "" | "host") || known.contains(&mode.as_str()),
        };
        if !is_known {
            return Err(invalid(format!("invalid {kind} mode: {mode}")));
        }
    }
    Ok(())
}

fn check_network_mode(config: &ContainerCreateConfig, host: &HostConfig) -> Result<(), Fault> {
    let is_shared = container_in(&host.network_mode).is_some();
    let is_named = !config.hostname.is_empty();
    let has_links = !host.links.is_empty();
    let publishes = host.publish_all_ports || !host.port_bindings.is_empty();
    let exposes = !config.exposed_ports.is_empty();
    let conflict = check_rules(&[
        (is_shared && is_named, "hostname and the network mode"),
        (host.uts_mode == "host" && is_named, "hostname and the UTS mode"),
        (host.network_mode == "host" && has_links, &format!("host {NO_LINKS}")),
        (is_shared && has_links, &format!("container {NO_LINKS}")),
        (is_shared && !host.dns.is_empty(), "dns and the network mode"),
        (
            is_shared && !host.extra_hosts.is_empty(),
            "custom host-to-IP mapping and the network mode",
        ),
        (is_shared && !config.mac_address.is_empty(), "mac-address and the network mode"),
        (is_shared && publishes, "port publishing and the container type network mode"),
        (is_shared && exposes, "port exposing and the container type network mode"),
    ]);
    conflict.map_err(crate::errors::with_step("conflicting options"))
}

pub(crate) fn check_restart_policy(policy: &RestartPolicy) -> Result<(), Fault> {
    let reason = match (policy.name.as_str(), policy.maximum_retry_count) {
        ("on-failure", 0..) | ("" | "no" | "always" | "unless-stopped", 0) => return Ok(()),
        ("on-failure", _) => "maximum retry count cannot be negative".to_owned(),
        ("" | "no" | "always" | "unless-stopped", _) => {
            "maximum retry count can only be used with 'on-failure'".to_owned()
        }
        (name, _) => format!(
            "unknown policy '{name}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
        ),
    };
    Err(invalid(format!("invalid restart policy: {reason}")))
}

fn check_host(host: &HostConfig) -> Result<(), Fault> {
    for (field, names) in [("CapAdd", &host.cap_add), ("CapDrop", &host.cap_drop)] {
        if let Some(name) = names.iter().find(|name| Capability::parse(name).is_none()) {
            return Err(invalid(format!("invalid {field}: unknown capability: \"{name}\"")));
        }
    }
    let HostConfig { isolation, oom_score_adj: score, .. } = host;
    check_rules(&[
        (
            host.auto_remove && host.restart_policy.name != "no",
            "can't create 'AutoRemove' container with restart policy",
        ),
        (
            !matches!(isolation.as_str(), "" | "default"),
            &format!("invalid isolation ({isolation}): linux only supports 'default'"),
        ),
        (
            !(-1_000..=1_000).contains(score),
            &format!("Invalid value {score}, range for oom score adj is [-1000, 1000]"),
        ),
        (host.shm_size < 0, "SHM size can not be less than 0"),
        (
            host.annotations.contains_key(""),
            "invalid Annotations: the empty string is not permitted as an annotation key",
        ),
    ])
}

fn check_logs(host: &HostConfig) -> Result<(), Fault> {
    let name = host.log_config.driver.as_str();
    let options = &host.log_config.config;
    let option = |key: &str| options.get(key).map(String::as_str);
    let mode = option("mode").unwrap_or_default();
    check_rules(&[
        (
            !matches!(name, "json-file" | "local" | "none") && !spec::log_driver(host).forwards(),
            &format!("error looking up logging plugin {name}: plugin \"{name}\" not found"),
        ),
        (
            !matches!(mode, "" | "blocking" | "non-blocking"),
            &format!("logger: logging mode not supported: {mode}"),
        ),
        (
            option("max-size").is_some_and(|text| !matches!(types::parse_size(text), Some(1..))),
            "max-size must be a size, such as 10m",
        ),
        (
            option("max-file").is_some_and(|text| !matches!(text.parse::<u32>(), Ok(1..))),
            "max-file cannot be less than 1",
        ),
    ])
}

/// Validates the fields shared with services: devices, DNS, ulimits and log options.
fn check_as_task(host: &HostConfig) -> Result<(), Fault> {
    let mut container = spec::host_spec(host)?;
    container.image = "any".to_owned();
    // Services have fewer modes.
    container.host.pid_mode.clear();
    container.host.ipc_mode.clear();
    let log_driver = Some(spec::log_driver(host));
    let checked =
        TaskSpec { container, log_driver, ..TaskSpec::default() }.validate(limits::FORMAT_LEVEL);
    checked.map_err(|fault| match fault.field.as_str() {
        "--log-opt" => invalid(fault.message).concerning("HostConfig.LogConfig"),
        _ => fault,
    })
}

/// Docker's error, after the name of the network mode.
pub(crate) const NO_LINKS: &str =
    "type networking can't be used with links. This would result in undefined behavior";
/// One year, which is longer than any useful grace period.
const GRACE_SECONDS_MAX: u64 = 365 * 86_400;
/// Maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;

#[cfg(test)]
mod tests;
