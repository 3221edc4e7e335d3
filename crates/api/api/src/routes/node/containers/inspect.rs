//! `GET /containers/{id}/json`, for each API version. A standalone container shows its create
//! request with the defaults filled in.

use std::sync::Arc;

use base::Timestamp;
use docker_api::object::add_settings;
use docker_api::object::create::EndpointSettings;
use docker_api::{ApiRequest, ApiResult};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::{ContainerInfo, HealthReport, MountInfo};
use serde_json::{Map, Value, json};
use standalone::{ContainerLink, ContainerSettings, ContainerStatus};
use types::{Fault, TaskId};

use super::find;
use super::long_id;
use super::view::{ContainerView, NEVER, endpoint};
use crate::routes::cluster::objects;
use crate::server::cluster_of;

pub(crate) async fn get(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let view = ContainerView::new(&node, find(&node, &request.parameter)?);
    let facts = &view.facts;
    let mut shown = json!({
        "Id": long_id(facts),
        "Created": facts.created.to_string(),
        "Path": facts.command.first(),
        "Args": facts.command.get(1..).unwrap_or_default(),
        "State": view.state(),
        "Image": facts.image_id,
        "ResolvConfPath": "",
        "HostnamePath": "",
        "HostsPath": "",
        "LogPath": "",
        "Name": format!("/{}", facts.name),
        "RestartCount": 0,
        "Driver": node.runtime.storage_mode().driver(),
        "Platform": "linux",
        "MountLabel": "",
        "ProcessLabel": "",
        "AppArmorProfile": apparmor_profile(&node, facts).await,
        "ExecIDs": (!facts.exec_ids.is_empty()).then_some(&facts.exec_ids),
        "HostConfig": {},
        "GraphDriver": { "Data": null, "Name": node.runtime.storage_mode().driver() },
        "Mounts": view.mounts(&node).await,
        "Config": {},
        "NetworkSettings": network_settings(&view),
    });
    if let Some(health) = health(&view) {
        shown["State"]["Health"] = health;
    }
    add_paths(&node, &view, &mut shown);
    match &view.settings {
        Some(settings) => add_request(&node, settings, &mut shown),
        None => {
            add_configuration(&node, &view, &mut shown).await?;
            add_task(&node, facts, &request.parameter, &mut shown).await;
        }
    }
    if request.query.flag("size") {
        view.add_sizes(&node, &mut shown).await;
    }
    if request.version() < (1, 52) {
        add_older_fields(&view, request.version(), &mut shown["NetworkSettings"]);
    }
    Ok(docker_api::json(&shown))
}

/// As in Docker, it is empty on a host without AppArmor, and until the first start.
async fn apparmor_profile(node: &Node, facts: &ContainerInfo) -> String {
    if !node.runtime.host_features().apparmor || facts.standalone && facts.run == 0 {
        return String::new();
    }
    let Ok(spec) = node.runtime.oci_config(&facts.id).await else { return String::new() };
    let profile = spec["process"]["apparmorProfile"].as_str().filter(|name| !name.is_empty());
    profile.unwrap_or("unconfined").to_owned()
}

fn network_settings(view: &ContainerView) -> Value {
    let binding =
        |(host, port): &(String, u16)| json!({ "HostIp": host, "HostPort": port.to_string() });
    let mut ports = Map::new();
    for ((port, protocol), bindings) in view.ports() {
        let bindings: Vec<Value> = bindings.iter().map(binding).collect();
        let bindings = (!bindings.is_empty()).then_some(bindings);
        ports.insert(format!("{port}/{}", protocol.name()), json!(bindings));
    }
    let network = view.network.as_ref();
    json!({
        "SandboxID": network.map(|_| long_id(&view.facts)).unwrap_or_default(),
        "SandboxKey": network.map(|all| all.netns.to_string_lossy()).unwrap_or_default(),
        "Ports": ports,
        "Networks": view.networks(),
    })
}

/// Older clients read the addresses on `bridge` at the top, and the short id among the aliases.
fn add_older_fields(view: &ContainerView, version: (u32, u32), shown: &mut Value) {
    let bridge = shown["Networks"].get("bridge").cloned();
    let bridge = bridge.unwrap_or_else(|| endpoint(&EndpointSettings::default(), None));
    let of_v4 = ["EndpointID", "MacAddress", "Gateway", "IPAddress", "IPPrefixLen"];
    let of_v6 = ["IPv6Gateway", "GlobalIPv6Address", "GlobalIPv6PrefixLen"];
    for name in of_v4.into_iter().chain(of_v6) {
        shown[name] = bridge[name].clone();
    }
    let networks = shown["Networks"].as_object_mut().filter(|_| version < (1, 45));
    for network in networks.into_iter().flat_map(Map::values_mut) {
        if !network["DNSNames"].is_null() {
            let mut aliases = network["Aliases"].as_array().cloned().unwrap_or_default();
            aliases.push(json!(long_id(&view.facts)[..12]));
            network["Aliases"] = json!(aliases);
        }
    }
}

/// The files exist once the container has been started.
fn add_paths(node: &Node, view: &ContainerView, shown: &mut Value) {
    let facts = &view.facts;
    let settings = view.settings.as_deref();
    if settings.is_some_and(|settings| settings.record.run == 0) {
        return;
    }
    let other =
        settings.and_then(ContainerSettings::network_of).and_then(|name| find(node, name).ok());
    let dir = &other.as_ref().unwrap_or(facts).dir;
    for (field, name) in
        [("ResolvConfPath", "resolv.conf"), ("HostnamePath", "hostname"), ("HostsPath", "hosts")]
    {
        shown[field] = json!(dir.join(name).to_string_lossy());
    }
    if settings.is_none_or(|all| all.host.log_config.driver == "json-file" && facts.run > 0) {
        shown["LogPath"] = json!(facts.log_path.to_string_lossy());
    }
}

