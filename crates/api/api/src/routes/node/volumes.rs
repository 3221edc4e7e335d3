//! `/volumes`: this node's volumes, and on a manager the cluster's CSI volumes too. As in Docker, a
//! name that both have means the local volume. A volume that a container uses can't be removed.

mod prune;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;
use docker_api::{ApiRequest, ApiResult};
use interfaces::membership::MembershipView as _;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use membership::MembershipStatus;
use node::Node;
use runtime::Volume;
use serde::Deserialize;
use serde_json::{Value, json};
use types::labels::{LabelObject, respell};
use types::last_copy::DeletionPermit;
use types::volume_policy::BACKUP;
use types::{ErrorCode, Fault, Labels, PluginKind, VolumePolicy};

pub(crate) use self::prune::prune;
use super::{csi_volumes, run_to_completion, set_object_name};
use crate::server::ApiServer;

const FILTERS: &[&str] = &["dangling", "driver", "label", "name"];

pub(crate) fn to_api(node: &Node, volume: &Volume) -> Value {
    json!({
        "CreatedAt": Timestamp(volume.created_at_ms).to_string(),
        "Driver": volume.driver_name(),
        // Never Docker's `null`, which the `shoal` of earlier releases does not read.
        "Labels": volume.labels,
        "Mountpoint": node.runtime.plugin_volumes().mountpoint(volume).unwrap_or_default(),
        "Name": volume.name,
        "Options": if volume.options.is_empty() { Value::Null } else { json!(volume.options) },
        "Scope": "local",
    })
}

pub(crate) async fn list(server: ApiServer, request: ApiRequest) -> ApiResult {
    let node = Arc::clone(server.node());
    let filters = request.query.filters(FILTERS)?;
    let dangling = filters.flag("dangling")?;
    let listed = |volume: &&Volume| {
        filters.any("name", |part| volume.name.contains(part))
            && filters.any("driver", |driver| types::is_same_plugin(driver, volume.driver_name()))
            && filters.labels("label", &volume.labels)
            && dangling.is_none_or(|wanted| wanted != node.runtime.is_volume_used(&volume.name))
    };
    let (mut all, mut warnings) = node.runtime.plugin_volumes().list().await;
    let recorded = node.runtime.volumes().list().or_fault(FaultStyle::Node)?;
    let existing = recorded.into_iter().map(|volume| {
        let is_missing = warnings.is_empty() && all.iter().all(|it| it.name != volume.name);
        let plugins = node.runtime.plugin_volumes();
        async move { (!is_missing || !plugins.is_deleted(&volume).await).then_some(volume) }
    });
    let existing = futures::future::join_all(existing).await;

    // Where both have a volume of one name, this node's record decides what the name means.
    all.splice(..0, existing.into_iter().flatten());
    all.sort_by(|first, second| first.name.cmp(&second.name));
    all.dedup_by(|later, first| later.name == first.name);
    let mut volumes: Vec<Value> =
        all.iter().filter(listed).map(|item| to_api(&node, item)).collect();

    let shared = csi_volumes::list(&server, &request).await.unwrap_or_else(|fault| {
        warnings.push(format!("cannot list the cluster volumes: {fault}"));
        Vec::new()
    });
    // Scripts remove all dangling volumes, and a cluster volume may be the only copy of its data.
    let shared = shared.iter().filter(|volume| {
        filters.any("name", |part| volume.name.contains(part))
            && filters.any("driver", |driver| types::is_same_plugin(driver, &volume.driver))
            && filters.labels("label", &volume.labels)
            && dangling != Some(true)
    });
    volumes.extend(shared.map(|volume| json!(volume)));

    let warnings = Some(warnings).filter(|warnings| !warnings.is_empty());
    Ok(docker_api::json(&json!({ "Volumes": volumes, "Warnings": warnings })))
}

/// Finds a volume that this node has a record of, or that one of its plugins has.
async fn find(node: &Node, name: &str) -> Result<Volume, Fault> {
    match node.runtime.volumes().find(name).or_fault(FaultStyle::Node)? {
        Some(volume) => Ok(volume),
        None => node.runtime.plugin_volumes().search(name).await.ok_or_else(|| missing(name)),
    }
}

