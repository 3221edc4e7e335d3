//! Loads the daemon's configuration from a TOML file and the command line.
//!
//! Flags override the file. An unknown field in the file is an error that names the field.

mod defaults;
pub(crate) mod docker;
mod sandbox;
mod switch;
mod unknown_key;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use cli::{DaemonArgs, Encryption, LogFormat};
use datapath::{EncryptionMode, UnrelatedTraffic};
use ipnet::{Ipv4Net, Ipv6Net};
use serde::Deserialize;
use types::daemon::{AddressPool, ContainerDefaults, NetworkDefaults};

const FILE_DEFAULT: &str = "/etc/shoal/shoal.toml";
/// The CDI specification's directories for installed and for generated files.
const CDI_DIRS_DEFAULT: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
/// Where Docker looks for plugins. `plugins` in the run directory comes before them.
const DOCKER_PLUGIN_DIRS: [&str; 3] =
    ["/run/docker/plugins", "/etc/docker/plugins", "/usr/lib/docker/plugins"];
const DATA_DIR_DEFAULT: &str = "/var/lib/shoal";
const RUN_DIR_DEFAULT: &str = "/run/shoal";

/// The contents of the configuration file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    data_dir: Option<PathBuf>,
    run_dir: Option<PathBuf>,
    hostname: Option<String>,
    log_level: Option<String>,
    log_format: Option<String>,
    /// Engine labels of this node, for constraints.
    labels: Option<BTreeMap<String, String>>,
    /// Such as `gpu=UUID` or `ssd=4`; docker's `node-generic-resources`.
    node_generic_resources: Option<Vec<String>>,
    /// Registries that are spoken to without TLS.
    insecure_registries: Option<Vec<String>>,
    /// Copies of docker.io, asked before it.
    registry_mirrors: Option<Vec<String>>,
    /// Folders where drivers describe devices with a name; docker's `cdi-spec-dirs`.
    cdi_spec_dirs: Option<Vec<PathBuf>>,
    /// Directories with the sockets and spec files of plugins.
    plugin_dirs: Option<Vec<PathBuf>>,
    /// `true` if managers may enter containers of this node, which is the default.
    #[serde(default, deserialize_with = "switch::read")]
    remote_exec: Option<bool>,
    /// `true` if managers may upgrade and reboot this node. The default is `remote_exec`.
    #[serde(default, deserialize_with = "switch::read")]
    remote_maintenance: Option<bool>,
    /// Most that the build cache keeps, such as `20GB`.
    build_cache_size: Option<String>,
    /// `true` if builds may be allowed `RUN --security=insecure`.
    #[serde(default, deserialize_with = "switch::read")]
    build_insecure: Option<bool>,
    /// How full the disk may get, in percent, before unused images are removed.
    image_gc_threshold: Option<i64>,
    /// How full the disk may get, in percent, before that is reported as a problem.
    disk_warning_threshold: Option<i64>,
    /// The host checks whose findings are not problems.
    accepted_findings: Option<Vec<doctor::Check>>,
    /// Cgroup below which all containers are.
    cgroup_parent: Option<PathBuf>,
    /// `lan` or `wan`: how soon a silent manager is taken for lost.
    raft_timing: Option<String>,
    /// `auto` or `user-space`: who encrypts networks that are encrypted.
    encryption: Option<String>,
    /// Where metrics are served.
    metrics_addr: Option<String>,
    /// Where clients with a certificate are served, and what both sides show; docker's names.
    api_addr: Option<String>,
    tlscacert: Option<PathBuf>,
    tlscert: Option<PathBuf>,
    tlskey: Option<PathBuf>,
    /// `true` if Docker's socket path should lead to this daemon while it is unused.
    #[serde(default, deserialize_with = "switch::read")]
    docker_socket: Option<bool>,
    /// The subnet that connects the host to the routing mesh.
    mesh_subnet: Option<Ipv4Net>,
    /// `false` if this node should never serve host names on ports 80 and 443.
    #[serde(default, deserialize_with = "switch::read")]
    web: Option<bool>,
    /// Load balancers in front of this node, whose `X-Forwarded-*` headers are kept.
    trusted_proxies: Option<Vec<ipnet::IpNet>>,
    /// TCP load balancers in front of this node, which name their clients with the PROXY protocol.
    proxy_protocol_from: Option<Vec<ipnet::IpNet>>,
    /// The program that publishes DNS challenges for certificates.
    acme_dns_hook: Option<PathBuf>,
    /// The program that routes a floating IP to a node in a cloud.
    floating_ip_hook: Option<PathBuf>,
    /// `true` if containers get user namespaces unless they opt out.
    #[serde(default, deserialize_with = "switch::read")]
    userns_remap: Option<bool>,
    /// The host IDs for those namespaces.
    userns_ids: Option<types::sandbox::IdPool>,
    // The remaining settings mean the same as in Docker's `daemon.json`.
    bridge: Option<String>,
    bip: Option<Ipv4Net>,
    fixed_cidr: Option<Ipv4Net>,
    #[serde(default, deserialize_with = "switch::read")]
    ipv6: Option<bool>,
    fixed_cidr_v6: Option<Ipv6Net>,
    #[serde(default, deserialize_with = "switch::read")]
    icc: Option<bool>,
    #[serde(default, deserialize_with = "switch::read")]
    ip_forward: Option<bool>,
    #[serde(default, deserialize_with = "switch::read")]
    ip_forward_no_drop: Option<bool>,
    mtu: Option<u32>,
    ip: Option<std::net::Ipv4Addr>,
    default_address_pools: Option<Vec<AddressPool>>,
    default_network_opts: Option<defaults::NetworkOptions>,
    host_gateway_ip: Option<IpAddr>,
    host_gateway_ips: Option<Vec<IpAddr>>,
    dns: Option<Vec<IpAddr>>,
    dns_search: Option<Vec<String>>,
    dns_opts: Option<Vec<String>>,
    log_driver: Option<String>,
    log_opts: Option<BTreeMap<String, String>>,
    log_retention: Option<String>,
    default_ulimits: Option<BTreeMap<String, defaults::Limit>>,
    default_shm_size: Option<String>,
    default_cgroupns_mode: Option<String>,
    default_ipc_mode: Option<String>,
    #[serde(default, deserialize_with = "switch::read")]
    init: Option<bool>,
    runtimes: Option<BTreeMap<String, sandbox::RuntimeEntry>>,
    default_runtime: Option<String>,
}

