//! Reads and changes the cluster's settings, join tokens and keys. The CA key never leaves the
//! managers.

use std::str::FromStr;

use dispatch::{KeyLag, KeyRotationProgress};
use pki::{JoinToken, UnlockKey};
use state::{Change, Snapshot};
use types::{Cluster, ClusterSpec, ErrorCode, Fault, NodeRole};

use super::{ClusterApi, ClusterRequest};
use crate::ca::{self, SuppliedCa};

/// Tokens that let nodes join, and the address of the manager to join at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
    pub address: String,
}

/// A misspelled driver reads as the name of a plugin, and would leave every new task pending.
fn check_log_plugin(view: &Snapshot, spec: &ClusterSpec) -> Result<(), Fault> {
    let Some(name) = spec.log_driver.as_ref().and_then(|it| it.plugin()) else { return Ok(()) };
    let mut installed = view.nodes().flat_map(|node| &node.description.plugins);
    if installed
        .any(|it| it.kind == types::PluginKind::Log && types::is_same_plugin(&it.name, name))
    {
        return Ok(());
    }

    let message = format!("no node has a log driver named {name}: install its plugin first");
    Err(Fault::invalid("--log-driver", message))
}

impl ClusterRequest {
    /// Replaces the settings; `expect` is the version that the user has seen. `pools` are further
    /// pools of addresses, behind those that the cluster has. Returns a warning for the user.
    pub async fn update_cluster(
        &self,
        expect: u64,
        mut spec: ClusterSpec,
        pools: Vec<String>,
        supplied: &SuppliedCa,
    ) -> Result<Option<String>, Fault> {
        let view = self.api.snapshot();
        let known = cluster_record(&view)?;
        // Older clients don't know this setting, and leave it out.
        let log_driver = spec.log_driver.or_else(|| known.spec.log_driver.clone());
        spec.log_driver = log_driver.filter(|driver| *driver != types::LogDriver::default());

        types::validate_cluster_spec(&spec)?;
        super::floating_ips::check_new_addresses(&view, &known.spec, &spec)?;
        if spec.log_driver != known.spec.log_driver {
            check_log_plugin(&view, &spec)?;
        }

        let lock = autolock_change(spec.autolock, &known.unlock_key)?;
        let (rotation, warning) = self.change_ca(known, &mut spec, supplied).await?;
        let view = self.api.snapshot();
        let services = super::web::follow_settings(&view, &self.api.web_plan(&view), &spec)?;
        let change = Change::UpdateCluster { expect, spec: Box::new(spec) };
        let further = (!pools.is_empty()).then_some(Change::AddAddressPools(pools));
        let changes =
            [Some(change), lock, rotation, further].into_iter().flatten().chain(services).collect();
        self.write(changes).await.map(|_| warning)
    }

    /// Returns the change that starts a CA rotation, if one is asked for, and a warning.
    async fn change_ca(
        &self,
        known: &Cluster,
        spec: &mut ClusterSpec,
        supplied: &SuppliedCa,
    ) -> Result<(Option<Change>, Option<String>), Fault> {
        let api = &self.api;
        let Some(target) = ca::plan_rotation(known, (spec, supplied), api.now())? else {
            let (external_cas, warning) =
                ca::decide_external_cas(known, spec.external_cas.clone())?;
            spec.external_cas = external_cas;
            return Ok((None, warning));
        };

        if !target.is_new() {
            api.signer.try_out(&target, known, api.new_id(), api.now()).await?;
        }
        // The rotation remembers the servers of the CA that it replaces.
        spec.external_cas.retain(|it| target.uses(it));

        // An earlier rotation may have moved on during the trial.
        let view = api.snapshot();
        Ok((target.begin_rotation(cluster_record(&view)?, api.new_id(), api.now())?, None))
    }

    /// Replaces the token with which nodes join in this role.
    pub async fn rotate_join_token(&self, role: NodeRole) -> Result<(), Fault> {
        let view = self.api.snapshot();
        // The tokens that a CA rotation would switch to haven't been shown to anyone yet.
        self.write(vec![replace_current_tokens(cluster_record(&view)?, &[role])?]).await.map(drop)
    }

    /// Replaces the unlock key. Does nothing if autolock is off.
    pub async fn rotate_unlock_key(&self) -> Result<(), Fault> {
        if cluster_record(&self.api.snapshot())?.spec.autolock {
            self.write(vec![Change::SetUnlockKey(new_unlock_key()?)]).await?;
        }
        Ok(())
    }

