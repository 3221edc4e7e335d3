//! Parses and checks a plugin's configuration, and derives the privileges that it asks for.

use std::path::{Component, Path};

use docker_api::object::familiar_name;
use docker_api::object::plugin::PluginConfig;
use types::{Capability, ErrorCode, Fault, ImageName, PluginKind, PluginPrivilege};

/// Returns the form in which a plugin's name is stored and shown, such as `vieux/sshfs:latest`.
pub fn parse_name(text: &str) -> Result<String, Fault> {
    let name = ImageName::parse(text).map_err(|fault| Fault { field: "PLUGIN".into(), ..fault })?;
    let tagged = format!("{}:{}", name.repository(), name.tag.as_deref().unwrap_or("latest"));
    let shown = familiar_name(&tagged).to_owned();
    let short = types::short_plugin_name(&shown);
    let driver = types::LogDriver { name: short.to_owned(), ..Default::default() };
    if driver.plugin().is_none()
        || types::NetworkDriver::from_name(short).is_some()
        || short == "default"
    {
        return Err(Fault::invalid("--alias", format!("{short} is the name of a built-in driver")));
    }
    types::validate_plugin_name("PLUGIN", &shown)?;
    Ok(shown)
}

/// Returns what a plugin implements, such as `volumedriver`.
pub fn capabilities(config: &PluginConfig) -> impl Iterator<Item = &str> {
    config.interface.types.iter().map(|text| {
        let name = text.split('/').next().unwrap_or_default();
        name.strip_prefix("docker.").unwrap_or(name)
    })
}

pub(crate) fn kinds(config: &PluginConfig) -> Vec<PluginKind> {
    capabilities(config).filter_map(PluginKind::from_interface).collect()
}

/// Parses `config.json`, and rejects a plugin that Shoal cannot run or would never call.
pub(crate) fn parse(bytes: &[u8]) -> Result<PluginConfig, Fault> {
    let wrong = |message: String| Fault::invalid("config.json", message);
    if bytes.len() > CONFIG_BYTES_MAX {
        return Err(wrong(format!("must be at most {CONFIG_BYTES_MAX} bytes")));
    }
    let text = base::decode_text(bytes).map_err(|error| wrong(error.to_string()))?;
    let config: PluginConfig =
        docker_api::decode_json(text.as_bytes()).map_err(|error| wrong(error.to_string()))?;
    check_kinds(&config)?;
    check_fields(&config).map_err(|(field, rule)| wrong(format!("{field} {rule}")))?;
    Ok(config)
}

fn check_kinds(config: &PluginConfig) -> Result<(), Fault> {
    if config.interface.types.is_empty() {
        let message = "interface.types is empty: add a type such as docker.volumedriver/1.0";
        return Err(Fault::invalid("config.json", message));
    }
    let Some(name) = capabilities(config).find(|name| PluginKind::from_interface(name).is_none())
    else {
        return Ok(());
    };
    let reason = match name.to_ascii_lowercase().as_str() {
        "authz" => {
            "authorization plugins are not supported: Shoal decides permissions itself, so the \
             plugin would never be asked"
        }
        "graphdriver" => "graph driver plugins are not supported: Shoal stores images on overlayfs",
        "metricscollector" => {
            "metrics plugins are not supported: set metrics_addr, and scrape that address"
        }
        _ => "only volume, log, network, IPAM, secret provider and CSI plugins are supported",
    };
    Err(Fault::new(ErrorCode::Invalid, format!("the plugin implements {name:.60?}, but {reason}")))
}

