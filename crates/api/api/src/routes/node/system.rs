//! `/_ping`, `/version`, `/info` and `/auth`. They work with or without a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use docker_api::object::{Component, Info, LocalSwarm, Peer, Platform, Plugins, Version};
use docker_api::{ApiRequest, ApiResult};
use http::HeaderValue;
use interfaces::membership::MembershipInfo;
use interfaces::membership::MembershipView as _;
use interfaces::runtime::{ContainerState, RegistryAuth};
use membership::MembershipStatus;
use node::Node;
use runtime::host::{Controller, StorageMode};
use serde_json::json;
use types::sandbox::{BUILT_IN_RUNTIME, SandboxSettings};
use types::{ErrorCode, Fault, LogDriver, NetworkDriver, PluginKind};

use super::images;
use crate::routes::cluster::settings;

/// Docker version whose features the API has: clients compare it.
const DOCKER_VERSION: &str = "29.8.0";
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn state(facts: &MembershipInfo) -> &'static str {
    match () {
        () if facts.locked => "locked",
        () if !facts.error.is_empty() || facts.removed => "error",
        () if facts.is_starting => "pending",
        () if !facts.member => "inactive",
        () if !facts.connected && !facts.manager => "pending",
        () => "active",
    }
}

pub(crate) async fn ping(node: Arc<Node>, _: ApiRequest) -> ApiResult {
    let facts = node.status.info_now();
    let swarm = match facts.as_ref().map(|facts| (state(facts), facts.manager)) {
        None => "pending",
        Some(("active", true)) => "active/manager",
        Some(("active", false)) => "active/worker",
        Some((state, _)) => state,
    };
    let mut response = docker_api::text("OK");
    let headers = response.headers_mut();
    headers.insert("swarm", HeaderValue::from_static(swarm));
    headers.insert("builder-version", HeaderValue::from_static("2"));
    let never = HeaderValue::from_static("no-cache, no-store, must-revalidate");
    headers.insert(http::header::CACHE_CONTROL, never);
    headers.insert(http::header::PRAGMA, HeaderValue::from_static("no-cache"));
    Ok(response)
}

/// Docker's names of the architectures, for the kernel's.
fn architecture(node: &Node) -> String {
    types::Platform::normalize_architecture(&node.machine.architecture).to_owned()
}

fn dotted((major, minor): (u32, u32)) -> String {
    format!("{major}.{minor}")
}

/// The part of `/version` that needs no token, because the headers of `/_ping` have it too.
pub(crate) fn api_versions() -> http::Response<docker_api::Body> {
    docker_api::json(&serde_json::json!({
        "ApiVersion": dotted(docker_api::API_VERSION),
        "MinAPIVersion": dotted(docker_api::API_VERSION_MIN),
    }))
}

pub(crate) async fn version(node: Arc<Node>, _: ApiRequest) -> ApiResult {
    let api = dotted(docker_api::API_VERSION);
    let oldest = dotted(docker_api::API_VERSION_MIN);
    let details = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    };
    let arch = architecture(&node);
    let kernel = node.machine.kernel.clone();
    let commit = node.options.commit;
    let engine = details(&[
        ("ApiVersion", &api),
        ("Arch", &arch),
        ("Experimental", "false"),
        ("GitCommit", commit),
        ("KernelVersion", &kernel),
        ("MinAPIVersion", &oldest),
        ("Os", "linux"),
    ]);
    let protocol = wire::PROTOCOL_VERSION.to_string();
    let own = details(&[
        ("Architecture", &node.machine.architecture),
        ("GitCommit", commit),
        ("Protocol", &protocol),
    ]);
    let component = |name: &str, version: &str, details| Component {
        name: name.to_owned(),
        version: version.to_owned(),
        details,
    };
    Ok(docker_api::json(&Version {
        platform: Platform { name: format!("Shoal {VERSION}") },
        components: vec![
            component("Engine", DOCKER_VERSION, engine),
            component("Shoal", VERSION, own),
        ],
        version: DOCKER_VERSION.into(),
        api_version: api,
        min_api_version: oldest,
        git_commit: commit.to_owned(),
        go_version: "none".into(),
        os: "linux".into(),
        arch,
        kernel_version: kernel,
        build_time: String::new(),
    }))
}

