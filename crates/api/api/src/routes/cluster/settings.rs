//! The managers' part of `/swarm`: cluster settings, join tokens and keys. The CA key is never
//! returned.

use docker_api::object::{
    JoinTokens, KeyLag, KeyRotationStatus, ObjectVersion, Swarm, SwarmSpec, UnlockKey,
};
use docker_api::{ApiRequest, ApiResult};
use manager::api::cluster_record;
use manager::{ClusterRequest, SuppliedCa};
use state::Snapshot;
use types::labels::{LabelObject, respell};
use types::{ErrorCode, Fault, NodeRole};

use super::objects;

pub(crate) async fn get(cluster_request: ClusterRequest, _: ApiRequest) -> ApiResult {
    let cluster = cluster_record(&cluster_request.view)?;
    let tokens = cluster_request.api.join_tokens(&cluster_request.view)?;
    Ok(docker_api::json(&Swarm {
        join_tokens: Some(JoinTokens { worker: tokens.worker, manager: tokens.manager }),
        join_address: tokens.address,
        floating_ips: cluster_request.api.floating_ips(&cluster_request.view),
        spec: (&cluster.spec).into(),
        ..to_api(cluster)
    }))
}

/// Leaves out the join tokens, and the options of the log driver and the external CAs, which may
/// contain a password.
pub(crate) fn to_api(cluster: &types::Cluster) -> Swarm {
    let mut spec = SwarmSpec::from(&cluster.spec);
    spec.task_defaults.log_driver.iter_mut().for_each(|driver| driver.options.clear());
    spec.ca_config.external_cas.iter_mut().for_each(|ca| ca.options.clear());

    Swarm {
        id: cluster.id.to_string(),
        version: ObjectVersion { index: cluster.meta.spec_version },
        created_at: cluster.meta.created,
        updated_at: cluster.meta.updated,
        spec,
        tls_info: objects::root(cluster),
        root_rotation_in_progress: cluster.ca_rotation.is_some(),
        root_rotation_phase: cluster.ca_phase().map_or("", types::CaPhase::name).to_owned(),
        default_addr_pool: cluster.address_pools.clone(),
        subnet_size: cluster.address_pool_mask,
        data_path_port: cluster.data_path_port,
        encryption_ports: cluster.encryption_ports.to_vec(),
        network_key_generation: cluster.network_key_generation,
        format_level: cluster.format_level,
        ..Swarm::default()
    }
}

pub(crate) async fn update(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let spec_version = request.query.version("swarm")?;
    let rotate_worker = request.query.strict_flag("rotateWorkerToken")?;
    let rotate_manager = request.query.strict_flag("rotateManagerToken")?;
    let rotate_unlock_key = request.query.strict_flag("rotateManagerUnlockKey")?;
    let add_address_pools = request.query.all("addAddrPool").map(str::to_owned).collect();
    let spec: SwarmSpec = request.json().await?;
    if !matches!(spec.name.as_str(), "" | "default") {
        let message =
            "invalid Name \"".to_owned() + &spec.name + "\": swarm spec must be named \"default\"";
        return Err(Fault::new(ErrorCode::Invalid, message));
    }
    let known = cluster_record(&cluster.view)?;
    spec.reject_unsupported()?;
    let ca = SuppliedCa {
        certificate: spec.ca_config.signing_ca_cert.clone(),
        key: spec.ca_config.signing_ca_key.clone(),
    };
    let mut spec = spec.to_spec(&known.spec);
    respell(LabelObject::Cluster, &mut spec.labels, Some(&known.spec.labels));
    let ignored = docker_api::label_warning(LabelObject::Cluster, &spec.labels);
    refresh_snapshots(&mut request).await;
    let warning = cluster.update_cluster(spec_version, spec, add_address_pools, &ca).await?;
    for (wanted, role) in [(rotate_worker, NodeRole::Worker), (rotate_manager, NodeRole::Manager)] {
        if wanted {
            cluster.rotate_join_token(role).await?;
        }
    }
    if rotate_unlock_key {
        cluster.rotate_unlock_key().await?;
    }
    refresh_snapshots(&mut request).await;
    Ok(docker_api::with_warning(docker_api::with_warning(docker_api::empty(), ignored), warning))
}

/// The leader's snapshots follow a new unlock key, and precede a new CA.
async fn refresh_snapshots(request: &mut ApiRequest) {
    const PATIENCE: std::time::Duration = std::time::Duration::from_secs(5);
    let Ok(membership) = super::cluster_backup::membership(request) else { return };
    let refreshed = tokio::spawn(async move { membership.refresh_snapshots().await });
    let _ = tokio::time::timeout(PATIENCE, refreshed).await;
}

/// Empty when managers are not locked.
pub(crate) async fn unlock_key(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let unlock_key = cluster_record(&cluster.view)?.unlock_key.clone();
    Ok(docker_api::json(&UnlockKey { unlock_key }))
}

fn progress(view: &Snapshot) -> ApiResult {
    let progress = dispatch::key_rotation_progress(view);
    let lag = |lag: &dispatch::KeyLag| KeyLag {
        node_id: lag.node.to_string(),
        name: view.node_name(lag.node),
        waits_for: lag.waits_for.clone(),
    };
    Ok(docker_api::json(&KeyRotationStatus {
        generation: progress.generation,
        live: progress.live as u32,
        away: progress.down as u32,
        lags: progress.lags.iter().map(lag).collect(),
    }))
}

pub(crate) async fn network_key(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    progress(&cluster.view)
}

pub(crate) async fn rotate_network_key(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    cluster.rotate_network_key().await?;
    progress(&cluster.api.snapshot())
}
