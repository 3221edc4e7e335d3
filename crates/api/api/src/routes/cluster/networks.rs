//! `/networks`, for cluster networks. The receiving node adds its local networks.
//!
//! As with Docker's overlay networks, inspecting a network shows its peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;
use docker_api::object::{self, NetworkPeer, NetworkRequest, NetworkService, NetworkTask};
use docker_api::{ApiRequest, ApiResult, Filters, Query};
use manager::ClusterRequest;
use manager::api::{self, data_path_address, find, with_prefix};
use serde_json::json;
use state::Snapshot;
use types::labels::LabelObject;
use types::{Attachment, ErrorCode, Fault, Network, PortSpec, PruneFilter};

use super::objects;
use crate::server::set_object_name;
use crate::viewer;

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];
const PRUNE_FILTERS: &[&str] = &["label", "label!", "until"];

pub(crate) async fn list(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(FILTERS)?;
    let dangling = filters.flag("dangling")?;
    let listed = |network: &&Arc<Network>| {
        is_listed(&filters, network)
            && filters.labels(
                "label",
                &viewer::resource_labels_for(&cluster.caller, &network.spec.labels),
            )
            && crate::token_access::is_visible_or_shared(&cluster.caller, &network.spec.labels)
            && dangling.is_none_or(|wanted| wanted != cluster.view.is_network_used(network.id))
    };
    let shown = |network: &Arc<Network>| for_caller(&cluster, network);
    let networks: Vec<_> = cluster.view.networks().filter(listed).map(shown).collect();
    Ok(docker_api::list(networks.into_iter()))
}

fn is_listed(filters: &Filters, network: &Network) -> bool {
    filters.prefix("id", &network.id.to_string())
        && filters.any("name", |part| network.spec.name.contains(part))
        && filters.exact("driver", network.spec.driver_name())
        && filters.exact("scope", "swarm")
        // Docker counts the ingress network as a custom network.
        && filters.exact("type", "custom")
}

fn for_caller(cluster: &ClusterRequest, network: &Network) -> object::Network {
    let labels = viewer::resource_labels_for(&cluster.caller, &network.spec.labels).into_owned();
    object::Network { labels, ..objects::network(network) }
}

pub(crate) async fn get(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let network = find::network(&cluster.view, &request.parameter)?;
    let mut shown = for_caller(&cluster, network);
    shown.peers = cluster.api.peers(&cluster.view, network).into_iter().map(peer).collect();
    let held: Vec<_> = cluster.view.addresses_on_network(network.id).collect();
    shown.status = Some(object::Network::status_of(&network.subnets, &held));
    if request.query.strict_flag("verbose")? {
        shown.services = services(&cluster.view, network);
        // Other stacks may share the network.
        shown.services.retain(|name, _| {
            let stack = cluster.view.service_by_name(name).and_then(|it| it.spec.stack());
            access::allows(&cluster.caller, types::Permission::View, stack)
        });
    }
    Ok(docker_api::json(&shown))
}

fn peer(peer: api::NetworkPeer) -> NetworkPeer {
    NetworkPeer {
        name: peer.name,
        ip: peer.address,
        node_id: peer.node.to_string(),
        tasks: peer.tasks,
        health: if peer.problems.is_empty() { "healthy" } else { "unhealthy" }.into(),
        problems: peer.problems,
        encryption: peer.encryption.as_ref().map(object::keys_of),
    }
}

/// Docker's clients expect a plain address here.
fn without_prefix_length(address: &str) -> String {
    address.split('/').next().unwrap_or_default().to_owned()
}

/// By name, each with its tasks.
fn services(view: &Snapshot, network: &Network) -> BTreeMap<String, NetworkService> {
    let addresses =
        |held: Option<&Attachment>| held.map(|held| with_prefix(network, held)).unwrap_or_default();
    let mut services: BTreeMap<String, NetworkService> = BTreeMap::new();
    for service in view.services_on_network(network.id) {
        let vips = addresses(service.virtual_addresses().find(|vip| vip.network == network.id));
        let port =
            |port: &PortSpec| format!("Target: {}, Publish: {}", port.target, port.published);
        let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports).map(port);
        let vip = vips.first().map(|vip| without_prefix_length(vip)).unwrap_or_default();
        let shown = NetworkService { vip, vips, ports: ports.collect(), ..Default::default() };
        services.insert(service.spec.name.clone(), shown);
    }
    for task in view.tasks_on_network(network.id) {
        let Some(service) = view.service(task.service) else { continue };
        let own = addresses(task.held_network().find(|item| item.network == network.id));
        let node = view.node_of(task);
        let address = node.map_or_else(String::new, |node| data_path_address(node));
        let host = node.map_or_else(String::new, |node| node.hostname().to_owned());
        let shown = NetworkTask {
            name: find::task_name(view, task),
            endpoint_id: task.id.to_string(),
            endpoint_ip: own.first().map(|at| without_prefix_length(at)).unwrap_or_default(),
            info: BTreeMap::from([("Host IP".to_owned(), address), ("Node".to_owned(), host)]),
        };
        services.entry(service.spec.name.clone()).or_default().tasks.push(shown);
    }
    services
}

pub(crate) async fn create(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let wanted: NetworkRequest = request.json().await?;
    set_object_name(&request, &wanted.name);
    let (id, warnings) = store(&cluster, wanted).await?;
    Ok(docker_api::created(&json!({ "Id": id.to_string(), "Warning": warnings.join("; ") })))
}

/// Creates the network, and returns its ID and the warnings.
pub(crate) async fn store(
    cluster: &ClusterRequest,
    mut wanted: NetworkRequest,
) -> Result<(types::NetworkId, Vec<String>), Fault> {
    let mut warnings = wanted.normalize();
    warnings.extend(docker_api::label_warnings(LabelObject::Network, &wanted.labels));
    Ok((cluster.create_network(wanted.spec()?).await?, warnings))
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let id = find::network(&cluster.view, &request.parameter)?.id;
    cluster.remove_network(id).await.map_err(|fault| match fault.code {
        // Docker's status for a network that is in use.
        ErrorCode::Conflict => Fault { code: ErrorCode::FailedPrecondition, ..fault },
        _ => fault,
    })?;
    let warning = cluster.lost_releases_warning(|task| task.is_on_network(id));
    Ok(docker_api::with_warning(docker_api::no_content(), warning))
}

/// Parses the filters that select unused networks, for both cluster and local ones.
pub(crate) fn prune_filter(query: &Query, now: Timestamp) -> Result<PruneFilter, Fault> {
    let filters = query.filters(PRUNE_FILTERS)?;
    Ok(PruneFilter {
        until: docker_api::until_filter(&filters, now)?.unwrap_or_default(),
        labels: filters.pairs("label"),
        not_labels: filters.pairs("label!"),
    })
}

pub(crate) async fn prune(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let filter = prune_filter(&request.query, cluster.api.now())?;
    let names = cluster.prune_networks(&filter).await?;
    Ok(docker_api::json(&json!({ "NetworksDeleted": names })))
}
