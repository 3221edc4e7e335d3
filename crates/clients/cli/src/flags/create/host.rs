//! The privilege, device and namespace options of a standalone container.
//!
//! A seccomp profile is sent as its content, since the daemon may be on another host.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Serialize, Serializer};
use serde_json::{Value as Json, json};
use types::DeviceRequest;

use super::{as_map, merge_objects, non_empty, parse_pair};
use crate::error::CliError;
use crate::flags::mounts::{Device, parse_device, parse_gpus};
use crate::flags::spec::environment::read_text;
use crate::flags::values::parse_label;

#[derive(clap::Args, Debug, Serialize)]
#[command(next_help_heading = "Privileges and isolation")]
#[serde(rename_all = "PascalCase")]
pub(super) struct HostAccess {
    /// Give the container all capabilities and access to the host's devices
    #[arg(long)]
    privileged: bool,
    /// Add a Linux capability, or ALL
    #[arg(long, value_name = "CAPABILITY")]
    #[serde(serialize_with = "as_capabilities")]
    cap_add: Vec<String>,
    /// Drop a Linux capability, or ALL
    #[arg(long, value_name = "CAPABILITY")]
    #[serde(serialize_with = "as_capabilities")]
    cap_drop: Vec<String>,
    /// Security option: no-new-privileges, seccomp=FILE|unconfined, apparmor=PROFILE, label=… or
    /// systempaths=unconfined
    #[arg(long, value_name = "OPTION")]
    #[serde(skip)]
    security_opt: Vec<String>,
    /// Add the user to a supplementary group, by name or GID
    #[arg(long, value_name = "GROUP")]
    group_add: Option<Vec<String>>,
    /// Add a host device: PATH[:TARGET][:rwm], or a CDI name
    #[arg(long, value_name = "DEVICE", value_parser = parse_host_device)]
    #[serde(skip)]
    device: Vec<Device>,
    /// Add a device cgroup rule, such as 'c 188:* rwm'
    #[arg(long = "device-cgroup-rule", value_name = "RULE", value_parser = parse_rule)]
    device_cgroup_rules: Option<Vec<String>>,
    /// GPUs to use: all, a count, or device=0,1
    #[arg(long, value_name = "GPUS", value_parser = parse_gpus)]
    #[serde(skip)]
    gpus: Vec<DeviceRequest>,
    /// Set a namespaced kernel parameter
    #[arg(long = "sysctl", value_name = "KEY=VALUE", value_parser = parse_sysctl)]
    #[serde(serialize_with = "as_map")]
    sysctls: Vec<(String, String)>,
    /// Run an init process that forwards signals and reaps zombie processes
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", hide_possible_values = true)]
    init: Option<bool>,
    /// IPC namespace: private, shareable, none, host or container:NAME
    #[arg(long = "ipc", value_name = "MODE")]
    ipc_mode: Option<String>,
    /// PID namespace: host or container:NAME
    #[arg(long = "pid", value_name = "MODE", value_parser = parse_pid_mode)]
    pid_mode: Option<String>,
    /// UTS namespace
    #[arg(long, value_name = "MODE", value_parser = ["host"])]
    #[serde(rename = "UTSMode")]
    uts: Option<String>,
    /// User namespace, where auto gives the container its own range of host IDs
    #[arg(long = "userns", value_name = "MODE", value_parser = ["auto", "host"])]
    userns_mode: Option<String>,
    /// Cgroup namespace
    #[arg(long = "cgroupns", value_name = "MODE", value_parser = ["host", "private"])]
    cgroupns_mode: Option<String>,
    /// Add an annotation to the OCI configuration
    #[arg(long = "annotation", value_name = "KEY=VALUE", value_parser = parse_label)]
    #[serde(serialize_with = "as_map")]
    annotations: Vec<(String, String)>,
    /// OCI runtime, by its name in the daemon's setting `runtimes`
    #[arg(long, value_name = "NAME")]
    runtime: Option<String>,
    /// Isolation technology; Linux only supports default
    #[arg(long, value_name = "NAME")]
    isolation: Option<String>,
}

