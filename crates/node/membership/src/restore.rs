//! Exports the cluster state, restores it after the loss of all managers, and lets nodes rejoin.
//!
//! Containers keep running. A cluster that still has a leader is never split in two.

use std::sync::Arc;
use std::time::Duration;

use agent::TaskDb;
use anyhow::Result;
use interfaces::Clock as _;
use manager::ClusterApi;
use pki::files::StoredIdentity;
use pki::{DataKey, NodeKey, NodeTls, UnlockKey};
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use types::{Availability, ErrorCode, Fault, NodeId, NodeRole};

use crate::checks::{add_default_ports, check_joined_ports, check_not_member};
use crate::swarm_dir::MemberSettings;
use crate::{
    JOIN_TIMEOUT, JoinOptions, Member, Membership, address, internal, join_timed_out, leader_calls,
    stop_member, unlock,
};

/// How long to wait for a manager to name the leader. A lost manager uses all of this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns an encrypted backup of the cluster, from a state that a quorum has confirmed.
///
/// # Errors
/// Fails if the key is invalid or this manager isn't the leader.
pub async fn export_cluster(cluster: &ClusterApi, key: &str) -> Result<Vec<u8>, Fault> {
    let key = parse_key(key)?;
    let now = cluster.now();
    let (view, freshness) = cluster.read().await?;
    if freshness != manager::Freshness::CURRENT {
        return Err(manager::not_leader(None));
    }
    let file = tokio::task::spawn_blocking(move || store::export::export(&view, &key, now)).await;
    file.ok().flatten().ok_or_else(|| Fault::new(ErrorCode::Internal, "cannot encrypt the backup"))
}

pub(crate) fn parse_key(text: &str) -> Result<DataKey, Fault> {
    let key: UnlockKey = text
        .parse()
        .map_err(|_| Fault::invalid("key", "enter the whole line that starts with SWMKEY-1-"))?;
    Ok(key.to_data_key())
}

impl Membership {
    /// Restores a cluster from a backup file, with this node as its only manager. The file's key
    /// replaces the join token. Returns `true` if the nodes know this manager's address.
    pub async fn restore(
        self: &Arc<Self>,
        request: JoinOptions,
        file: Vec<u8>,
    ) -> Result<bool, Fault> {
        let mut active = self.change().await;
        check_not_member(&active)?;
        let key = parse_key(&request.token)?;
        let read = tokio::task::spawn_blocking(move || store::export::import(file, &key)).await;
        let view = read
            .map_err(|error| internal(&error.into()))?
            .map_err(|error| Fault::invalid("FILE", error.to_string()))?;
        let addresses =
            address::read(&request.listen_addr, &request.advertise_addr, &request.data_path_addr)
                .await?;
        let own = addresses.advertise.to_string();
        let managers: Vec<String> =
            view.nodes().filter_map(|node| Some(node.manager.clone()?.address)).collect();
        let cluster = manager::api::cluster_record(&view)?;
        let path = u16::try_from(cluster.data_path_port).ok();
        check_joined_ports(&path.into_iter().chain(cluster.encryption_ports).collect::<Vec<_>>())
            .await?;

        let (view, identity) = self
            .add_self_to_state(&view, request.availability)
            .map_err(|error| internal(&error))?;
        let tls = NodeTls::new(&identity.key, &identity.chain_pem, &identity.roots_pem)
            .map_err(|error| internal(&error.into()))?;
        let probes =
            managers.iter().map(|address| leader_calls::leader_at(&tls, address, PROBE_TIMEOUT));
        if let Some(leader) = futures::future::join_all(probes).await.into_iter().flatten().next() {
            let fault = Fault::new(
                ErrorCode::FailedPrecondition,
                format!("the swarm has a leader, at {leader}"),
            );
            return Err(fault.hint("join it, or stop all of its managers first"));
        }
        self.dir.begin(self.clock.now()).map_err(|error| internal(&error))?;
        active.mark_starting();
        match self
            .begin_restored(
                MemberSettings::new(addresses, vec![own.clone()]),
                view,
                &identity,
                &tls,
            )
            .await
        {
            Ok(member) => (active.member, active.error) = (Some(member), None),
            Err(error) => {
                let _ = self.dir.abandon();
                return Err(internal(&error));
            }
        }
        active.wait_until_ready().await?;
        tracing::info!("restored the swarm with this node as its only manager");
        Ok(managers.contains(&own))
    }