/// The configuration file, with the flags applied.
#[derive(Clone, Debug)]
pub(crate) struct DaemonConfig {
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub hostname: String,
    pub log_level: String,
    pub log_format: LogFormat,
    pub labels: types::Labels,
    pub resources: types::GenericResources,
    pub insecure_registries: Vec<String>,
    pub registry_mirrors: Vec<String>,
    pub cdi_spec_dirs: Vec<PathBuf>,
    /// `None` selects the defaults.
    plugin_dirs: Option<Vec<PathBuf>>,
    pub remote_exec: bool,
    pub remote_maintenance: bool,
    pub builds: builder::BuilderConfig,
    pub disk: node::DiskThresholds,
    pub accepted_findings: Vec<doctor::Check>,
    pub cgroup_parent: PathBuf,
    pub raft_timing: store::RaftTiming,
    pub encryption: EncryptionMode,
    pub unrelated_traffic: UnrelatedTraffic,
    /// Where metrics are served; the port that was given once they are.
    pub metrics_addr: Option<SocketAddr>,
    /// Where clients are served over TLS.
    pub api: Option<(SocketAddr, pki::ClientTlsFiles)>,
    pub docker_socket: bool,
    pub web: node_network::WebOptions,
    pub acme_dns_hook: Option<PathBuf>,
    pub floating_ip_hook: Option<PathBuf>,
    pub networks: NetworkDefaults,
    pub containers: ContainerDefaults,
}

impl DaemonConfig {
    pub(crate) fn plugin_dirs(&self) -> Vec<PathBuf> {
        let own = self.run_dir.join("plugins");
        let defaults = || [own].into_iter().chain(DOCKER_PLUGIN_DIRS.map(PathBuf::from)).collect();
        self.plugin_dirs.clone().unwrap_or_else(defaults)
    }

    /// Reads the file and lays the arguments over it.
    pub(crate) fn load(args: &DaemonArgs) -> Result<Self> {
        Self::new(args, read_file(args.config.as_deref())?)
    }

    /// Lays the arguments over the defaults. The API's port is left out, because it needs the file.
    pub(crate) fn without_file(args: &DaemonArgs) -> Result<Self> {
        Self::new(&DaemonArgs { api_addr: None, ..args.clone() }, ConfigFile::default())
    }

