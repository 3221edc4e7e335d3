//! The routes that change this node's membership: init, join, leave, unlock, a new address and the
//! host's shutdown. Each completes even if the client disconnects.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use docker_api::object::{
    InitRequest, JoinRequest, NodeAddress, StoppedNode, SwarmSpec, UnlockKey,
};
use docker_api::{ApiRequest, ApiResult, Body};
use http::Response;
use manager::api::cluster_record;
use types::labels::{LabelObject, respell};
use types::{Availability, Caller, ClusterSpec, ErrorCode, Fault, NodeId, NodeSpec};

use membership::{InitOptions, JoinOptions};
use node::Node;

use super::run_to_completion;
use crate::caller::caller_of;
use crate::server::cluster_of;

pub(crate) async fn init(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let init: InitRequest = request.json().await?;
    if init.listen_addr.is_empty() {
        let message = "rpc error: code = InvalidArgument desc = invalid ListenAddr \"\": use an \
                       address such as 0.0.0.0:2377";
        return Err(Fault::new(ErrorCode::Invalid, message));
    }
    init.spec.reject_unsupported()?;
    let ca = &init.spec.ca_config;
    if !ca.signing_ca_cert.is_empty() || !ca.signing_ca_key.0.is_empty() {
        let message = "create the swarm first, and then set its CA with `shoal swarm ca --rotate`";
        return Err(Fault::invalid("SigningCACert", message));
    }
    let unused = ca.external_cas.first().filter(|_| !init.force_new_cluster);
    let warning = unused.map(types::ExternalCa::unused_warning);
    check_addresses(&init.advertise_addr, &init.data_path_addr)?;
    let mut wanted = init.spec;
    wanted.encryption_config.auto_lock_managers |= init.auto_lock_managers;
    let fresh = init.force_new_cluster;
    let mut spec = wanted.clone().to_spec(&ClusterSpec::default());
    respell(LabelObject::Cluster, &mut spec.labels, None);
    let caller = caller_of(request.extensions());
    let options = InitOptions {
        listen_addr: init.listen_addr,
        advertise_addr: init.advertise_addr,
        data_path_addr: init.data_path_addr,
        data_path_port: init.data_path_port,
        address_pools: init.default_addr_pool,
        address_pool_mask: init.subnet_size,
        availability: init.availability,
        spec,
        encryption_ports: init.encryption_ports,
        force_new_cluster: fresh,
        accept_loss: init.accept_loss,
    };
    let availability = options.availability;
    let membership = Arc::clone(&node.membership);
    let created = run_to_completion(async move {
        let created = node.membership.init(options).await?;
        if fresh {
            change_settings(&node, wanted, &caller).await?;
            change_availability(&node, created.node, availability, &caller).await?;
        }
        Ok(created)
    });
    let created = created.await?;
    let response = docker_api::json(&created.node.to_string());
    let forwarding = membership.forwarding_warning().map(label_warning);
    Ok(with_warnings(response, [created.warning, warning, forwarding].into_iter().flatten()))
}

fn label_warning(text: String) -> String {
    format!("WARNING: {text}")
}

/// A response has a single header for all its warnings.
fn with_warnings(response: Response<Body>, all: impl Iterator<Item = String>) -> Response<Body> {
    docker_api::with_warning(response, all.reduce(|text, next| format!("{text} {next}")))
}

/// A cluster that is recreated already has settings, so the request only overrides them.
async fn change_settings(node: &Node, wanted: SwarmSpec, by: &Caller) -> Result<(), Fault> {
    let deadline = tokio::time::Instant::now() + LEADER_TIMEOUT;
    loop {
        let changed = change_once(node, wanted.clone(), by).await;
        match changed {
            Err(fault) if tokio::time::Instant::now() < deadline => {
                tracing::debug!(%fault, "cannot change the new cluster's settings yet; retrying");
                tokio::time::sleep(LEADER_POLL).await;
            }
            changed => return changed,
        }
    }
}

/// Clients send `active` if the user has named none, so that leaves the node as it is.
async fn change_availability(
    node: &Node,
    id: NodeId,
    availability: Availability,
    by: &Caller,
) -> Result<(), Fault> {
    if availability == Availability::Active {
        return Ok(());
    }

    let cluster = cluster_of(node).await?;
    let request = cluster.request(cluster.snapshot(), by.clone());
    let Some(known) = request.view.node(id) else { return Ok(()) };
    let spec = NodeSpec { availability, ..known.spec.clone() };
    request.update_node(id, known.meta.spec_version, spec).await
}

