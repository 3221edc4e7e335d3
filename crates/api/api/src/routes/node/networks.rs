//! `/networks`: combines this node's local networks with the cluster's.
//!
//! If both have a network of the same name, the name means the cluster's, and the local one is
//! reached by its ID.

mod members;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use docker_api::object::create::EndpointSettings;
use docker_api::object::{
    Connect, Disconnect, Network, NetworkContainerInfo, NetworkRequest, TunnelStatus,
};
use docker_api::{ApiRequest, ApiResult, Query, percent_encode};
use http::{HeaderMap, Method};
use serde::de::DeserializeOwned;
use serde_json::json;
use types::labels::LabelObject;
use types::{ErrorCode, Fault, FaultCause, NetworkId};

use node::Node;
use node_network::{
    ConnectSettings, NetworkContainer, NetworkFilter, NetworkView, TunnelCheckResult,
};

use super::{run_to_completion, set_object_name};
use crate::routes::cluster::networks::prune_filter;
use crate::server::ApiServer;

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

/// Forwards a request about networks to the managers and returns their answer with its headers;
/// `None` when this node is no manager.
async fn ask_cluster<T: DeserializeOwned + Default>(
    server: &ApiServer,
    question: (Method, &str),
    headers: &HeaderMap,
) -> Result<Option<(T, HeaderMap)>, Fault> {
    let Ok(cluster) = server.cluster().await else { return Ok(None) };
    let (bytes, headers) = server.ask_cluster_buffered(&cluster, question, headers).await?;
    Ok(Some((docker_api::decode_json(&bytes)?, headers)))
}

fn to_api(view: &NetworkView) -> Network {
    let network = &view.network;
    let spec = &view.network.spec;
    let mut shown = Network {
        id: network.id.for_clients(),
        created: network.created,
        scope: if network.swarm { "swarm" } else { "local" }.into(),
        containers: containers(view),
        tunnels: (network.swarm && spec.is_encrypted()).then(|| tunnels(view)),
        ..Network::from_spec(spec, &network.subnets)
    };
    for (config, subnet) in shown.ipam.config.iter_mut().zip(&network.subnets) {
        let wanted = spec.ipam.iter().find(|pool| pool.subnet == Some(subnet.net));
        let aux = wanted.into_iter().flat_map(|pool| &pool.aux);
        config.auxiliary_addresses = aux.map(|(name, at)| (name.clone(), at.to_string())).collect();
    }
    shown
}

fn containers(view: &NetworkView) -> BTreeMap<String, NetworkContainerInfo> {
    let item = |container: &NetworkContainer| {
        let address = |v6: bool| {
            let mut all = container.addresses.iter();
            all.find(|text| text.contains(':') == v6).cloned().unwrap_or_default()
        };
        let id = docker_api::object::container_id_for_name(&container.id);
        let shown = NetworkContainerInfo {
            name: container.name.clone(),
            endpoint_id: types::endpoint_id(&container.id, view.network.id),
            mac_address: container.mac.clone(),
            ipv4_address: address(false),
            ipv6_address: address(true),
        };
        (id, shown)
    };
    view.containers.iter().map(item).collect()
}

/// Only the managers know all addresses of a cluster network.
fn status(view: &NetworkView) -> Option<serde_json::Value> {
    let network = &view.network;
    let held = view.containers.iter().flat_map(|container| &container.addresses);
    let held = held.filter_map(|text| text.split('/').next()?.parse::<IpAddr>().ok());
    let held: Vec<IpAddr> = held.chain(network.reserved()).collect();
    (!network.swarm).then(|| Network::status_of(&network.subnets, &held))
}

/// Docker returns 403 for the conflicts of local networks. A taken name is the exception.
fn forbidden(fault: Fault) -> Fault {
    match fault.code {
        ErrorCode::Conflict => Fault { code: ErrorCode::PermissionDenied, ..fault },
        _ => fault,
    }
}

