//! Translates a project into the services, networks, secrets and configs of a stack.
//!
//! Names and labels match those of `docker stack deploy`, so both tools can manage the same stack.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use types::labels::{DEPENDS_ON, STACK_RULES, STACK_RULES_SWARM};
use types::{PortRange, Privileges, SecretOrConfigId};

use crate::fields::SERVICE;
use crate::translate::{self, copied_of, nano_cpus, push, resource_limit};
use crate::{ComposeError, DeployTarget, Project, ReadFile, YamlNode, YamlValue};

pub const NAMESPACE: &str = "com.docker.stack.namespace";
/// The image as the file names it, before its digest is looked up.
pub const IMAGE: &str = "com.docker.stack.image";

/// Builds the body of `POST /services/create`. Networks, secrets and configs are referred to by
/// name; the last two also get a placeholder ID that the caller replaces. Fails on a value that
/// services don't support.
pub fn service_request(
    project: &Project,
    name: &str,
    read: ReadFile<'_>,
) -> Result<Json, ComposeError> {
    let service = project.service(name)?;
    let deploy = &service["deploy"];
    let mode = mode(project, name)?;
    let mut spec = json!({
        "Name": format!("{}_{name}", project.name),
        "Labels": deploy["labels"].to_json(),
        "TaskTemplate": {
            "ContainerSpec": container(project, name, read)?,
            "Resources": resources(service),
            "RestartPolicy": restart_policy(service, &mode)?,
            "Placement": placement(service),
            "Networks": networks(project, name)?,
        },
        "Mode": mode,
        "UpdateConfig": rollout(&deploy["update_config"]),
        "RollbackConfig": rollout(&deploy["rollback_config"]),
        "EndpointSpec": { "Mode": deploy["endpoint_mode"].to_json(), "Ports": ports(service)? },
    });
    // A service that became a job because others wait for it is never updated in steps.
    if project.is_awaited(name) && !deploy["mode"].is_set() {
        spec["UpdateConfig"] = Json::Null;
        spec["RollbackConfig"] = Json::Null;
    }
    if service["logging"].is_set() {
        let [name, options] = ["driver", "options"].map(|key| service["logging"][key].to_json());
        spec["TaskTemplate"]["LogDriver"] = json!({ "Name": name, "Options": options });
    }
    let labels = &mut spec["Labels"];
    labels[NAMESPACE] = json!(project.name);
    labels[IMAGE] = service["image"].to_json();
    if project.uses_swarm_rules {
        labels[STACK_RULES] = json!(STACK_RULES_SWARM);
    }
    if let Some(command) = crate::pre_start::pre_deploy_label(service) {
        labels[types::delivery::PRE_DEPLOY] = json!(command);
    }
    let condition = |other| format!("{other}:{}", service["depends_on"][other]["condition"].text());
    let conditions: Vec<String> = project.dependencies(service).map(condition).collect();
    if !conditions.is_empty() && labels.get(DEPENDS_ON).is_none() {
        labels[DEPENDS_ON] = json!(conditions.join(","));
    }
    Ok(spec)
}