fn missing(name: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("get {name}: no such volume"))
}

pub(crate) async fn get(server: ApiServer, request: ApiRequest) -> ApiResult {
    let node = Arc::clone(server.node());
    let volume = match find(&node, &request.parameter).await {
        Ok(volume) => volume,
        Err(fault) if fault.code != ErrorCode::NotFound => return Err(fault),
        Err(missing) => {
            return csi_volumes::forward(&server, request).await.unwrap_or(Err(missing));
        }
    };
    describe(&node, &volume).await
}

async fn describe(node: &Node, volume: &Volume) -> ApiResult {
    let mut shown = to_api(node, volume);
    if volume.is_expiring() {
        shown["Status"] = json!({ "Retained": volume.kept });
    }
    if volume.is_from_plugin()
        && let Some((scope, status)) = node.runtime.plugin_volumes().describe(volume).await
    {
        shown["Scope"] = scope.into();
        if !status.is_empty() {
            shown["Status"] = status.into();
        }
    } else if node.runtime.plugin_volumes().is_deleted(volume).await {
        return Err(missing(&volume.name));
    }
    Ok(docker_api::json(&shown))
}

pub(crate) async fn inspect_for_leader(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    null_if_missing(match find(&node, &request.parameter).await {
        Ok(volume) => describe(&node, &volume).await,
        Err(fault) => Err(fault),
    })
}

pub(crate) async fn remove_for_leader(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let force = request.query.flag("force");
    let removed = match find(&node, &request.parameter).await {
        Ok(volume) => remove_local(node, volume, force).await,
        Err(fault) => Err(fault),
    };
    null_if_missing(removed.map(|_| docker_api::json(&true)))
}