/// From this node to the others, in the order of their names.
fn tunnels(view: &NetworkView) -> Vec<TunnelStatus> {
    let tunnel = |to: &TunnelCheckResult| TunnelStatus {
        node_id: to.node.to_string(),
        name: to.name.clone(),
        ip: to.address.to_string(),
        ..TunnelStatus::from(to.check.clone())
    };
    let mut tunnels: Vec<TunnelStatus> = view.tunnels.iter().map(tunnel).collect();
    tunnels.sort_by(|a, b| (&a.name, &a.node_id).cmp(&(&b.name, &b.node_id)));
    tunnels
}

pub(crate) async fn list(server: ApiServer, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(FILTERS)?;
    let own = NetworkFilter {
        ids: filters.values("id").to_vec(),
        names: filters.values("name").to_vec(),
        drivers: filters.values("driver").to_vec(),
        labels: filters.pairs("label"),
        scopes: filters.values("scope").to_vec(),
        types: filters.values("type").to_vec(),
        dangling: filters.flag("dangling")?,
    };
    let here = server.node().network.list(&own);
    let mut networks: Vec<Network> = here.iter().map(to_api).collect();
    let query = percent_encode(request.query.get("filters"));
    let path = format!("/networks?filters={query}");
    let there = ask_cluster::<Vec<Network>>(&server, (Method::GET, &path), request.headers());
    let (there, headers) = match there.await? {
        Some((there, headers)) => (Some(there), headers),
        None => (None, HeaderMap::new()),
    };
    if let Some(there) = there {
        // For cluster networks, the manager's list is authoritative.
        networks.retain(|network| network.scope != "swarm");
        networks.extend(there);
    }
    networks.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    let mut response = docker_api::json(&networks);
    let age = headers.into_iter().filter_map(|(name, value)| Some((name?, value)));
    response.headers_mut().extend(age.filter(|(name, _)| name.as_str().starts_with("shoal-")));
    Ok(response)
}

/// A network that a reference resolved to.
enum KnownNetwork {
    Local(Network),
    /// A cluster network, with this node's view of it.
    Cluster(Network),
}

/// A name that the cluster has is the cluster's; an id is whose it is.
async fn find(
    server: &ApiServer,
    (name, query): (&str, &Query),
    headers: &HeaderMap,
) -> Result<KnownNetwork, Fault> {
    let scope = query.get("scope");
    let verbose = query.strict_flag("verbose")?;
    let here = server.node().network.get(name).await;
    let path = format!("/networks/{}?verbose={verbose}", percent_encode(name));
    let there = ask_cluster::<Network>(server, (Method::GET, &path), headers).await;
    let here = match here {
        Ok(view) => {
            let mut shown = Network { status: status(&view), ..to_api(&view) };
            if verbose && view.network.swarm {
                shown.services = members::services(&server.node().network, &view.network);
            }
            Some(shown)
        }
        Err(fault) if fault.code == ErrorCode::NotFound => None,
        Err(fault) => return Err(fault),
    };
    // Docker's CLI looks up the networks of a service with this scope, including `host`.
    let is_for_services = |network: &Network| {
        scope == "swarm" && NetworkId::from_predefined_name(&network.name).is_some()
    };
    let here = here
        .filter(|network| scope.is_empty() || network.scope == scope || is_for_services(network));
    let there = match there {
        Ok(there) => there
            .map(|(network, _)| network)
            .filter(|network| scope.is_empty() || network.scope == scope),
        Err(fault) if fault.code == ErrorCode::NotFound => None,
        Err(_) if here.as_ref().is_some_and(|here| here.scope == "local") => None,
        Err(fault) => return Err(fault),
    };
    match (here, there) {
        (Some(here), None) => Ok(KnownNetwork::Local(here)),
        (here, Some(mut there)) => {
            let is_own = |here: &Network| {
                here.scope == "local"
                    && (here.id == name
                        || (!there.name.eq_ignore_ascii_case(name) && there.id != name))
            };
            if let Some(here) = here {
                let is_named =
                    |item: &Network| item.id == name || item.name.eq_ignore_ascii_case(name);
                if here.id != there.id && !is_named(&here) && !is_named(&there) {
                    let message = format!("network {name} is ambiguous (2 matches found)");
                    return Err(Fault::new(ErrorCode::Invalid, message));
                }
                if is_own(&here) {
                    return Ok(KnownNetwork::Local(here));
                }
                if here.id == there.id {
                    there.containers = here.containers;
                    there.tunnels = here.tunnels;
                }
            }
            Ok(KnownNetwork::Cluster(there))
        }
        (None, None) => Err(Fault::new(ErrorCode::NotFound, format!("network {name} not found"))),
    }
}