pub(crate) async fn info(node: Arc<Node>, _: ApiRequest) -> ApiResult {
    let containers = node.runtime.containers();
    let running = containers.iter().filter(|item| is_running(&item.state)).count() as u64;
    let paused = containers.iter().filter(|item| item.paused).count() as u64;
    let machine = &node.machine;
    let (swarm, mut warnings) = swarm(&node).await;
    warnings.extend(node.plugins.warnings());
    let supported = host_support(&node, &mut warnings);
    let security_options = security_options(&node, &mut warnings).await;
    let labels = node.options.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let sandbox = &node.runtime.options().defaults.sandbox;
    let cdi_dirs = node.runtime.options().cdi_dirs.iter();
    let devices = node.runtime.devices().await.into_iter();
    Ok(docker_api::json(&Info {
        id: node.options.id.clone(),
        containers: containers.len() as u64,
        containers_running: running.saturating_sub(paused),
        containers_paused: paused,
        containers_stopped: containers.len() as u64 - running,
        images: images::count(&node).await,
        plugins: drivers(&node),
        ipv4_forwarding: true,
        logging_driver: node
            .runtime
            .options()
            .defaults
            .log_driver
            .as_deref()
            .unwrap_or("json-file")
            .into(),
        cgroup_driver: "cgroupfs".into(),
        cgroup_version: machine.cgroup_version.clone(),
        kernel_version: machine.kernel.clone(),
        operating_system: machine.os.clone(),
        os_type: "linux".into(),
        architecture: machine.architecture.clone(),
        system_time: node.now().to_string(),
        cpus: machine.cpus,
        mem_total: machine.memory_bytes,
        index_server_address: "https://index.docker.io/v1/".into(),
        registry_config: registry_config(node.runtime.options()),
        cdi_spec_dirs: cdi_dirs.map(|dir| dir.display().to_string()).collect(),
        discovered_devices: devices.map(|id| json!({ "Source": "cdi", "ID": id })).collect(),
        docker_root_dir: node.options.data_dir.display().to_string(),
        name: node.options.hostname.clone(),
        labels,
        server_version: DOCKER_VERSION.into(),
        runtimes: runtimes(sandbox),
        default_runtime: sandbox.default_runtime.as_deref().unwrap_or(BUILT_IN_RUNTIME).into(),
        swarm,
        security_options,
        warnings,
        shoal_version: VERSION.into(),
        metrics_address: node.options.metrics_addr.map(|at| at.to_string()).unwrap_or_default(),
        ..supported
    }))
}

/// Returns the fields for storage and resource limits, and warns about what the host lacks.
fn host_support(node: &Node, warnings: &mut Vec<String>) -> Info {
    let features = node.runtime.host_features();
    for controller in &features.missing_controllers {
        warnings.push(format!("WARNING: {}: {}", controller.warning(), controller.fix()));
    }
    if features.lacks_cpu_quota && features.has(Controller::Cpu) {
        warnings.push("WARNING: CPU limits are ignored: use a kernel with CFS_BANDWIDTH".into());
    }

    let storage = node.runtime.storage_mode();
    warnings.extend(storage.warning().map(|text| format!("WARNING: {text}")));

    Info {
        driver: storage.driver().into(),
        driver_status: match storage {
            StorageMode::Overlay => vec![["Backing Filesystem".into(), "overlayfs".into()]],
            StorageMode::Copies => Vec::new(),
        },
        memory_limit: features.has(Controller::Memory),
        swap_limit: features.swap_limit,
        cpu_cfs_period: !features.lacks_cpu_quota,
        cpu_cfs_quota: !features.lacks_cpu_quota,
        cpu_shares: features.has(Controller::Cpu),
        cpu_set: features.has(Controller::Cpuset),
        pids_limit: features.has(Controller::Pids),
        ..Info::default()
    }
}

/// Lists what confines containers, and adds a warning if AppArmor should but doesn't.
async fn security_options(node: &Node, warnings: &mut Vec<String>) -> Vec<String> {
    let mut options = vec!["name=seccomp,profile=builtin".to_owned()];
    if let Ok(apparmor) = tokio::task::spawn_blocking(runtime::AppArmorStatus::refresh).await {
        options.extend(apparmor.confines().then(|| "name=apparmor".to_owned()));
        warnings.extend(apparmor.warning().map(|text| format!("WARNING: {text}")));
    }

    if node.runtime.options().defaults.sandbox.userns_remap {
        options.push("name=userns".to_owned());
        let problem = node.runtime.userns_problem();
        warnings.extend(problem.map(|text| format!("WARNING: userns_remap is set, but {text}")));
    }
    options
}

fn runtimes(sandbox: &SandboxSettings) -> BTreeMap<String, BTreeMap<String, String>> {
    let others = sandbox.runtimes.iter().map(|(name, runtime)| {
        (name.clone(), [("path".to_owned(), runtime.path.display().to_string())].into())
    });
    others.chain([(BUILT_IN_RUNTIME.to_owned(), BTreeMap::new())]).collect()
}

