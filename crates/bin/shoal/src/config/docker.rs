//! Converts Docker's `daemon.json` into a configuration file for Shoal.
//!
//! Every key is either converted or named in a comment with the reason, and the result is checked
//! like any other configuration.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use cli::DaemonArgs;
use serde_json::{Map, Value, json};

use super::{ConfigFile, DaemonConfig, defaults, sandbox};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The keys that mean the same in Shoal, with underscores instead of hyphens.
const SAME: &[&str] = &[
    "bip",
    "cdi-spec-dirs",
    "default-address-pools",
    "default-cgroupns-mode",
    "default-ipc-mode",
    "default-shm-size",
    "dns",
    "dns-opts",
    "dns-search",
    "fixed-cidr",
    "fixed-cidr-v6",
    "host-gateway-ip",
    "host-gateway-ips",
    "icc",
    "init",
    "insecure-registries",
    "ip",
    "ip-forward",
    "ip-forward-no-drop",
    "ipv6",
    "log-driver",
    "log-format",
    "log-level",
    "log-opts",
    "metrics-addr",
    "mtu",
    "node-generic-resources",
    "registry-mirrors",
    "tlscacert",
    "tlscert",
    "tlskey",
];

/// Reads a `daemon.json`, and returns the text of `shoal.toml`.
pub(crate) fn convert_file(path: &Path, args: &DaemonArgs) -> Result<String> {
    let convert_it = || {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the file is larger than 1 MiB");
        let text = convert(&base::decode_text(&bytes)?)?;
        DaemonConfig::new(args, toml::from_str(&text)?)?;
        Ok(text)
    };
    convert_it().with_context(|| format!("--convert {}", path.display()))
}

fn convert(json: &str) -> Result<String> {
    // Docker accepts an empty file.
    let json = if json.trim().is_empty() { "{}" } else { json };
    let docker: Map<String, Value> = serde_json::from_str(json)?;
    let mut settings = toml::Table::new();
    let mut text = String::new();
    for (key, value) in docker.iter().filter(|(_, value)| !is_unset(value)) {
        match translate(key, value, &docker).with_context(|| key.clone())? {
            Translation::Setting(name, value) => {
                let value = toml::Value::try_from(value).with_context(|| key.clone())?;
                settings.insert(name, value);
            }
            Translation::Omitted(reason) => {
                text += &format!("# {key:?} was not converted: {reason}.\n");
            }
        }
    }
    let drivers = docker.get("default-network-opts").and_then(Value::as_object);
    for driver in drivers.into_iter().flat_map(Map::keys).filter(|driver| *driver != "bridge") {
        text += &format!("# The default options for {driver:?} networks were not converted.\n");
    }
    if let Some(converted) = settings.get("runtimes") {
        let names = docker["runtimes"].as_object().into_iter().flat_map(Map::keys);
        for name in names.filter(|name| converted.get(name).is_none()) {
            text += &format!("# The runtime {name:?} was not converted: {}.\n", reason("runtimes"));
        }
    }
    if settings.contains_key("log_driver") || settings.contains_key("log_opts") {
        text += "# The log settings below apply only to standalone containers. For services, run\n\
                 # `shoal swarm update --log-driver DRIVER --log-opt KEY=VALUE` on a manager.\n";
    }
    Ok(text + &toml::to_string(&settings)?)
}

/// Docker's documentation has a sample file that lists every key with an empty value.
fn is_unset(value: &Value) -> bool {
    [Value::Null, json!(""), json!([]), json!({})].contains(value)
}