pub(crate) async fn get(server: ApiServer, request: ApiRequest) -> ApiResult {
    server.node().network.prepare_for_inspect(&request.parameter).await;
    let found = find(&server, (&request.parameter, &request.query), request.headers()).await?;
    let (KnownNetwork::Local(network) | KnownNetwork::Cluster(network)) = found;
    Ok(docker_api::json(&network))
}

pub(crate) async fn create(server: ApiServer, mut request: ApiRequest) -> ApiResult {
    let mut wanted: NetworkRequest = request.json().await?;
    set_object_name(&request, &wanted.name);
    let node = Arc::clone(server.node());
    if wanted.is_cluster_scoped() {
        let cluster = server.cluster().await?;
        // Docker's message. The node itself rejects the opposite conflict.
        let known = node.network.get(&wanted.name).await.ok();
        let known = known.map(|view| to_api(&view));
        let is_same = |own: &Network| own.name.eq_ignore_ascii_case(&wanted.name);
        if known.is_some_and(|own| own.scope == "local" && is_same(&own)) {
            return Err(types::network_name_taken(&wanted.name));
        }
        let question = (Method::POST, "/networks/create");
        let body = docker_api::json(&wanted).into_body();
        return server.ask_cluster(&cluster, question, body, request.headers()).await;
    }

    wanted.apply_default_families(node.network.defaults());
    let mut warnings = wanted.normalize();
    warnings.extend(docker_api::label_warnings(LabelObject::Network, &wanted.labels));
    let warning = warnings.join("; ");
    let spec = wanted.spec()?;
    let name = spec.name.clone();
    let driver = spec.driver_name().to_owned();
    let id = run_to_completion(async move {
        let created = node.attacher.create_network(spec).await;
        created.map_err(|fault| match fault.cause {
            FaultCause::LocalNetworkExists => fault,
            _ => forbidden(fault),
        })
    })
    .await?
    .to_string();
    emit(&server, "create", &id, (&name, &driver));
    Ok(docker_api::created(&json!({ "Id": id, "Warning": warning })))
}

pub(crate) async fn remove(server: ApiServer, request: ApiRequest) -> ApiResult {
    match find(&server, (&request.parameter, &request.query), request.headers()).await? {
        KnownNetwork::Local(network) => {
            let message =
                |name: &str| format!("{name} is a pre-defined network and cannot be removed");
            if NetworkId::from_predefined_name(&network.name).is_some() {
                return Err(Fault::new(ErrorCode::PermissionDenied, message(&network.name)));
            }
            let node = Arc::clone(server.node());
            let id = network.id.clone();
            run_to_completion(async move { node.network.remove(&id).await.map_err(forbidden) })
                .await?;
            emit(&server, "destroy", &network.id, (&network.name, &network.driver));
            Ok(docker_api::no_content())
        }
        KnownNetwork::Cluster(network) => {
            let path = format!("/networks/{}", network.id);
            let question = (Method::DELETE, path.as_str());
            let body = docker_api::Body::default();
            let cluster = server.cluster().await?;
            server.ask_cluster(&cluster, question, body, request.headers()).await
        }
    }
}

