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
use state::{Author, Change, ChangeSet, Snapshot, Stamp};
use types::{Availability, ErrorCode, Fault, NodeId, NodeRole};

use crate::checks::{check_free, check_joined_ports, with_ports};
use crate::settings::Settings;
use crate::{
    AGREEMENT_MAX, JoinOptions, Member, Membership, address, internal, leader_calls, lock,
    stop_member, too_late,
};

/// For a manager to say who leads; those that are lost take all of it.
const PROBE_MAX: Duration = Duration::from_secs(5);

/// The sealed file of the cluster, from a state that a quorum has confirmed.
///
/// # Errors
/// When the key is none, or this manager does not lead.
pub async fn export_cluster(cluster: &ClusterApi, key: &str) -> Result<Vec<u8>, Fault> {
    let (key, now) = (parse_key(key)?, cluster.now());
    let (view, freshness) = cluster.read().await?;
    if freshness != manager::Freshness::CURRENT {
        return Err(manager::not_leader(None));
    }
    let file = tokio::task::spawn_blocking(move || store::export::export(&view, &key, now)).await;
    file.ok()
        .flatten()
        .ok_or_else(|| Fault::new(ErrorCode::Internal, "the file could not be sealed"))
}

pub(crate) fn parse_key(text: &str) -> Result<DataKey, Fault> {
    let key: UnlockKey = text
        .parse()
        .map_err(|_| Fault::invalid("key", "write all of the line that begins with SWMKEY-1-"))?;
    Ok(key.to_data_key())
}

impl Membership {
    /// Makes this node the only manager of the cluster in a file, whose key stands in place of the
    /// token. Returns `true` if the nodes know this manager's address.
    pub async fn restore(
        self: &Arc<Self>,
        request: JoinOptions,
        file: Vec<u8>,
    ) -> Result<bool, Fault> {
        let mut active = self.change().await;
        check_free(&active)?;
        let key = parse_key(&request.token)?;
        let read = tokio::task::spawn_blocking(move || store::export::import(file, &key)).await;
        let view = read
            .map_err(|error| internal(&error.into()))?
            .map_err(|error| Fault::invalid("FILE", error.to_string()))?;
        let addresses =
            address::read(&request.listen_addr, &request.advertise_addr, &request.data_path_addr)?;
        let own = addresses.advertise.to_string();
        let managers: Vec<String> =
            view.nodes().filter_map(|node| Some(node.manager.clone()?.address)).collect();
        let cluster = manager::api::settings_of(&view)?;
        let path = u16::try_from(cluster.data_path_port).ok();
        check_joined_ports(&path.into_iter().chain(cluster.encryption_ports).collect::<Vec<_>>())
            .await?;

        let (view, identity) =
            self.enter_state(&view, request.availability).map_err(|error| internal(&error))?;
        let tls = NodeTls::new(&identity.key, &identity.chain_pem, &identity.roots_pem)
            .map_err(|error| internal(&error.into()))?;
        let probes =
            managers.iter().map(|address| leader_calls::leader_at(&tls, address, PROBE_MAX));
        if let Some(leader) = futures::future::join_all(probes).await.into_iter().flatten().next() {
            let fault = Fault::new(
                ErrorCode::FailedPrecondition,
                format!("the swarm has a leader, at {leader}"),
            );
            return Err(fault.hint("join it, or stop all of its managers first"));
        }
        self.dir.begin(self.clock.now()).map_err(|error| internal(&error))?;
        active.begins();
        match self
            .begin_restored(Settings::new(addresses, vec![own.clone()]), view, &identity, &tls)
            .await
        {
            Ok(member) => (active.member, active.error) = (Some(member), None),
            Err(error) => {
                let _ = self.dir.abandon();
                return Err(internal(&error));
            }
        }
        active.until_it_counts().await?;
        tracing::info!("the swarm is restored, with this node as its only manager");
        Ok(managers.contains(&own))
    }