    /// Starts a WireGuard key rotation. The previous one must have finished, because only two
    /// generations have ports.
    pub async fn rotate_network_key(&self) -> Result<(), Fault> {
        let (view, _) = self.api.read().await?;
        let expect = cluster_record(&view)?.network_key_generation;
        let progress = dispatch::key_rotation_progress(&view);
        if !progress.lags.is_empty() {
            return Err(rotation_in_progress(&view, &progress));
        }
        self.write(vec![Change::RotateNetworkKey { expect }]).await.map(drop)
    }
}

impl ClusterApi {
    /// Returns the tokens in `view`, with the address of the leader.
    ///
    /// # Errors
    /// The state is not loaded yet.
    pub fn join_tokens(&self, view: &Snapshot) -> Result<JoinTokens, Fault> {
        let cluster = cluster_record(view)?;
        let addresses = view.manager_addresses();
        Ok(JoinTokens {
            worker: cluster.worker_token.clone(),
            manager: cluster.manager_token.clone(),
            address: self
                .leader()
                .address()
                .or_else(|| addresses.into_iter().next())
                .unwrap_or_default(),
        })
    }
}

/// A new token for the same CA as `token`.
fn new_token(token: &str) -> Result<String, Fault> {
    let internal = |error: pki::TokenError| Fault::new(ErrorCode::Internal, error.to_string());
    let token = JoinToken::from_str(token).map_err(internal)?;
    Ok(JoinToken::generate(token.digest).map_err(internal)?.text().to_string())
}

/// The changes that replace the join tokens for these roles, including those that a CA rotation in
/// progress would switch to.
///
/// # Errors
/// When the system has no entropy to give.
pub fn replace_join_tokens(cluster: &Cluster, roles: &[NodeRole]) -> Result<Vec<Change>, Fault> {
    let mut changes = vec![replace_current_tokens(cluster, roles)?];
    if let Some(mut next) = cluster.ca_rotation.clone() {
        next.worker_token = next_token(roles, NodeRole::Worker, &next.worker_token)?;
        next.manager_token = next_token(roles, NodeRole::Manager, &next.manager_token)?;
        changes.push(Change::BeginCaRotation(next));
    }
    Ok(changes)
}

fn replace_current_tokens(cluster: &Cluster, roles: &[NodeRole]) -> Result<Change, Fault> {
    Ok(Change::SetJoinTokens {
        worker: next_token(roles, NodeRole::Worker, &cluster.worker_token)?,
        manager: next_token(roles, NodeRole::Manager, &cluster.manager_token)?,
    })
}

fn next_token(replaced: &[NodeRole], role: NodeRole, token: &str) -> Result<String, Fault> {
    if replaced.contains(&role) { new_token(token) } else { Ok(token.to_owned()) }
}

/// The cluster's own record.
///
/// # Errors
/// The state is not loaded yet.
pub fn cluster_record(view: &Snapshot) -> Result<&Cluster, Fault> {
    let missing = || Fault::new(ErrorCode::Unavailable, "the cluster's state is not loaded yet");
    view.cluster().map(|cluster| &**cluster).ok_or_else(missing)
}

/// Generates an autolock key.
///
/// # Errors
/// When the system has no entropy.
pub fn new_unlock_key() -> Result<String, Fault> {
    let key = UnlockKey::generate();
    let key =
        key.ok_or_else(|| Fault::new(ErrorCode::Internal, "cannot generate an unlock key"))?;
    Ok(key.text().to_string())
}

/// The change that adds or removes the unlock key when autolock is toggled.
fn autolock_change(autolock: bool, known: &str) -> Result<Option<Change>, Fault> {
    Ok(match (autolock, known.is_empty()) {
        (true, true) => Some(Change::SetUnlockKey(new_unlock_key()?)),
        (false, false) => Some(Change::SetUnlockKey(String::new())),
        _ => None,
    })
}

fn rotation_in_progress(view: &Snapshot, progress: &KeyRotationProgress) -> Fault {
    let name =
        |lag: &KeyLag| format!("{} is waiting for {}", view.node_name(lag.node), lag.waits_for);
    let mut texts: Vec<String> = progress.lags.iter().take(LAGS_NAMED_MAX).map(name).collect();
    if let more @ 1.. = progress.lags.len() - texts.len() {
        texts.push(format!("and {more} more"));
    }
    let message = format!(
        "the network encryption keys are already being rotated (generation {}): {}",
        progress.generation,
        texts.join(", ")
    );
    Fault::new(ErrorCode::FailedPrecondition, message).hint(
        "try again when these nodes are done; the rotation does not wait for nodes that are down",
    )
}

/// Nodes that a refusal names.
const LAGS_NAMED_MAX: usize = 4;