impl HostAccess {
    pub(super) fn host_config(&self) -> Result<Json, CliError> {
        let mut devices = Vec::new();
        let mut requests = self.gpus.clone();
        for device in &self.device {
            match device {
                Device::Path(mapping) => devices.push(mapping),
                Device::Named(request) => requests.push(request.clone()),
            }
        }
        // The API has no such option: it takes empty lists of paths.
        let (unmasking, others): (Vec<_>, Vec<_>) =
            self.security_opt.iter().partition(|option| *option == "systempaths=unconfined");
        let paths = non_empty(&unmasking).map(|_| json!([]));
        let options = others.into_iter().map(|option| security_option(option));
        let options = options.collect::<Result<Vec<_>, _>>()?;
        let composed = json!({
            "Devices": devices, "DeviceRequests": non_empty(&requests),
            "SecurityOpt": non_empty(&self.security_opt).map(|_| options),
            "MaskedPaths": paths, "ReadonlyPaths": paths,
        });
        Ok(merge_objects([json!(self), composed]))
    }
}

fn security_option(text: &str) -> Result<String, CliError> {
    let wrong = |message: String| CliError::usage("--security-opt", message);
    match text.split_once('=').or_else(|| text.split_once(':')) {
        Some(("seccomp", path)) if !matches!(path, "unconfined" | "builtin") => {
            let profile = read_text("--security-opt", Path::new(path))?;
            let profile: Json = serde_json::from_str(&profile)
                .map_err(|error| wrong(format!("{path} is not valid JSON: {error}")))?;
            Ok(format!("seccomp={profile}"))
        }
        None if text != "no-new-privileges" => Err(wrong(format!("`{text}`: use key=value"))),
        _ => Ok(text.to_owned()),
    }
}

fn as_capabilities<S: Serializer>(names: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    let canonical = |name: &String| match name.trim().to_ascii_uppercase() {
        name if name == "ALL" || name.starts_with("CAP_") => name,
        name => format!("CAP_{name}"),
    };
    let set = non_empty(names).map(|names| names.iter().map(canonical).collect::<BTreeSet<_>>());
    set.serialize(serializer)
}

fn parse_host_device(text: &str) -> Result<Device, String> {
    match parse_device(text)? {
        Device::Path(device) if !device.path_in_container.starts_with('/') => {
            Err(format!("`{}` is not an absolute path", device.path_in_container))
        }
        device => Ok(device),
    }
}

fn parse_rule(text: &str) -> Result<String, String> {
    let is_number = |text: &str| text == "*" || text.parse::<u32>().is_ok();
    let is_access = |text: &str| !text.is_empty() && text.chars().all(|c| "rwm".contains(c));
    match text.split([' ', ':']).collect::<Vec<_>>()[..] {
        ["a" | "b" | "c", major, minor, access]
            if is_number(major) && is_number(minor) && is_access(access) =>
        {
            Ok(text.to_owned())
        }
        _ => Err("expected a type, device numbers and access, such as 'c 188:* rwm'".into()),
    }
}

fn parse_sysctl(text: &str) -> Result<(String, String), String> {
    let (key, value) = parse_pair(text)?;
    let namespaced = ["net.", "fs.mqueue.", "kernel.msg", "kernel.sem", "kernel.shm"];
    if !namespaced.iter().any(|prefix| key.starts_with(prefix)) {
        return Err(format!("`{key}` is not a namespaced kernel parameter"));
    }
    Ok((key, value))
}

fn parse_pid_mode(text: &str) -> Result<String, String> {
    let is_shared = text.strip_prefix("container:").is_some_and(|name| !name.is_empty());
    match is_shared || matches!(text, "" | "host") {
        true => Ok(text.to_owned()),
        false => Err("use host or container:NAME".into()),
    }
}
