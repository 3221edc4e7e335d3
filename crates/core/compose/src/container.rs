//! Translates a Compose service into Docker's request for one of its containers.
//!
//! The labels match those of `docker compose`, which uses them to decide what to replace. The
//! caller substitutes container IDs for `service:` references.

use serde_json::{Value as Json, json};

use crate::fields::SERVICE;
use crate::translate::{self, copied_of, resource_limit};
use crate::{ComposeError, DeployTarget, Project, ReadFile, YamlNode, hash};

/// Compose's labels.
pub mod label {
    pub const PROJECT: &str = types::labels::COMPOSE_PROJECT;
    pub const SERVICE: &str = types::labels::COMPOSE_SERVICE;
    pub const NUMBER: &str = types::labels::COMPOSE_NUMBER;
    pub const ONE_OFF: &str = "com.docker.compose.oneoff";
    pub const HASH: &str = types::labels::COMPOSE_HASH;
    pub const IMAGE: &str = "com.docker.compose.image";
    pub const DEPENDS_ON: &str = "com.docker.compose.depends_on";
    pub const FILES: &str = "com.docker.compose.project.config_files";
    pub const DIR: &str = types::labels::COMPOSE_DIR;
    pub const VERSION: &str = "com.docker.compose.version";
}

/// The release of Compose whose model and hashes these are.
pub const COMPOSE_VERSION: &str = "5.5.1";

/// One container of a service.
#[derive(Clone, Copy, Debug)]
pub struct ServiceContainer<'a> {
    pub service: &'a str,
    pub name: &'a str,
    /// From 1; `None` for the container of `compose run`.
    pub number: Option<u64>,
    pub image_id: &'a str,
    /// `CONTAINER:ALIAS`, for `links`.
    pub links: &'a [String],
}

/// A secret or config that has no file on the host, and is copied into a container.
#[derive(Clone, PartialEq, Eq)]
pub struct InlineFile {
    pub path: String,
    pub content: Vec<u8>,
    pub owner: (u64, u64),
    pub mode: u32,
}

/// Builds the body of `POST /containers/create`. Fails on a value that containers don't support.
pub fn create_request(
    project: &Project,
    service: &YamlNode,
    replica: ServiceContainer<'_>,
    read: ReadFile<'_>,
) -> Result<Json, ComposeError> {
    let mut body = translate::common(service, DeployTarget::Containers);
    body["Image"] = json!(project.image(replica.service));
    body["Env"] = json!(translate::variables(&service["environment"]));
    body["AttachStdout"] = json!(true);
    body["AttachStderr"] = json!(true);
    if service["stop_grace_period"].is_present() {
        body["StopTimeout"] = json!(service["stop_grace_period"].int() / 1_000_000_000);
    }
    add_labels(&mut body["Labels"], project, service, replica);
    add_ports(&mut body, service);
    add_networks(&mut body, project, service, replica);
    let host = &mut body["HostConfig"];
    host["RestartPolicy"] = restart_policy(service)?;
    host["NanoCpus"] = json!(translate::nano_cpus(resource_limit(service, "cpus", "limits.cpus")));
    host["Ulimits"] = translate::ulimits(service);
    host["ExtraHosts"] =
        service["extra_hosts"].texts().map(|item| item.replacen('=', ":", 1)).collect();
    host["VolumesFrom"] = service["volumes_from"].to_json();
    host["Mounts"] = mounts(project, service)?;
    for text in service["tmpfs"].texts() {
        let (target, options) = text.split_once(':').unwrap_or((text, ""));
        host["Tmpfs"][target] = json!(options);
    }
    let mut options = translate::security_options(project, service, read)?;
    if options.extract_if(.., |option| option == "systempaths=unconfined").count() > 0 {
        host["MaskedPaths"] = json!([]);
        host["ReadonlyPaths"] = json!([]);
    }
    host["SecurityOpt"] = json!(options);
    for (field, key) in [
        ("weight_device", "BlkioWeightDevice"),
        ("device_read_bps", "BlkioDeviceReadBps"),
        ("device_read_iops", "BlkioDeviceReadIOps"),
        ("device_write_bps", "BlkioDeviceWriteBps"),
        ("device_write_iops", "BlkioDeviceWriteIOps"),
    ] {
        let copy =
            |item| copied_of(item, &SERVICE, &["blkio_config", field], DeployTarget::Containers);
        host[key] = service["blkio_config"][field].items().iter().map(copy).collect();
    }
    Ok(body)
}

/// The label that detects a changed service. Like Compose, it ignores the modes of `volumes_from`.
#[must_use]
pub fn config_hash(service: &YamlNode) -> String {
    let mut service = service.clone();
    for source in service.entry("volumes_from").children_mut() {
        source.value = source.text().split(':').next().unwrap_or_default().into();
    }
    hash("services", &service)
}

fn add_labels(
    labels: &mut Json,
    project: &Project,
    service: &YamlNode,
    replica: ServiceContainer<'_>,
) {
    let dependency = |(name, item): (&str, &YamlNode)| {
        format!("{name}:{}:{}", item["condition"].text(), item["restart"].is_set())
    };
    let dependencies: Vec<String> = service["depends_on"].entries().map(dependency).collect();
    for (key, value) in [
        (label::PROJECT, project.name.as_str()),
        (label::SERVICE, replica.service),
        (label::ONE_OFF, if replica.number.is_some() { "False" } else { "True" }),
        (label::HASH, &config_hash(service)),
        (label::IMAGE, replica.image_id),
        (label::DEPENDS_ON, &dependencies.join(",")),
        (label::FILES, &project.files.join(",")),
        (label::DIR, &project.dir),
        (label::VERSION, COMPOSE_VERSION),
    ] {
        labels[key] = json!(value);
    }

    // A file that is written for a stack must not lose the lists of its ports here.
    for (key, list) in service["deploy"]["labels"].entries() {
        if types::port_access::is_list_label(key) && labels[key].is_null() {
            labels[key] = json!(list.text());
        }
    }
    if (service["volumes"].is_set() || service["volumes_from"].is_set())
        && let Some(sharing) = project.data_sharing_of(replica.service)
    {
        labels[types::labels::DATA_SHARING] = json!(json!(sharing).to_string());
    }
    if let Some(number) = replica.number {
        labels[label::NUMBER] = json!(number.to_string());
    }
}