async fn change_once(node: &Node, wanted: SwarmSpec, by: &Caller) -> Result<(), Fault> {
    let cluster = cluster_of(node).await?;
    let cluster_request = cluster.request(cluster.snapshot(), by.clone());
    let known = cluster_record(&cluster_request.view)?;
    let mut spec = wanted.merge_into(&known.spec);
    // This follows the merge, because a value such as `off` is stored by removing its label.
    respell(LabelObject::Cluster, &mut spec.labels, Some(&known.spec.labels));
    if spec == known.spec {
        return Ok(());
    }
    let version = known.meta.spec_version;
    cluster_request.update_cluster(version, spec, Vec::new(), &Default::default()).await.map(drop)
}

/// How long the node may take to lead its new cluster.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
const LEADER_POLL: Duration = Duration::from_millis(100);

/// Advertised addresses must identify a single host. The messages are Docker's.
pub(crate) fn check_addresses(advertise: &str, data_path: &str) -> Result<(), Fault> {
    let is_any = |text: &str| {
        let address = text.parse::<SocketAddr>().map(|at| at.ip()).or_else(|_| text.parse());
        address.is_ok_and(|address: IpAddr| address.is_unspecified())
    };
    let wrong = |field, name: &str| {
        let message = format!("{name} address must be a non-zero IP address or network interface");
        Err(Fault::invalid(field, message))
    };
    match () {
        () if is_any(advertise) => wrong("--advertise-addr", "advertise"),
        () if is_any(data_path) => wrong("--data-path-addr", "data path"),
        () => Ok(()),
    }
}

pub(crate) async fn join(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let join: JoinRequest = request.json().await?;
    check_addresses(&join.advertise_addr, &join.data_path_addr)?;
    let options = JoinOptions {
        token: join.join_token,
        remotes: join.remote_addrs,
        listen_addr: join.listen_addr,
        advertise_addr: join.advertise_addr,
        data_path_addr: join.data_path_addr,
        availability: join.availability,
    };
    let joined = run_to_completion(async move { node.membership.join(options).await }).await?;
    Ok(with_warnings(docker_api::empty(), joined.warnings.into_iter().map(label_warning)))
}

pub(crate) async fn set_address(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let advertise = request.query.get("advertise-addr").to_owned();
    let data_path = request.query.get("data-path-addr").to_owned();
    check_addresses(&advertise, &data_path)?;
    let membership = Arc::clone(&node.membership);
    let moved = async move { membership.set_address(&advertise, &data_path).await };
    let response =
        docker_api::json(&NodeAddress { address: run_to_completion(moved).await?.to_string() });
    Ok(docker_api::with_warning(response, node.membership.forwarding_warning().map(label_warning)))
}

pub(crate) async fn confirm_host(node: Arc<Node>, _: ApiRequest) -> ApiResult {
    run_to_completion(async move { node.membership.confirm_machine().await }).await?;
    Ok(docker_api::empty())
}

/// Stops the standalone containers and then the tasks, even if some of the former fail to stop.
pub(crate) async fn stop_everything(node: Arc<Node>, _: ApiRequest) -> ApiResult {
    let is_member = run_to_completion(async move {
        let containers = node.containers.halt_all().await;
        let tasks = node.membership.halt_tasks().await;
        // Plugins stop last, because stopping the others needs them.
        let plugins = node.plugins.halt().await;
        containers.and(plugins).and(tasks)
    });
    Ok(docker_api::json(&StoppedNode { in_cluster: is_member.await? }))
}

pub(crate) async fn leave(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let force = request.query.flag("force");
    let kept = run_to_completion(async move { node.membership.leave(force).await }).await?;
    let note = kept.map(|dir| {
        let dir = dir.display();
        format!("NOTE: {dir} keeps snapshots of the cluster, with its secrets, for a week.")
    });
    Ok(docker_api::with_warning(docker_api::empty(), note))
}

pub(crate) async fn unlock(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let UnlockKey { unlock_key } = request.json().await?;
    run_to_completion(async move { node.membership.unlock(&unlock_key).await }).await?;
    Ok(docker_api::empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wildcard_address_cannot_be_advertised() {
        assert_eq!(check_addresses("eth0", "10.0.0.1"), Ok(()));
        for (advertise, data_path, field) in [
            ("0.0.0.0:2377", "", "--advertise-addr"),
            ("::", "", "--advertise-addr"),
            ("10.0.0.1", "0.0.0.0", "--data-path-addr"),
        ] {
            assert_eq!(check_addresses(advertise, data_path).unwrap_err().field, field);
        }
    }
}