enum Translation {
    Setting(String, Value),
    Omitted(&'static str),
}

fn translate(key: &str, value: &Value, docker: &Map<String, Value>) -> Result<Translation> {
    let setting = |name: &str, value: Value| Translation::Setting(name.to_owned(), value);
    let has_level = docker.get("log-level").is_some_and(|level| !is_unset(level));
    Ok(match key {
        "log-level" if value == "fatal" => setting("log_level", json!("error")),
        "log-driver" | "log-opts" if !has_log_driver(docker) => {
            Translation::Omitted("Shoal doesn't have this log driver")
        }
        "default-network-opts" if value.get("bridge").is_none() => {
            Translation::Omitted("only bridge networks have default options")
        }
        "default-network-opts" => {
            setting("default_network_opts", json!({ "bridge": value["bridge"] }))
        }
        _ if SAME.contains(&key) => setting(&key.replace('-', "_"), value.clone()),
        "debug" if value == true && !has_level => setting("log_level", json!("debug")),
        "labels" => setting("labels", labels(value)?),
        "default-ulimits" => setting("default_ulimits", ulimits(value)?),
        "userns-remap" => setting("userns_remap", json!(true)),
        "runtimes" if !runtimes(docker).is_empty() => setting("runtimes", runtimes(docker).into()),
        "default-runtime" if value.as_str().is_some_and(|it| runtimes(docker).contains_key(it)) => {
            setting("default_runtime", value.clone())
        }
        "bridge" if value == defaults::NO_BRIDGE => setting("bridge", value.clone()),
        "hosts" => match tcp_address(value) {
            Some(address) if docker.get("tlsverify") == Some(&json!(true)) => {
                setting("api_addr", json!(address))
            }
            Some(_) => Translation::Omitted("Shoal serves TCP only to clients with a certificate"),
            None => Translation::Omitted("/var/run/docker.sock leads to Shoal's own socket"),
        },
        _ => Translation::Omitted(reason(key)),
    })
}

/// Returns the runtimes that Shoal can use. NVIDIA's is left out, because CDI replaces it.
fn runtimes(docker: &Map<String, Value>) -> Map<String, Value> {
    let convert = |(name, entry): (&String, &Value)| {
        let args = entry.get("runtimeArgs").filter(|args| !args.is_null());
        let entry =
            json!({ "path": entry.get("path")?, "runtime_args": args.unwrap_or(&json!([])) });
        let runtimes = Some([(name.clone(), serde_json::from_value(entry.clone()).ok()?)].into());
        let is_valid = sandbox::settings(&ConfigFile { runtimes, ..ConfigFile::default() }).is_ok();
        (is_valid && name != "nvidia").then(|| (name.clone(), entry))
    };
    let all = docker.get("runtimes").and_then(Value::as_object);
    all.into_iter().flatten().filter_map(convert).collect()
}

fn has_log_driver(docker: &Map<String, Value>) -> bool {
    let log_driver = docker.get("log-driver").and_then(Value::as_str).map(str::to_owned);
    defaults::for_containers(&ConfigFile { log_driver, ..ConfigFile::default() }).is_ok()
}

fn labels(list: &Value) -> Result<Value> {
    let list: Vec<String> = serde_json::from_value(list.clone())?;
    let pair = |label: &String| match label.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), json!(value))),
        None => bail!("{label:?} must be KEY=VALUE"),
    };
    list.iter().map(pair).collect()
}

/// Go matches field names in any case, and each limit repeats its name.
fn ulimits(limits: &Value) -> Result<Value> {
    let limits: std::collections::BTreeMap<String, Map<String, Value>> =
        serde_json::from_value(limits.clone())?;
    let convert = |(name, fields): (String, Map<String, Value>)| {
        let fields = fields.into_iter().map(|(key, value)| (key.to_lowercase(), value));
        (name, fields.filter(|(key, _)| key != "name").collect::<Value>())
    };
    Ok(limits.into_iter().map(convert).collect())
}

fn tcp_address(hosts: &Value) -> Option<String> {
    let address =
        hosts.as_array()?.iter().find_map(|host| host.as_str()?.strip_prefix("tcp://"))?;
    Some(if address.starts_with(':') { format!("0.0.0.0{address}") } else { address.to_owned() })
}