fn container(project: &Project, name: &str, read: ReadFile<'_>) -> Result<Json, ComposeError> {
    let service = project.service(name)?;
    if !service["image"].is_set() {
        return Err(service["build"].error(
            "a stack deploy does not build images: set `image`, and build it with `shoal compose \
             build`",
        ));
    }
    let entrypoint = &service["entrypoint"];
    let mut spec = translate::common(service, DeployTarget::Stack);
    // A service has no empty entrypoint: its command takes the entrypoint's place instead.
    if entrypoint.is_present() && entrypoint.texts().all(str::is_empty) {
        if !service["command"].is_set() {
            return Err(entrypoint.error("`command` is required when the entrypoint is empty"));
        }
        spec["Command"] = spec["Args"].take();
    }
    if service["dns_search"].texts().any(str::is_empty) {
        let domains = service["dns_search"].texts().map(|it| if it.is_empty() { "." } else { it });
        spec["DNSConfig"]["Search"] = domains.collect();
    }
    if service["stop_signal"].is_set() {
        spec["StopSignal"] = json!(service["stop_signal"].text().to_uppercase());
    }
    spec["Labels"][NAMESPACE] = json!(project.name);
    if service["runtime"].is_set() {
        spec["Labels"][types::sandbox::RUNTIME] = service["runtime"].to_json();
    }
    let mut variables = translate::variables(&service["environment"]);
    variables.retain(|entry| entry.contains('=') || project.uses_swarm_rules);
    spec["Env"] = json!(variables);
    spec["Ulimits"] = translate::ulimits(service);
    let hosts = service["extra_hosts"].texts().filter_map(|host| host.split_once('='));
    spec["Hosts"] = hosts.map(|(name, address)| format!("{address} {name}")).collect();
    spec["Mounts"] = mounts(project, service)?;
    if service["security_opt"].is_set() {
        let privileges = Privileges::parse(&translate::security_options(project, service, read)?);
        let wrong = |fault: types::Fault| {
            let fault = types::Fault { field: "--security-opt".to_owned(), ..fault };
            project.locate("services", name, &fault)
        };
        spec["Privileges"] = json!(privileges.map_err(wrong)?);
    }
    for (kind, noun) in [("secrets", "Secret"), ("configs", "Config")] {
        for item in service[kind].items() {
            let [uid, gid] = ["uid", "gid"].map(|key| item[key].scalar().unwrap_or("0".into()));
            let target = translate::file_target(item);
            let mode = translate::file_mode(item);
            let short = target.strip_prefix("/run/secrets/").filter(|_| kind == "secrets");
            let reference = json!({
                "File": { "Name": short.unwrap_or(target), "UID": uid, "GID": gid, "Mode": mode },
                format!("{noun}ID"): SecretOrConfigId::MAX.to_string(),
                format!("{noun}Name"): project.root[kind][item["source"].text()]["name"].text(),
            });
            push(&mut spec[format!("{noun}s")], reference);
        }
    }
    Ok(spec)
}

fn mounts(project: &Project, service: &YamlNode) -> Result<Json, ComposeError> {
    let mut all = translate::mounts(project, service, DeployTarget::Stack)?;
    // Each node creates the volume locally, so its definition goes with the mount.
    for (body, mount) in all.iter_mut().zip(service["volumes"].items()) {
        let volume = &project.root["volumes"][mount["source"].text()];
        if body["Type"] == "volume" && volume.is_present() && !volume["external"].is_set() {
            let mut definition = translate::resource(volume, "volumes", DeployTarget::Stack);
            let options = &mut body["VolumeOptions"];
            options["DriverConfig"] = definition["DriverConfig"].take();
            volume["labels"]
                .entries()
                .for_each(|(key, item)| options["Labels"][key] = item.to_json());
            options["Labels"][NAMESPACE] = json!(project.name);
        }
    }
    for text in service["tmpfs"].texts() {
        let (target, options) = text.split_once(':').unwrap_or((text, ""));
        let options: Vec<Vec<&str>> =
            options.split_terminator(',').map(|word| word.splitn(2, '=').collect()).collect();
        all.push(
            json!({ "Type": "tmpfs", "Target": target, "TmpfsOptions": { "Options": options } }),
        );
    }
    Ok(json!(all))
}

fn mode(project: &Project, name: &str) -> Result<Json, ComposeError> {
    let mode = &project.root["services"][name]["deploy"]["mode"];
    let count = project.replicas(name).unwrap_or(1);
    let default = if project.is_awaited(name) { "replicated-job" } else { "replicated" };
    Ok(match if mode.is_set() { mode.text() } else { default } {
        "replicated" => json!({ "Replicated": { "Replicas": count } }),
        "replicated-job" => {
            json!({ "ReplicatedJob": { "MaxConcurrent": count, "TotalCompletions": count } })
        }
        "global" | "global-job" if project.replicas(name).is_some() => {
            return Err(
                mode.error("a global service cannot have `replicas`: remove one of the two")
            );
        }
        "global" => json!({ "Global": {} }),
        "global-job" => json!({ "GlobalJob": {} }),
        _ => return Err(mode.error("use replicated, global, replicated-job or global-job")),
    })
}