    fn new(args: &DaemonArgs, file: ConfigFile) -> Result<Self> {
        let networks = defaults::for_networks(&file)?;
        let containers = defaults::for_containers(&file)?;
        let log_format = match (args.log_format, file.log_format.as_deref()) {
            (Some(format), _) => format,
            (None, None | Some("text")) => LogFormat::Text,
            (None, Some("json")) => LogFormat::Json,
            (None, Some(other)) => bail!("log_format: `{other}` is not valid: use text or json"),
        };
        let raft_timing = parse_raft_timing(file.raft_timing.as_deref())?;
        let encryption = parse_encryption(args.encryption, file.encryption.as_deref())?;
        let hostname = choose_hostname(args.hostname.clone().or(file.hostname))?;
        let addr = parse_address(
            ["--api-addr", "api_addr"],
            args.api_addr.as_deref(),
            file.api_addr.as_deref(),
        )?;
        let api = match addr {
            Some(addr) => Some((addr, client_files(file.tlscacert, file.tlscert, file.tlskey)?)),
            None => None,
        };
        let absolute =
            |path: PathBuf| std::path::absolute(&path).context("--data-dir or --run-dir");
        let data_dir = args.data_dir.clone().or(file.data_dir);
        let run_dir = args.run_dir.clone().or(file.run_dir);
        // A daemon with another run directory is usually not the host's only one.
        let is_usual = run_dir.as_deref().is_none_or(|dir| dir == Path::new(RUN_DIR_DEFAULT));
        Ok(Self {
            docker_socket: file.docker_socket.unwrap_or(is_usual),
            web: node_network::WebOptions {
                is_disabled: file.web == Some(false),
                trusted_proxies: file.trusted_proxies.unwrap_or_default(),
                proxy_protocol_from: file.proxy_protocol_from.unwrap_or_default(),
            },
            acme_dns_hook: file.acme_dns_hook,
            floating_ip_hook: file.floating_ip_hook,
            networks,
            containers,
            data_dir: absolute(data_dir.unwrap_or_else(|| DATA_DIR_DEFAULT.into()))?,
            run_dir: absolute(run_dir.unwrap_or_else(|| RUN_DIR_DEFAULT.into()))?,
            hostname,
            log_level: args.log_level.clone().or(file.log_level).unwrap_or_else(|| "info".into()),
            log_format,
            labels: file.labels.unwrap_or_default(),
            resources: types::GenericResources::parse(
                &file.node_generic_resources.unwrap_or_default(),
            )
            .map_err(|error| anyhow::anyhow!("node_generic_resources: {error}"))?,
            insecure_registries: file.insecure_registries.unwrap_or_default(),
            registry_mirrors: parse_mirrors(file.registry_mirrors.unwrap_or_default())?,
            cdi_spec_dirs: file
                .cdi_spec_dirs
                .unwrap_or_else(|| CDI_DIRS_DEFAULT.map(PathBuf::from).to_vec()),
            plugin_dirs: file.plugin_dirs,
            remote_exec: file.remote_exec.unwrap_or(true),
            remote_maintenance: file.remote_maintenance.or(file.remote_exec).unwrap_or(true),
            builds: builder_config(file.build_cache_size.as_deref(), file.build_insecure)?,
            disk: disk_thresholds(file.image_gc_threshold, file.disk_warning_threshold)?,
            accepted_findings: file.accepted_findings.unwrap_or_default(),
            cgroup_parent: file.cgroup_parent.unwrap_or_else(|| "/shoal".into()),
            raft_timing,
            encryption,
            unrelated_traffic: unrelated_traffic(file.ip_forward, file.ip_forward_no_drop),
            metrics_addr: metrics_addr(args.metrics_addr.as_deref(), file.metrics_addr.as_deref())?,
            api,
        })
    }
}

fn choose_hostname(given: Option<String>) -> Result<String> {
    let hostname = match given {
        Some(hostname) => hostname,
        None => host_name()?,
    };
    if hostname.is_empty() || hostname.len() > 255 {
        bail!("--hostname: must be 1 to 255 bytes");
    }
    Ok(hostname)
}

fn parse_raft_timing(text: Option<&str>) -> Result<store::RaftTiming> {
    match text {
        None | Some("lan") => Ok(store::RaftTiming::LAN),
        Some("wan") => Ok(store::RaftTiming::WAN),
        Some(other) => bail!("raft_timing: `{other}` is not valid: use lan or wan"),
    }
}

fn unrelated_traffic(forward: Option<bool>, no_drop: Option<bool>) -> UnrelatedTraffic {
    match (forward, no_drop) {
        (Some(false), _) => UnrelatedTraffic::Unmanaged,
        (_, Some(true)) => UnrelatedTraffic::Forward,
        _ => UnrelatedTraffic::Drop,
    }
}

fn parse_encryption(argument: Option<Encryption>, file: Option<&str>) -> Result<EncryptionMode> {
    match (argument, file) {
        (Some(Encryption::Auto), _) | (None, None | Some("auto")) => Ok(EncryptionMode::Auto),
        (Some(Encryption::UserSpace), _) | (None, Some("user-space")) => {
            Ok(EncryptionMode::UserSpace)
        }
        (None, Some(other)) => bail!("encryption: `{other}` is not valid: use auto or user-space"),
    }
}