/// Go clients read this without checking for null.
fn registry_config(options: &runtime::RuntimeOptions) -> serde_json::Value {
    let (subnets, hosts): (Vec<&str>, Vec<&str>) =
        options.insecure_registries.iter().map(String::as_str).partition(|it| it.contains('/'));
    let index = |name: &str, is_hub: bool| {
        let mirrors = if is_hub { &options.registry_mirrors[..] } else { &[] };
        json!({ "Name": name, "Mirrors": mirrors, "Secure": is_hub, "Official": is_hub })
    };
    let mut indexes = json!({ "docker.io": index("docker.io", true) });
    hosts.into_iter().for_each(|host| indexes[host] = index(host, false));
    let subnets = [&["::1/128", "127.0.0.0/8"], &subnets[..]].concat();
    json!({
        "IndexConfigs": indexes,
        "InsecureRegistryCIDRs": subnets,
        "Mirrors": options.registry_mirrors,
    })
}

pub(crate) fn is_running(state: &ContainerState) -> bool {
    matches!(state, ContainerState::Running { .. })
}

/// This node's membership, plus what a manager knows about the cluster from its own copy.
async fn swarm(node: &Node) -> (LocalSwarm, Vec<String>) {
    let facts = node.status.info().await;
    let local_node_state = state(&facts).to_owned();
    let error = match facts.removed {
        true => "this node was removed from the cluster; run `shoal swarm leave`".to_owned(),
        false => facts.error,
    };
    let mut swarm = LocalSwarm {
        node_id: facts.node.map(|id| id.to_string()).unwrap_or_default(),
        node_addr: facts.address,
        local_node_state,
        control_available: facts.manager,
        error,
        remote_managers: None,
        ..LocalSwarm::default()
    };
    let mut peers: Vec<Peer> =
        facts.managers.into_iter().map(|addr| Peer { node_id: String::new(), addr }).collect();
    let mut warnings = Vec::from_iter(facts.copy.map(|address| {
        format!("WARNING: A copy of this node is running at {address}. The swarm has rejected it.")
    }));
    warnings.extend(
        facts
            .outage
            .map(|outage| format!("WARNING: {}: {outage}", docker_api::object::DISCONNECTED)),
    );
    if let MembershipStatus::Manager(cluster) = node.status.get().await
        && cluster.is_caught_up()
    {
        let view = cluster.snapshot();
        let managers: BTreeMap<&str, types::NodeId> = view
            .nodes()
            .filter_map(|node| Some((node.manager.as_ref()?.address.as_str(), node.id)))
            .collect();
        for peer in &mut peers {
            let id = managers.get(peer.addr.as_str());
            peer.node_id = id.map(|id| id.to_string()).unwrap_or_default();
        }
        swarm.nodes = view.node_count() as u64;
        swarm.managers = managers.len() as u64;
        swarm.cluster = view.cluster().map(|cluster| settings::to_api(cluster));
        if managers.len() == 2 {
            warnings.push(
                "WARNING: Running Swarm in a two-manager configuration. This configuration \
                 provides no fault tolerance, and poses a high risk to lose control over the \
                 cluster. Refer to https://docs.docker.com/engine/swarm/admin_guide/ to configure \
                 the Swarm for fault-tolerance."
                    .to_owned(),
            );
        }
    }
    swarm.remote_managers = (!peers.is_empty()).then_some(peers);
    (swarm, warnings)
}

pub(crate) async fn auth(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let login = request.document().await?;
    let mut fields = login.as_object().into_iter().flatten();
    let server = fields.find(|(name, _)| name.eq_ignore_ascii_case("serveraddress"));
    let server = server.and_then(|(_, server)| server.as_str()).unwrap_or_default().to_owned();
    let missing = || Fault::new(ErrorCode::Unauthenticated, "specify a username and a password");
    let auth = RegistryAuth::from_json(login.to_string().as_bytes()).ok_or_else(missing)?;
    node.runtime
        .images()
        .registry()
        .check_login(&server, &auth)
        .await
        .map_err(|error| Fault::new(ErrorCode::Unauthenticated, base::chain(&error).to_string()))?;
    Ok(docker_api::json(&json!({ "Status": "Login Succeeded", "IdentityToken": "" })))
}

/// Lists the built-in drivers, followed by the plugins that are ready.
fn drivers(node: &Node) -> Plugins {
    let available = node.runtime.options().plugins.available();
    let with_plugins = |built_in: &[&str], kind: PluginKind| {
        let plugins = available.iter().filter(|it| it.kind == kind).map(|it| it.name.as_str());
        built_in.iter().copied().chain(plugins).map(str::to_owned).collect()
    };
    Plugins {
        volume: with_plugins(&["local"], PluginKind::Volume),
        network: with_plugins(&NetworkDriver::ALL.map(NetworkDriver::name), PluginKind::Network),
        authorization: None,
        log: with_plugins(&LogDriver::built_in_names(), PluginKind::Log),
    }
}