fn resources(service: &YamlNode) -> Json {
    let reserved = &service["deploy"]["resources"]["reservations"];
    let generic = reserved["generic_resources"].items().iter().map(|item| {
        let item = &item["discrete_resource_spec"];
        let kind = item["kind"].text();
        let value = item["value"].int();
        json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": value } })
    });
    let memory = resource_limit(service, "mem_limit", "limits.memory").int();
    // Compose counts memory and swap together, a service swap alone.
    let swap = match service["memswap_limit"].int() {
        0 => None,
        -1 => Some(-1),
        both => Some(both - memory.max(0)),
    };
    json!({
        "Limits": {
            "NanoCPUs": cpu_limit(service),
            "MemoryBytes": memory,
            "Pids": resource_limit(service, "pids_limit", "limits.pids").int().max(0),
        },
        "Reservations": {
            "NanoCPUs": nano_cpus(&reserved["cpus"]),
            "MemoryBytes": resource_limit(service, "mem_reservation", "reservations.memory").int(),
            "GenericResources": generic.collect::<Json>(),
        },
        "SwapBytes": swap,
        "MemorySwappiness": service["mem_swappiness"].to_json(),
    })
}

/// In billionths of a CPU. If the service has both `cpus` and a quota, the lower one applies.
fn cpu_limit(service: &YamlNode) -> i64 {
    let period = Some(service["cpu_period"].int()).filter(|period| *period > 0);
    let quota = service["cpu_quota"].int().saturating_mul(1_000_000_000);
    let by_quota = quota / period.unwrap_or(CPU_PERIOD_DEFAULT_US);
    let by_count = nano_cpus(resource_limit(service, "cpus", "limits.cpus"));
    if by_quota > 0 && (by_count == 0 || by_quota < by_count) { by_quota } else { by_count }
}

fn restart_policy(service: &YamlNode, mode: &Json) -> Result<Json, ComposeError> {
    let (name, attempts) = translate::restart(service)?;
    let policy = &service["deploy"]["restart_policy"];
    let is_job = mode.get("ReplicatedJob").or(mode.get("GlobalJob")).is_some();
    let condition = match name {
        "" if !policy.is_set() => return Ok(Json::Null),
        "no" => "none",
        _ if is_job || name == "on-failure" => "on-failure",
        _ => "any",
    };
    let [delay, window] = ["delay", "window"].map(|key| policy[key].to_json());
    Ok(json!({ "Condition": condition, "MaxAttempts": attempts, "Delay": delay, "Window": window }))
}

fn placement(service: &YamlNode) -> Json {
    let placement = &service["deploy"]["placement"];
    let spread =
        |item: &YamlNode| json!({ "Spread": { "SpreadDescriptor": item["spread"].text() } });
    let platform = service["platform"].is_set().then(|| {
        let mut parts = service["platform"].text().split('/');
        json!([{ "OS": parts.next(), "Architecture": parts.next() }])
    });
    json!({
        "Constraints": placement["constraints"].to_json(),
        "Preferences": placement["preferences"].items().iter().map(spread).collect::<Json>(),
        "MaxReplicas": placement["max_replicas_per_node"].int(),
        "Platforms": platform,
    })
}

fn networks(project: &Project, name: &str) -> Result<Json, ComposeError> {
    let service = &project.root["services"][name];
    let mode = &service["network_mode"];
    if mode.text().contains(':') {
        return Err(
            mode.error("tasks may run on different nodes: connect them with `networks` instead")
        );
    }
    if service["network_mode"].is_set() {
        return Ok(json!([{ "Target": service["network_mode"].text() }]));
    }
    let item = |(key, settings): (&str, &YamlNode)| {
        let network = project.root["networks"][key]["name"].text();
        let addresses = ["ipv4_address", "ipv6_address"].map(|key| settings[key].scalar());
        let mut attachment = copied_of(settings, &SERVICE, &["networks"], DeployTarget::Stack);
        attachment["Target"] = json!(network);
        attachment["Addresses"] = addresses.into_iter().flatten().collect();
        if types::NetworkId::from_predefined_name(network).is_none() {
            let mut seen = BTreeSet::from([name]);
            let aliases = settings["aliases"].texts().chain(other_names(project, name));
            attachment["Aliases"] = aliases.filter(|it| seen.insert(it)).chain([name]).collect();
        }
        attachment
    };
    Ok(translate::by_priority(service).into_iter().map(item).collect())
}