    /// Adds this node to the file's state, with a certificate of the authority in it, and replaces
    /// the join tokens.
    fn enter_state(
        &self,
        view: &Snapshot,
        availability: Availability,
    ) -> Result<(Snapshot, StoredIdentity)> {
        let (mut ids, now) = (self.parts.ids.fork(), self.clock.now());
        let mut view = view.restored((ids.mint().as_u128() as u64).max(1), now);
        let (id, expiry) =
            (NodeId(ids.mint()), manager::api::settings_of(&view)?.spec.certificate_expiry);
        let mut node = types::Node::new(id, NodeRole::Manager, now + expiry);
        node.spec.availability = availability;
        let stamp = Stamp { index: view.index(), time: view.time() };
        // The file's tokens may have been rotated since, because they had leaked.
        let mut changes = manager::api::replace_join_tokens(manager::api::settings_of(&view)?)?;
        changes.push(Change::CreateNode(Box::new(node)));
        view.apply(stamp, &ChangeSet { author: Author::Api, changes }, &mut Vec::new())?;
        let key = NodeKey::generate()?;
        let issued = manager::sign_for_itself(&view, id, &key.request()?, now)?;
        Ok((view, StoredIdentity { key, chain_pem: issued.certificate, roots_pem: issued.root }))
    }

    async fn begin_restored(
        self: &Arc<Self>,
        settings: Settings,
        view: Snapshot,
        identity: &StoredIdentity,
        tls: &Arc<NodeTls>,
    ) -> Result<Member> {
        self.dir.identity().save(identity)?;
        let unlock_key = manager::api::settings_of(&view)?.unlock_key.clone();
        let raft_id = store::fresh_raft_id(self.parts.ids.mint().as_u128() as u64);
        wiring::seed(self.manager_parts(&settings, tls, raft_id), view).await?;
        self.dir.keys().lock_with(&unlock_key)?;
        self.dir.save(&settings)?;
        self.start_member(settings).await
    }

    /// Follows the managers at another address; certificate, containers and volumes stay.
    pub async fn rejoin(self: &Arc<Self>, address: &str) -> Result<(), Fault> {
        let mut active = self.change().await;
        if active.locked {
            return Err(lock::fault());
        }
        let refusal = |message: String| Fault::new(ErrorCode::FailedPrecondition, message);
        let member = active.member.as_ref().ok_or_else(interfaces::membership::not_a_member)?;
        let remotes = with_ports(&[address.to_owned()])?;
        let leader = leader_calls::leader_at(&member.tls, &remotes[0], PROBE_MAX).await;
        let leader = leader
            .map_err(|why| refusal(format!("no manager of this swarm at {address}: {why}")))?;
        let present = member.agent.orders.borrow().leader.clone();
        match leader_calls::leader_at(&member.tls, &present, PROBE_MAX).await {
            Ok(other) if other != leader => {
                return Err(refusal(format!("this node follows the leader at {other}"))
                    .hint("stop one of the two: both manage the same swarm"));
            }
            _ => {}
        }
        let settings = Settings { remotes: remotes.clone(), ..member.settings.clone() };
        active.begins();
        if let Some(member) = active.member.take() {
            stop_member(member).await;
        }
        let started = async {
            TaskDb::open(&self.dir.tasks())?.redirect(remotes)?;
            self.dir.save(&settings)?;
            self.start_member(settings).await
        };
        let started = started.await.inspect_err(|error| active.error = Some(format!("{error:#}")));
        let mut orders =
            active.member.insert(started.map_err(|error| internal(&error))?).agent.orders.clone();
        // A former manager needs the lock to become a worker.
        drop(active);
        let ready = orders.wait_for(|orders| orders.connected && orders.ready);
        tokio::time::timeout(AGREEMENT_MAX, ready)
            .await
            .ok()
            .and_then(Result::ok)
            .map(drop)
            .ok_or_else(too_late)
    }
}