/// Returns the first field that is wrong, and the rule that it breaks.
fn check_fields(config: &PluginConfig) -> Result<(), (&'static str, &'static str)> {
    let socket = &config.interface.socket;
    let is_file_name = !matches!(socket.as_str(), "" | "." | "..") && !socket.contains(['/', '\0']);
    let is_set_badly = |path: &String| !path.is_empty() && !is_clean_path(path);
    let mounts = &config.mounts;
    let rules = [
        (!is_file_name, "interface.socket", "must be a file name, such as plugin.sock"),
        (
            !matches!(config.interface.protocol_scheme.as_str(), "" | "moby.plugins.http/v1"),
            "interface.protocolScheme",
            "must be moby.plugins.http/v1",
        ),
        (
            is_set_badly(&config.propagated_mount) || config.propagated_mount == "/",
            "propagatedMount",
            "must be an absolute path below /",
        ),
        (
            kinds(config).contains(&PluginKind::CsiNode)
                && !Path::new("/data/published")
                    .ancestors()
                    .any(|it| it == Path::new(&config.propagated_mount)),
            "propagatedMount",
            "must be /data/published in a CSI node plugin",
        ),
        (is_set_badly(&config.work_dir), "workDir", "must be an absolute path"),
        (
            mounts
                .iter()
                .any(|mount| !is_clean_path(&mount.destination) || mount.destination == "/"),
            "mounts.destination",
            "must be an absolute path below /",
        ),
        (
            mounts
                .iter()
                .any(|mount| !matches!(mount.r#type.as_str(), "" | "bind" | "none" | "tmpfs")),
            "mounts.type",
            "must be bind or tmpfs",
        ),
        (
            config.linux.capabilities.iter().any(|name| Capability::parse(name).is_none()),
            "linux.capabilities",
            "must list Linux capabilities, such as CAP_SYS_ADMIN",
        ),
    ];
    rules
        .into_iter()
        .find(|(is_broken, ..)| *is_broken)
        .map_or(Ok(()), |(_, field, rule)| Err((field, rule)))
}

pub(crate) fn is_clean_path(text: &str) -> bool {
    let path = Path::new(text);
    path.is_absolute()
        && !text.contains('\0')
        && path.components().all(|it| it != Component::ParentDir)
}

/// Lists the access that the user has to grant. Clients compare the names and descriptions, so they
/// are Docker's.
pub(crate) fn privileges(config: &PluginConfig) -> Vec<PluginPrivilege> {
    let mut all = Vec::new();
    let mut add = |name: &str, description: &str, value: &[String]| {
        all.push(PluginPrivilege {
            name: name.into(),
            description: description.into(),
            value: value.into(),
        });
    };
    let yes = ["true".to_owned()];
    let network = &config.network.r#type;
    if !matches!(network.as_str(), "" | "null" | "bridge") {
        add("network", "permissions to access a network", std::slice::from_ref(network));
    }
    if config.ipc_host {
        add("host ipc namespace", "allow access to host ipc namespace", &yes);
    }
    if config.pid_host {
        add("host pid namespace", "allow access to host pid namespace", &yes);
    }
    for mount in config.mounts.iter().filter(|mount| mount.source.is_some()) {
        add("mount", "host path to mount", mount.source.as_slice());
    }
    for device in config.linux.devices.iter().filter(|device| device.path.is_some()) {
        add("device", "host device to access", device.path.as_slice());
    }
    if config.linux.allow_all_devices {
        add("allow-all-devices", "allow 'rwm' access to all devices", &yes);
    }
    if !config.linux.capabilities.is_empty() {
        add("capabilities", "list of additional capabilities required", &config.linux.capabilities);
    }
    all
}

/// Fails unless exactly the plugin's privileges were granted, in any order.
pub(crate) fn check_granted(
    config: &PluginConfig,
    granted: &[PluginPrivilege],
) -> Result<(), Fault> {
    let sorted = |privileges: &[PluginPrivilege]| {
        let mut all: Vec<(String, Vec<String>)> =
            privileges.iter().map(|it| (it.name.clone(), it.value.clone())).collect();
        all.iter_mut().for_each(|(_, values)| values.sort());
        all.sort();
        all
    };
    if sorted(&privileges(config)) == sorted(granted) {
        return Ok(());
    }
    let message = "incorrect privileges: the plugin asks for other access than was granted";
    Err(Fault::new(ErrorCode::Invalid, message).hint("install it again to review its privileges"))
}

const CONFIG_BYTES_MAX: usize = 256 * 1024;

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn config(kind: &str, mut more: Value) -> Result<PluginConfig, Fault> {
        more["interface"] = json!({ "types": [format!("docker.{kind}/1.0")], "socket": "a.sock" });
        parse(more.to_string().as_bytes())
    }

    #[test]
    fn kinds_that_would_never_be_called_are_rejected_with_the_reason() {
        for (kind, words) in [
            ("authz", "Shoal decides permissions itself"),
            ("graphdriver", "overlayfs"),
            ("metricscollector", "metrics_addr"),
            ("other", "only volume, log, network, IPAM"),
        ] {
            let message = config(kind, json!({})).unwrap_err().message;
            assert!(message.contains(kind) && message.contains(words), "{message}");
        }
        assert_eq!(kinds(&config("ipamdriver", json!({})).unwrap()), [PluginKind::Ipam]);
    }

    #[test]
    fn a_wrong_field_is_named() {
        for (more, field) in [
            (json!({ "propagatedMount": "/mnt/../.." }), "propagatedMount"),
            (json!({ "mounts": [{ "destination": "data" }] }), "mounts.destination"),
            (json!({ "linux": { "capabilities": ["CAP_ALL_OF_IT"] } }), "linux.capabilities"),
            (json!({ "entrypoint": "/plugin" }), "ntrypoint"),
        ] {
            let message = config("volumedriver", more).unwrap_err().message;
            assert!(message.contains(field), "{message}");
        }
        let escaping = br#"{"interface": {"types": ["docker.logdriver/1.0"], "socket": "../x"}}"#;
        assert!(parse(escaping).unwrap_err().message.contains("interface.socket"));
    }

    #[test]
    fn exactly_the_requested_privileges_must_be_granted() {
        let more = json!({
            "network": { "type": "host" },
            "pidhost": true,
            "mounts": [{ "source": "/etc/x", "destination": "/x", "type": "bind" }],
            "linux": { "capabilities": ["CAP_SYS_ADMIN"], "devices": [{ "path": "/dev/fuse" }] },
        });
        let config = config("volumedriver", more).unwrap();
        let mut granted = privileges(&config);
        let names: Vec<&str> = granted.iter().map(|privilege| privilege.name.as_str()).collect();
        assert_eq!(names, ["network", "host pid namespace", "mount", "device", "capabilities"]);
        granted.reverse();
        assert_eq!(check_granted(&config, &granted), Ok(()));
        granted[2].value = vec!["/etc".into()];
        assert!(check_granted(&config, &granted).is_err());
        assert!(check_granted(&config, &[]).is_err());
    }

    #[test]
    fn names_get_a_tag_and_cannot_hide_a_built_in_driver() {
        assert_eq!(parse_name("docker.io/vieux/sshfs").unwrap(), "vieux/sshfs:latest");
        for name in ["local", "syslog:latest", "bridge", "null", "Upper", ""] {
            assert!(parse_name(name).is_err(), "{name}");
        }
    }
}