    /// Adds this node to the backup's state, with a certificate from the backup's CA, and replaces
    /// the join tokens.
    fn add_self_to_state(
        &self,
        view: &Snapshot,
        availability: Availability,
    ) -> Result<(Snapshot, StoredIdentity)> {
        let mut ids = self.parts.ids.fork();
        let now = self.clock.now();
        let mut view = view.restored((ids.generate().as_u128() as u64).max(1), now);
        let id = NodeId(ids.generate());
        let expiry = manager::api::cluster_record(&view)?.spec.certificate_expiry;
        let mut node = types::Node::new(id, NodeRole::Manager, now + expiry);
        node.spec.availability = availability;
        let stamp = EntryStamp { index: view.index(), time: view.time() };
        // The file's tokens may have been rotated since, because they had leaked.
        let mut changes = manager::api::replace_join_tokens(manager::api::cluster_record(&view)?)?;
        changes.push(Change::CreateNode(Box::new(node)));
        view.apply(stamp, &ChangeSet { author: ChangeAuthor::Api, changes }, &mut Vec::new())?;
        let key = NodeKey::generate()?;
        let issued = manager::sign_for_itself(&view, id, &key.signing_request()?, now)?;
        Ok((view, StoredIdentity { key, chain_pem: issued.certificate, roots_pem: issued.root }))
    }

    async fn begin_restored(
        self: &Arc<Self>,
        settings: MemberSettings,
        view: Snapshot,
        identity: &StoredIdentity,
        tls: &Arc<NodeTls>,
    ) -> Result<Member> {
        self.dir.identity().save(identity)?;
        let unlock_key = manager::api::cluster_record(&view)?.unlock_key.clone();
        let raft_id = store::new_raft_id(self.parts.ids.generate().as_u128() as u64);
        wiring::seed(self.manager_parts(&settings, tls, raft_id), view).await?;
        self.dir.keys().lock_with(&unlock_key)?;
        self.dir.save(&settings)?;
        self.start_member(settings).await
    }

    /// Reconnects to managers at another address. The certificate, containers and volumes are kept.
    pub async fn rejoin(self: &Arc<Self>, address: &str) -> Result<(), Fault> {
        let mut active = self.change().await;
        if active.locked {
            return Err(unlock::fault());
        }
        let rejection = |message: String| Fault::new(ErrorCode::FailedPrecondition, message);
        let member = active.member.as_ref().ok_or_else(interfaces::membership::not_a_member)?;
        let remotes = add_default_ports(&[address.to_owned()])?;
        let leader = leader_calls::leader_at(&member.tls, &remotes[0], PROBE_TIMEOUT).await;
        let leader = leader.map_err(|reason| {
            rejection(format!("no manager of this swarm at {address}: {reason}"))
        })?;
        let present = member.agent.directives.borrow().leader.clone();
        match leader_calls::leader_at(&member.tls, &present, PROBE_TIMEOUT).await {
            Ok(other) if other != leader => {
                return Err(rejection(format!(
                    "this node is already connected to the leader at {other}"
                ))
                .hint("both manage the same swarm: stop one of them"));
            }
            _ => {}
        }
        let joined_by = remotes.iter().filter(|it| **it != leader).cloned().collect();
        let settings =
            MemberSettings { remotes: remotes.clone(), joined_by, ..member.settings.clone() };
        active.mark_starting();
        if let Some(member) = active.member.take() {
            stop_member(member).await;
        }
        let started = async {
            TaskDb::open(&self.dir.tasks())?.redirect(remotes)?;
            self.dir.save(&settings)?;
            self.start_member(settings).await
        };
        let started = started.await.inspect_err(|error| active.error = Some(format!("{error:#}")));
        let mut orders = active
            .member
            .insert(started.map_err(|error| internal(&error))?)
            .agent
            .directives
            .clone();
        // A former manager needs the lock to become a worker.
        drop(active);
        let ready = orders.wait_for(|orders| orders.connected && orders.ready);
        tokio::time::timeout(JOIN_TIMEOUT, ready)
            .await
            .ok()
            .and_then(Result::ok)
            .map(drop)
            .ok_or_else(join_timed_out)
    }
}