fn reason(key: &str) -> &'static str {
    match key {
        "data-root" => "Shoal needs a directory of its own, which you can set with data_dir",
        "cgroup-parent" => "Shoal needs a cgroup of its own, which you can set with cgroup_parent",
        "debug" => "use log_level",
        "live-restore" => "containers always keep running while the daemon restarts",
        "tls" | "tlsverify" => "api_addr always requires TLS and client certificates",
        "bridge" => "Docker may still use that bridge; once it doesn't, set bridge and bip",
        "builder" => "limit the build cache with build_cache_size",
        "proxies" => "set HTTPS_PROXY in the daemon's environment",
        "runtimes" | "default-runtime" => {
            "Shoal finds GPUs through CDI, and other runtimes need a path and supported options"
        }
        "storage-driver" | "storage-opts" => "Shoal chooses its storage driver automatically",
        "iptables" | "ip6tables" | "ip-masq" | "firewall-backend" => {
            "Shoal always manages its own nftables rules"
        }
        "exec-opts" | "experimental" | "features" | "userland-proxy" | "containerd" => {
            "Shoal doesn't need it"
        }
        "seccomp-profile" | "no-new-privileges" => {
            "it protects containers, so set it on each one with --security-opt"
        }
        "authorization-plugins" | "selinux-enabled" => "Shoal doesn't have this protection",
        _ => "Shoal has no such setting",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_usual_file_is_converted_and_the_rest_is_explained() {
        let text = convert(
            r#"{"bip": "10.200.0.1/24", "dns": ["192.0.2.53"], "debug": true, "mtu": 0, "ip": "",
                "default-address-pools": [{"base": "10.201.0.0/16", "size": 24}],
                "log-opts": {"max-size": "5m"}, "labels": ["disk=ssd"], "userns-remap": "default",
                "default-ulimits": {"nofile": {"Name": "nofile", "Hard": 9, "Soft": 8}},
                "hosts": ["tcp://0.0.0.0:2375"], "x\ndata_dir = '/'": 1}"#,
        )
        .unwrap();
        let file: ConfigFile = toml::from_str(&text).unwrap();
        assert_eq!(file.log_level.as_deref(), Some("debug"));
        assert_eq!(file.labels.as_ref().unwrap()["disk"], "ssd");
        assert_eq!(file.api_addr, None, "an open port must not survive");
        assert_eq!(file.data_dir, None, "a key stays inside its comment");
        assert_eq!(defaults::for_networks(&file).unwrap().address_pools[0].size, 24);
        assert_eq!(defaults::for_containers(&file).unwrap().ulimits[0].soft, 8);
        assert_eq!(file.userns_remap, Some(true));
    }

    #[test]
    fn only_the_runtimes_that_shoal_can_use_are_converted() {
        let text = convert(
            r#"{"default-runtime": "nvidia", "runtimes": {"nvidia": {"path": "nvidia-runtime"},
                "kata": {"runtimeType": "io.containerd.kata.v2"},
                "runsc": {"path": "/usr/bin/runsc", "runtimeArgs": ["--platform=kvm"]}}}"#,
        )
        .unwrap();
        let found = sandbox::settings(&toml::from_str(&text).unwrap()).unwrap();
        assert!(found.runtimes.keys().eq(["runsc"]));
        assert_eq!(found.runtimes["runsc"].args, ["--platform=kvm"]);
        assert_eq!(text.matches("not converted").count(), 3, "{text}");
    }

    #[test]
    fn drivers_that_shoal_lacks_leave_the_rest_of_the_file_usable() {
        let text = convert(
            r#"{"log-driver": "awslogs", "log-opts": {"awslogs-region": "x"}, "icc": false,
                "default-network-opts": {"bridge": {"note": "a"}, "overlay": {"a": "b"}}}"#,
        )
        .unwrap();
        let file: ConfigFile = toml::from_str(&text).unwrap();
        defaults::for_containers(&file).unwrap();
        assert_eq!(file.icc, Some(false));
        assert_eq!(defaults::for_networks(&file).unwrap().bridge_options["note"], "a");
        assert_eq!(text.matches("not converted").count(), 3, "{text}");
    }

    #[test]
    fn log_settings_point_to_the_default_for_services() {
        let text = convert(r#"{"log-driver": "journald"}"#).unwrap();
        assert!(text.contains("swarm update --log-driver"), "{text}");
    }

    #[test]
    fn any_value_for_any_key_is_converted_or_rejected() {
        let values = [json!(1), json!(true), json!("x"), json!([null]), json!({"a": {"b": null}})];
        let others = ["labels", "default-ulimits", "hosts", "bridge", "debug"];
        for key in SAME.iter().chain(&others) {
            for value in &values {
                match convert(&json!({ *key: value }).to_string()) {
                    Ok(text) => drop(text.parse::<toml::Table>().unwrap()),
                    Err(error) => assert!(format!("{error:#}").starts_with(key), "{error:#}"),
                }
            }
        }
    }

    #[test]
    fn the_settings_for_bridges_and_forwarding_are_converted() {
        let text = convert(
            r#"{"bridge": "none", "ip-forward": false, "host-gateway-ips": ["fd00::1", "10.0.0.1"],
                "default-network-opts": {"bridge": {"com.docker.network.enable_ipv6": "true"}}}"#,
        )
        .unwrap();
        let file: ConfigFile = toml::from_str(&text).unwrap();
        let networks = defaults::for_networks(&file).unwrap();
        assert!(networks.is_bridge_disabled && networks.bridge_ipv6, "{text}");
        assert_eq!((file.ip_forward, networks.host_gateways.len()), (Some(false), 2));
    }
}