/// A service's `container_name`, and the names that other services give it in their `links`.
fn other_names<'a>(project: &'a Project, name: &'a str) -> impl Iterator<Item = &'a str> {
    let container = project.root["services"][name]["container_name"].text();
    let container = container.trim_start_matches('/');
    let links = project.services().flat_map(|(_, other)| other["links"].texts());
    let aliases = links.filter_map(move |link| link.strip_prefix(name)?.strip_prefix(':'));
    std::iter::once(container).chain(aliases).filter(|alias| !alias.is_empty())
}

fn rollout(config: &YamlNode) -> Json {
    if !config.is_present() {
        return Json::Null;
    }
    let mut config = config.clone();
    config.set_default("parallelism", YamlValue::Int(1));
    json!({
        "Parallelism": config["parallelism"].int(),
        "Delay": config["delay"].to_json(),
        "FailureAction": config["failure_action"].to_json(),
        "Monitor": config["monitor"].to_json(),
        "MaxFailureRatio": config["max_failure_ratio"].float(),
        "Order": config["order"].to_json(),
    })
}

fn ports(service: &YamlNode) -> Result<Json, ComposeError> {
    let mut all = Vec::new();
    for port in service["ports"].items() {
        let mut spec = copied_of(port, &SERVICE, &["ports"], DeployTarget::Stack);
        spec["HostAddress"] = port["host_ip"].to_json();
        if matches!(port["published"].text(), "" | "0") {
            all.push(spec);
            continue;
        }
        let wrong = |_| port.error("`published` must be a port, or a range such as 8000-8010");
        let range = PortRange::parse(port["published"].text()).map_err(wrong)?;
        // As in Swarm, every port of a range leads to the target.
        for published in range.first()..=range.last() {
            spec["PublishedPort"] = json!(published);
            all.push(spec.clone());
        }
        if all.len() > PORTS_MAX {
            return Err(port.error(format!("a service can have at most {PORTS_MAX} ports")));
        }
    }
    Ok(all.into())
}

/// The body that creates one of the stack's `networks`, `secrets` or `configs`.
///
/// # Errors
/// The content of a secret or config cannot be read, or a secret has both content and a driver.
pub fn resource_request(
    project: &Project,
    kind: &str,
    key: &str,
    read: ReadFile<'_>,
) -> Result<Json, ComposeError> {
    let node = &project.root[kind][key];
    let mut body = translate::resource(node, kind, DeployTarget::Stack);
    body["Name"] = node["name"].to_json();
    body["Labels"][NAMESPACE] = json!(project.name);
    if kind == "secrets" && node["driver"].is_set() {
        if node["file"].is_set() || node["environment"].is_set() {
            let problem = "the driver provides the value: remove `file` or `environment`";
            return Err(node["driver"].error(problem));
        }
        return Ok(body);
    }
    if kind != "networks" {
        body["Data"] = json!(STANDARD.encode(translate::content(project, node, read)?));
        return Ok(body);
    }
    body["Scope"] = json!("swarm");
    // Files for one host write `bridge` for a private network. Across nodes that is an overlay.
    let is_private = node["driver"].text() == "bridge" && !node["driver_opts"].is_set();
    if !node["driver"].is_set() || (is_private && !project.uses_swarm_rules) {
        body["Driver"] = json!("overlay");
    }
    Ok(body)
}

const CPU_PERIOD_DEFAULT_US: i64 = 100_000;
const PORTS_MAX: usize = 65_535;