fn add_request(node: &Node, settings: &ContainerSettings, shown: &mut Value) {
    shown["RestartCount"] = json!(settings.record.restarts);
    shown["Config"] = json!(settings.config);
    shown["HostConfig"] = json!(settings.host);
    let link = |link: &ContainerLink| {
        let other = node.runtime.inspect(&link.container)?;
        Some(format!("/{}:/{}/{}", other.name, settings.name, link.alias))
    };
    let links: Vec<String> = settings.links.iter().filter_map(link).collect();
    shown["HostConfig"]["Links"] = json!((!links.is_empty()).then_some(links));
}

/// Adds the settings that a worker knows of a task: those of its OCI configuration.
async fn add_configuration(
    node: &Node,
    view: &ContainerView,
    shown: &mut Value,
) -> Result<(), Fault> {
    let facts = &view.facts;
    let spec = node.runtime.oci_config(&facts.id).await.or_fault(FaultStyle::Node)?;
    let process = &spec["process"];
    let resources = &spec["linux"]["resources"];
    if let Some([path, args @ ..]) = process["args"].as_array().map(Vec::as_slice) {
        shown["Path"] = path.clone();
        shown["Args"] = json!(args);
    }
    let facts_of_mounts = node.runtime.mounts(&facts.id).await.or_fault(FaultStyle::Node)?;
    shown["HostConfig"] = json!({
        "NetworkMode": "default",
        "Mounts": facts_of_mounts.iter().map(requested_mount).collect::<Vec<_>>(),
        "ReadonlyRootfs": spec["root"]["readonly"].as_bool().unwrap_or(false),
        "RestartPolicy": { "Name": "", "MaximumRetryCount": 0 },
        "LogConfig": { "Type": "json-file", "Config": {} },
        "Memory": resources["memory"]["limit"].as_i64().unwrap_or(0),
        "MemorySwap": resources["memory"]["swap"].as_i64().unwrap_or(0),
        "CpuShares": resources["cpu"]["shares"].as_u64().unwrap_or(0),
        "PidsLimit": resources["pids"]["limit"],
        "OomScoreAdj": process["oomScoreAdj"].as_i64().unwrap_or(0),
        "Sysctls": spec["linux"]["sysctl"],
    });
    shown["Config"] = json!({
        "Hostname": spec["hostname"],
        "Image": view.image(),
        "Cmd": process["args"],
        "Env": process["env"],
        "WorkingDir": process["cwd"],
        "Labels": facts.labels,
        "Tty": facts.tty,
        "OpenStdin": false,
    });
    Ok(())
}

/// Adds the data that managers have on the container's task: its settings, and when it began.
async fn add_task(node: &Node, facts: &ContainerInfo, reference: &str, shown: &mut Value) {
    let (Ok(cluster), Ok(id)) = (cluster_of(node).await, facts.id.parse::<TaskId>()) else {
        return;
    };
    let view = cluster.snapshot();
    let Some(task) = view.task(id) else { return };
    if let Some(revision) = view.revision(task.service, task.revision) {
        add_settings(shown, &revision.spec, &revision.host_ports);
        if let Some(driver) = revision.default_log_driver.as_ref().filter(|it| !it.name.is_empty())
        {
            shown["HostConfig"]["LogConfig"]["Type"] = json!(driver.name);
        }
    }

    // `docker inspect TASK_ID` tries containers first, but Swarm's users expect the task's fields.
    if facts.id.starts_with(reference)
        && let Value::Object(fields) = json!(objects::task(&view, task))
    {
        // Go would read `ID` as the container's `Id`.
        for (name, value) in fields.into_iter().filter(|(name, _)| name != "ID") {
            shown[name] = value;
        }
    }

    let began = task.status.ran_since;
    if shown["State"]["StartedAt"] == NEVER && began > Timestamp::ZERO {
        shown["State"]["StartedAt"] = json!(began.to_string());
    }
}

fn requested_mount(mount: &MountInfo) -> Value {
    let mut shown =
        json!({ "Type": mount.kind, "Target": mount.target, "ReadOnly": !mount.writable });
    match mount.kind {
        "tmpfs" => {}
        "volume" => shown["Source"] = json!(mount.name),
        _ => shown["Source"] = json!(mount.source),
    }
    shown
}

/// The last checks, as Docker shows them.
fn health(view: &ContainerView) -> Option<Value> {
    let facts = &view.facts;
    let status = view.health();
    let check = |check: &HealthReport| {
        json!({
            "Start": Timestamp(check.began_ms).to_string(),
            "End": Timestamp(check.ended_ms).to_string(),
            "ExitCode": check.code,
            "Output": check.output,
        })
    };
    let requested =
        view.settings.as_ref().and_then(|settings| settings.config.healthcheck.as_ref());
    let was_checked = view.status == ContainerStatus::Exited
        && requested.is_some_and(|check| check.test.len() > 1);
    (status != "none" || was_checked || !facts.checks.is_empty()).then(|| {
        json!({
            "Status": if status == "none" { "unhealthy" } else { status },
            "FailingStreak": view.failing_streak(),
            "Log": facts.checks.iter().map(check).collect::<Vec<_>>(),
        })
    })
}
