//! Fills in the values that a request leaves out, from Docker's defaults and from the image.

use std::collections::BTreeSet;

use base::Nanos;
use docker_api::object::create::{ContainerCreateConfig, HostConfig, Nullable, Words};
use interfaces::runtime::ImageRecord;
use runtime::{HostFeatures, MASKED_PATHS, READONLY_PATHS};
use serde_json::Value;
use types::Fault;
use types::daemon::ContainerDefaults;
use types::sandbox::{RUNTIME, USERNS};

use crate::errors::check_rules;
use crate::port_access::PORT_LABELS;

/// Applies the daemon's configuration to the fields that a request leaves out.
pub fn apply_daemon_defaults(host: &mut HostConfig, defaults: &ContainerDefaults) {
    let driver = defaults.log_driver.as_deref().unwrap_or("json-file");
    fill(&mut host.log_config.driver, driver.to_owned());
    if host.log_config.driver == driver {
        for (key, value) in &defaults.log_options {
            host.log_config.config.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    for limit in defaults.missing_ulimits(&host.ulimits) {
        host.ulimits.push(limit);
    }
    fill(&mut host.shm_size, defaults.shm_bytes.unwrap_or_default().cast_signed());
    fill(&mut host.cgroupns_mode, defaults.cgroupns_mode.clone().unwrap_or_default());
    fill(&mut host.ipc_mode, defaults.ipc_mode.clone().unwrap_or_default());
    // An init process is only of use as the first process of a PID namespace.
    if defaults.init && host.pid_mode.is_empty() {
        host.init.get_or_insert(true);
    }
}

pub(super) fn fill_host(host: &mut HostConfig, features: &HostFeatures) {
    if matches!(host.network_mode.as_str(), "" | "default") {
        host.network_mode = "bridge".to_owned();
    }
    fill(&mut host.log_config.driver, "json-file".to_owned());
    fill(&mut host.restart_policy.name, "no".to_owned());
    fill(&mut host.ipc_mode, "private".to_owned());
    fill(&mut host.runtime, "runc".to_owned());
    fill(&mut host.cgroupns_mode, if features.unified { "private" } else { "host" }.to_owned());
    fill(&mut host.shm_size, 64 * 1024 * 1024);
    fill(&mut host.memory_swap, host.memory.saturating_mul(2));
    host.pids_limit = host.pids_limit.filter(|limit| *limit > 0);
    if !host.privileged {
        let words = |all: &[&str]| all.iter().map(|path| (*path).to_owned()).collect::<Vec<_>>();
        fill(&mut host.masked_paths, words(MASKED_PATHS).into());
        fill(&mut host.readonly_paths, words(READONLY_PATHS).into());
    }
    let sees_host = host.privileged || host.pid_mode == "host" || host.ipc_mode == "host";
    if sees_host && !host.security_opt.iter().any(|option| option.starts_with("label")) {
        host.security_opt.push("label=disable".to_owned());
    }
}

/// Returns the container settings that an image provides.
///
/// # Errors
/// A value is not of its field's type.
pub fn image_config(image: &ImageRecord) -> Result<ContainerCreateConfig, Fault> {
    let mut whole: Value = serde_json::from_str(&image.config_json).unwrap_or_default();
    Ok(ContainerCreateConfig::parse(whole.get_mut("config").map(Value::take).unwrap_or_default())?)
}

/// Fills in from `image` the settings that `config` leaves out.
///
/// # Errors
/// Neither has a command.
pub fn merge_config(
    config: &mut ContainerCreateConfig,
    image: ContainerCreateConfig,
) -> Result<(), Fault> {
    fill(&mut config.user, image.user);
    if !config.working_dir.is_empty() {
        config.working_dir = base::path::clean(&config.working_dir);
    }
    fill(&mut config.working_dir, image.working_dir);
    fill(&mut config.stop_signal, image.stop_signal);
    config.exposed_ports.extend(image.exposed_ports);
    config.volumes.extend(image.volumes.iter().map(|(path, mark)| (path.clone(), *mark)));
    if config.volumes.is_empty() {
        config.volumes = Nullable::default();
    }
    // An image must not choose its sandbox, or open its ports. A client that recreates the
    // container would send these labels back as its own choice.
    let is_users = |key: &str| [USERNS, RUNTIME].contains(&key) || key.starts_with(PORT_LABELS);
    let labels = image.labels.into_iter().filter(|(key, _)| !is_users(key));
    config.labels = labels.chain(std::mem::take(&mut config.labels)).collect();
    let name = |entry: &String| entry.split('=').next().unwrap_or_default().to_owned();
    let own: BTreeSet<String> = config.env.iter().map(name).collect();
    for entry in image.env.iter().filter(|entry| !own.contains(&name(entry))) {
        config.env.push(entry.clone());
    }
    // A custom entrypoint does not inherit the image's arguments.
    if config.entrypoint.is_empty() {
        if config.cmd.is_empty() {
            config.cmd = image.cmd;
        }
        fill(&mut config.entrypoint, image.entrypoint);
    }
    if runtime::is_cleared_entrypoint(&config.entrypoint) {
        config.entrypoint = Words::default();
    }
    if let Some(mut theirs) = image.healthcheck {
        let own = config.healthcheck.get_or_insert_default();
        for (own, theirs) in own.durations().into_iter().zip(theirs.durations()) {
            fill::<Nanos>(own, *theirs);
        }
        fill(&mut own.retries, theirs.retries);
        fill(&mut own.test, theirs.test);
    }
    check_rules(&[(config.command().is_empty(), "no command specified")])
}

fn fill<T: Default + PartialEq>(field: &mut T, default: T) {
    if *field == T::default() {
        *field = default;
    }
}