/// To the leader, status 404 means that this node's release lacks the route.
fn null_if_missing(result: ApiResult) -> ApiResult {
    match result {
        Err(fault) if fault.code == ErrorCode::NotFound => Ok(docker_api::json(&Value::Null)),
        other => other,
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct VolumeRequest {
    name: String,
    driver: String,
    driver_opts: BTreeMap<String, String>,
    labels: Labels,
    cluster_volume_spec: Option<Value>,
}

pub(crate) async fn create(server: ApiServer, mut request: ApiRequest) -> ApiResult {
    let node = Arc::clone(server.node());
    let body = request.document().await?;
    let mut wanted: VolumeRequest = docker_api::decode_value(body.clone())?;
    set_object_name(&request, &wanted.name);
    if wanted.cluster_volume_spec.as_ref().is_some_and(|spec| !spec.is_null()) {
        return csi_volumes::create(&server, request, &body).await;
    }

    check_not_csi(&node, &wanted)?;
    if let Some(plugin) = types::volume_plugin(&wanted.driver) {
        types::validate_plugin_name("--driver", plugin)?;
    }
    // Only this node reads the request, so the cluster's format level doesn't matter.
    respell(LabelObject::Volume, &mut wanted.labels, None);
    check_policy(&node, &wanted)?;
    check_backup_key(&node, &wanted.name, &wanted.labels)?;
    let warning = docker_api::label_warning(LabelObject::Volume, &wanted.labels);

    let VolumeRequest { name, driver, driver_opts: options, labels, .. } = wanted;
    let volume = Volume { driver, options, labels, ..Volume::default() };
    let runtime = node.runtime.clone();
    let created =
        run_to_completion(async move { runtime.create_volume(&name, volume).await }).await?;
    set_object_name(&request, &created.name);
    Ok(docker_api::with_warning(docker_api::created(&to_api(&node, &created)), warning))
}

/// Without a cluster option, the request would fail as if the plugin were of the wrong kind.
fn check_not_csi(node: &Node, wanted: &VolumeRequest) -> Result<(), Fault> {
    let plugin = node.runtime.options().plugins.managed(&wanted.driver);
    let kinds = plugin.map(|plugin| plugin.kinds).unwrap_or_default();
    if kinds.contains(&PluginKind::CsiNode) && !kinds.contains(&PluginKind::Volume) {
        let fault = Fault::invalid("--driver", format!("{} is a CSI plugin", wanted.driver));
        return Err(fault.hint("to create a cluster volume, add --type mount or --type block"));
    }
    Ok(())
}

/// Refuses labels that would promise a copy or a backup which is never made.
fn check_policy(node: &Node, wanted: &VolumeRequest) -> Result<(), Fault> {
    let policy = VolumePolicy::parse(&wanted.labels)?;
    let Some(label) = policy.protection() else { return Ok(()) };
    let known = node.runtime.volumes().find(&wanted.name).ok().flatten();
    let known = known.map(|known| VolumePolicy::parse(&known.labels).ok());
    let problem = match known {
        _ if types::backup_target::requested_by(&wanted.labels).is_some() => {
            "a named target only works in the mount of a service: use its location instead"
        }
        _ if types::volume_plugin(&wanted.driver).is_some() => {
            "not supported for the volume of a plugin, which stores it itself"
        }
        _ if node.status.info_now().is_some_and(|facts| !facts.member) => {
            "volume replication and backups need a swarm: run `shoal swarm init` first"
        }
        _ if wanted.name.is_empty() => "give the volume a name",
        _ if !wanted.driver_opts.is_empty() => {
            "not supported for a volume that mounts a share or a device"
        }
        Some(known) if known != Some(policy) => {
            "the labels of an existing volume cannot be changed: set the label on the service's \
             mount"
        }
        _ => return Ok(()),
    };
    Err(Fault::invalid(label, problem))
}

/// A worker can't tell whether the password has been fetched. The managers then take no backup of
/// its volume, and report that.
pub(super) fn check_backup_key(node: &Node, volume: &str, labels: &Labels) -> Result<(), Fault> {
    match node.status.get_now() {
        MembershipStatus::Manager(cluster) if labels.contains_key(BACKUP) => {
            cluster.check_new_backup(volume)
        }
        _ => Ok(()),
    }
}

pub(crate) async fn remove(server: ApiServer, request: ApiRequest) -> ApiResult {
    let node = Arc::clone(server.node());
    let force = request.query.flag("force");
    match find(&node, &request.parameter).await {
        Ok(volume) => remove_local(node, volume, force).await,
        Err(fault) => {
            let is_missing = fault.code == ErrorCode::NotFound;
            let otherwise = if force { Ok(docker_api::no_content()) } else { Err(fault) };
            if is_missing {
                csi_volumes::forward(&server, request).await.unwrap_or(otherwise)
            } else {
                otherwise
            }
        }
    }
}

async fn remove_local(node: Arc<Node>, volume: Volume, force: bool) -> ApiResult {
    let name = &volume.name;
    if let Some(container) = node.runtime.user_of_volume(name) {
        let message = format!(
            "remove {name}: volume is in use - [{}]",
            types::container_id_for_name(&container)
        );
        return Err(Fault::new(ErrorCode::Conflict, message).hint(format!(
            "remove it from its service with `shoal service update --mount-rm`, and then remove \
             the containers that `shoal ps -a --filter volume={name}` lists, even stopped ones"
        )));
    }
    let permit = DeletionPermit::named_by_user();
    let removal = async move { node.runtime.remove_volume(&volume, force, permit).await };
    match run_to_completion(removal).await {
        // Another request may have removed it meanwhile.
        Err(fault) if !(force && fault.code == ErrorCode::NotFound) => Err(fault),
        _ => Ok(docker_api::no_content()),
    }
}

/// Removes a volume of an expired stack, unless its data may belong to anything else.
pub(crate) async fn remove_expired(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let volumes = node.runtime.volumes().list().or_fault(FaultStyle::Node)?;
    let since = request.query.number::<u64>("since")?.unwrap_or(0);
    let private = volumes.into_iter().find(|volume| {
        let stack = volume.labels.get(types::labels::STACK);
        volume.name == request.parameter
            && stack.is_some_and(|stack| stack == request.query.get("stack"))
            && volume.created_at_ms >= since
            && !access::is_shared(&volume.labels)
            && !volume.is_from_plugin()
            && volume.options.is_empty()
    });
    match private {
        Some(volume) => remove_local(node, volume, request.query.flag("force")).await,
        None => Ok(docker_api::no_content()),
    }
}