fn add_ports(body: &mut Json, service: &YamlNode) {
    for port in service["expose"].texts() {
        let key = if port.contains('/') { port.to_owned() } else { format!("{port}/tcp") };
        body["ExposedPorts"][key] = json!({});
    }
    for port in service["ports"].items() {
        let key = format!("{}/{}", port["target"].int(), port["protocol"].text());
        body["ExposedPorts"][&key] = json!({});
        let address = port["host_ip"].text();
        let published = port["published"].text();
        let binding = json!({ "HostIp": address, "HostPort": published });
        translate::push(&mut body["HostConfig"]["PortBindings"][key], binding);
    }
}

fn add_networks(
    body: &mut Json,
    project: &Project,
    service: &YamlNode,
    replica: ServiceContainer<'_>,
) {
    let links: Vec<&str> =
        replica.links.iter().map(String::as_str).chain(service["external_links"].texts()).collect();
    body["MacAddress"] = service["mac_address"].to_json();
    if service["network_mode"].is_set() {
        body["HostConfig"]["NetworkMode"] = service["network_mode"].to_json();
        body["HostConfig"]["Links"] = json!(links);
    }
    // The one of the highest priority comes last, and stays as the mode.
    for (key, settings) in translate::by_priority(service).into_iter().rev() {
        let network = project.root["networks"][key]["name"].text();
        let mut endpoint = copied_of(settings, &SERVICE, &["networks"], DeployTarget::Containers);
        // A container of `run` must not get the traffic of its service.
        let aliases = [replica.service].into_iter().chain(settings["aliases"].texts());
        let aliases = aliases.filter(|_| replica.number.is_some());
        endpoint["Aliases"] = [replica.name].into_iter().chain(aliases).collect();
        endpoint["Links"] = json!(links);
        if settings["interface_name"].is_set() {
            endpoint["DriverOpts"][INTERFACE_OPTION] = settings["interface_name"].to_json();
        }
        body["NetworkingConfig"]["EndpointsConfig"][network] = endpoint;
        body["HostConfig"]["NetworkMode"] = json!(network);
    }
}

fn restart_policy(service: &YamlNode) -> Result<Json, ComposeError> {
    let (name, count) = translate::restart(service)?;
    Ok(json!({ "Name": name, "MaximumRetryCount": if name == "on-failure" { count } else { 0 } }))
}

fn mounts(project: &Project, service: &YamlNode) -> Result<Json, ComposeError> {
    let mut all = translate::mounts(project, service, DeployTarget::Containers)?;
    for (target, _, source) in files(project, service).filter(|(.., item)| item["file"].is_set()) {
        let source = source["file"].text();
        all.push(json!({ "Type": "bind", "Source": source, "Target": target, "ReadOnly": true }));
    }
    Ok(json!(all))
}

/// Path in the container, reference and definition of each secret and config.
fn files<'a>(
    project: &'a Project,
    service: &'a YamlNode,
) -> impl Iterator<Item = (String, &'a YamlNode, &'a YamlNode)> {
    [("secrets", "/run/secrets"), ("configs", "/")].into_iter().flat_map(move |(kind, dir)| {
        service[kind].items().iter().map(move |item| {
            let target = crate::path::join(dir, translate::file_target(item));
            (target, item, &project.root[kind][item["source"].text()])
        })
    })
}

/// The files to copy into a container before each start.
///
/// # Errors
/// A variable is not set, or an owner is no number.
pub fn inline_files(
    project: &Project,
    service: &YamlNode,
) -> Result<Vec<InlineFile>, ComposeError> {
    let number = |id: &YamlNode| match id.text() {
        "" => Ok(0),
        text => text.parse().map_err(|_| id.error("uid and gid must be numbers")),
    };
    let inline = files(project, service).filter(|(.., source)| !source["file"].is_set());
    let all = inline.map(|(path, item, source)| {
        if service["read_only"].is_set() {
            return Err(
                item.error("a read-only container only supports secrets and configs from `file`")
            );
        }
        let content = translate::content(project, source, &|_| Ok(None))?;
        let owner = (number(&item["uid"])?, number(&item["gid"])?);
        Ok(InlineFile { path, content, owner, mode: translate::file_mode(item) })
    });
    all.collect()
}

/// The body that creates one of the project's `networks` or `volumes`.
#[must_use]
pub fn resource_request(project: &Project, kind: &str, key: &str) -> Json {
    let node = &project.root[kind][key];
    let mut body = translate::resource(node, kind, DeployTarget::Containers);
    let labels = &mut body["Labels"];
    labels[format!("com.docker.compose.{}", kind.trim_end_matches('s'))] = json!(key);
    labels[label::PROJECT] = json!(project.name);
    labels[label::HASH] = json!(hash(kind, node));
    labels[label::VERSION] = json!(COMPOSE_VERSION);
    body
}

const INTERFACE_OPTION: &str = "com.docker.network.endpoint.ifname";