fn disk_thresholds(image_gc: Option<i64>, warning: Option<i64>) -> Result<node::DiskThresholds> {
    let percent = |field: &str, value: Option<i64>, default: u8| match value {
        None => Ok(default),
        Some(percent @ 1..=100) => Ok(percent as u8),
        Some(other) => bail!("{field}: {other} is not valid: use a percentage from 1 to 100"),
    };
    let defaults = node::DiskThresholds::default();
    Ok(node::DiskThresholds {
        image_gc: percent("image_gc_threshold", image_gc, defaults.image_gc)?,
        warning: percent("disk_warning_threshold", warning, defaults.warning)?,
    })
}

fn builder_config(
    cache_size: Option<&str>,
    insecure: Option<bool>,
) -> Result<builder::BuilderConfig> {
    let size = |text| {
        types::parse_size(text)
            .with_context(|| format!("build_cache_size: `{text}` is not a size like 20GB"))
    };
    Ok(builder::BuilderConfig {
        cache_bytes_max: cache_size.map(size).transpose()?,
        allow_insecure: insecure.unwrap_or(false),
    })
}

fn client_files(
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
) -> Result<pki::ClientTlsFiles> {
    let named = |path: Option<PathBuf>, field: &str| {
        path.with_context(|| format!("{field}: required to serve the API over TLS"))
    };
    Ok(pki::ClientTlsFiles {
        ca: named(ca, "tlscacert")?,
        cert: named(cert, "tlscert")?,
        key: named(key, "tlskey")?,
    })
}

fn parse_mirrors(written: Vec<String>) -> Result<Vec<String>> {
    match written.iter().find_map(|text| text.parse::<runtime::Mirror>().err()) {
        Some(error) => bail!("registry_mirrors: {error}"),
        None => Ok(written),
    }
}

/// As docker's `metrics-addr`.
fn metrics_addr(argument: Option<&str>, file: Option<&str>) -> Result<Option<SocketAddr>> {
    parse_address(["--metrics-addr", "metrics_addr"], argument, file)
}

/// Parses the flag or else the file's value. An error names the one that was used.
fn parse_address(
    names: [&str; 2],
    argument: Option<&str>,
    file: Option<&str>,
) -> Result<Option<SocketAddr>> {
    let (field, text) = match (argument, file) {
        (Some(text), _) => (names[0], text),
        (None, Some(text)) => (names[1], text),
        (None, None) => return Ok(None),
    };
    match text.parse() {
        Ok(address) => Ok(Some(address)),
        Err(_) if text == types::OFF => Ok(None),
        Err(_) => {
            bail!("{field}: `{text}` is not an IP address and a port, such as 127.0.0.1:9323")
        }
    }
}

fn read_file(named: Option<&Path>) -> Result<ConfigFile> {
    let path = named.unwrap_or(Path::new(FILE_DEFAULT));
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if named.is_none() && error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(ConfigFile::default());
        }
        Err(error) => return Err(error).with_context(|| format!("--config {}", path.display())),
    };
    let text = base::decode_text(&bytes).with_context(|| format!("--config {}", path.display()))?;
    unknown_key::check::<ConfigFile>(&text)
        .with_context(|| format!("--config {}", path.display()))?;
    toml::from_str(&text).with_context(|| format!("--config {}", path.display()))
}

fn host_name() -> Result<String> {
    let name = nix::unistd::gethostname().context("cannot read the hostname")?;
    Ok(name.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_field_is_an_error_that_names_it() {
        let error = toml::from_str::<ConfigFile>("data_dirr = \"/x\"").unwrap_err();
        assert!(error.to_string().contains("data_dirr"), "{error}");
    }

    #[test]
    fn a_mirror_is_a_url_without_a_login_or_a_query() {
        let check =
            |text: &str| parse_mirrors(vec![text.to_owned()]).map_err(|error| error.to_string());
        assert!(check("https://a.b:5000/").is_ok() && check("http://127.0.0.1:5000/hub").is_ok());
        for wrong in ["a.b", "https://", "https://a/b?c", "https://a#b", "ftp://a", "https://u@a"] {
            assert!(check(wrong).unwrap_err().starts_with("registry_mirrors: "), "{wrong}");
        }
    }

    #[test]
    fn the_metrics_address_must_be_an_ip_address() {
        let v6: SocketAddr = "[::1]:9323".parse().unwrap();
        assert_eq!(metrics_addr(None, None).unwrap(), None);
        assert_eq!(metrics_addr(Some("[::1]:9323"), Some("x")).unwrap(), Some(v6));
        for wrong in ["", ":9323", "localhost:9323", "127.0.0.1", "127.0.0.1:65536"] {
            let error = metrics_addr(Some(wrong), None).unwrap_err().to_string();
            assert!(error.starts_with("--metrics-addr: "), "{error}");
            let error = metrics_addr(None, Some(wrong)).unwrap_err().to_string();
            assert!(error.starts_with("metrics_addr: "), "{error}");
        }
    }
}