/// If the cluster doesn't know a network but this node has it locally, returns Docker's message for
/// that.
pub(crate) fn explain_local_network(node: &Node, fault: Fault) -> Fault {
    let name = &fault.subject;
    let is_local = fault.cause == FaultCause::ServiceNetworkMissing
        && matches!(node.network.find(name), Ok(node_network::KnownNetwork::Local(_)));
    if !is_local {
        return fault;
    }

    let message = format!(
        "The network {name} cannot be used with services. Only networks scoped to the swarm can be \
         used, such as those created with the overlay driver."
    );
    Fault::invalid("--network", message)
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PruneReport {
    networks_deleted: Vec<String>,
}

pub(crate) async fn prune(server: ApiServer, request: ApiRequest) -> ApiResult {
    let filter = prune_filter(&request.query, server.node().now())?;
    let node = Arc::clone(server.node());
    let before = node.network.list(&NetworkFilter::default());
    let mut names = run_to_completion(async move { node.network.prune(&filter).await }).await?;
    for gone in before.iter().map(to_api).filter(|item| names.contains(&item.name)) {
        emit(&server, "destroy", &gone.id, (&gone.name, &gone.driver));
    }
    server.node().events.pruned("network", 0);
    let path = format!("/networks/prune?filters={}", percent_encode(request.query.get("filters")));
    let there =
        ask_cluster::<PruneReport>(&server, (Method::POST, &path), request.headers()).await?;
    names.extend(there.into_iter().flat_map(|(pruned, _)| pruned.networks_deleted));
    let report = PruneReport { networks_deleted: names };
    Ok(docker_api::pruned(&request, &report.networks_deleted, &report))
}

/// Resolves a container reference to the name that the network layer uses.
fn container(node: &Node, text: &str) -> String {
    super::containers::find(node, text).map_or_else(|_| text.to_owned(), |found| found.id)
}

/// Emits an event for a local network. The managers emit those of cluster networks.
fn emit(server: &ApiServer, action: &str, id: &str, (name, driver): (&str, &str)) {
    server.node().events.emit("network", action, id, &[("name", name), ("type", driver)]);
}

/// The body of `connect`, with all that a standalone container can have.
#[derive(Default, serde::Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ConnectStandalone {
    endpoint_config: EndpointSettings,
}

pub(crate) async fn connect(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let body = request.document().await?;
    let Connect { container: name, endpoint_config } = docker_api::decode_value(body.clone())?;
    let network = request.parameter;
    let id = container(&node, &name);
    let connected = run_to_completion(async move {
        if let Some(container) = node.containers.get(&id) {
            let ConnectStandalone { endpoint_config } = docker_api::decode_value(body)?;
            return node.containers.connect(&container, &network, endpoint_config).await;
        }
        endpoint_config.reject_unsupported()?;
        let addresses = endpoint_config.ipam_config;
        let aliases = endpoint_config.aliases;
        let options =
            ConnectSettings::parse(&addresses.ipv4_address, &addresses.ipv6_address, aliases)?;
        node.attacher.connect_network(&node.runtime, &network, &id, options).await
    });
    connected.await.map(|()| docker_api::empty())
}

pub(crate) async fn disconnect(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let Disconnect { container: name, force } = request.json().await?;
    let network = request.parameter;
    let id = container(&node, &name);
    let disconnected = run_to_completion(async move {
        match node.containers.get(&id) {
            Some(container) => node.containers.disconnect(&container, &network).await,
            None => {
                // `force` only excuses a container that is gone.
                if force
                    && let Err(fault) = node.attacher.resolve_network(&network).await
                    && fault.code == ErrorCode::NotFound
                {
                    return Err(fault);
                }
                node.attacher.disconnect_network(&network, &id, force).await
            }
        }
    });
    disconnected.await.map(|()| docker_api::empty())
}
