//! Restores a cluster after the loss of all managers, and lets nodes rejoin.
//!
//! Containers keep running. A cluster that still has a leader is never split in two.

use std::sync::Arc;

use agent::TaskDb;
use anyhow::Result;
use base::Timestamp;
use futures::future::BoxFuture;
use interfaces::Clock as _;
use pki::files::StoredIdentity;
use pki::{DataKey, NodeKey, NodeTls, UnlockKey};
use recovery::{Objection, Usable};
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use types::{Availability, ErrorCode, Fault, ImageKey, NodeId, NodeRole, RedactedString};

use crate::checks::{add_default_ports, check_joined_ports, check_not_member};
use crate::leader_calls::PROBE_TIMEOUT;
use crate::swarm_dir::MemberSettings;
use crate::{
    BackupContents, JOIN_TIMEOUT, JoinOptions, Member, Membership, RestoreSource, address,
    internal, join_timed_out, leader_calls, stop_member, survey, unlock,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreMode {
    /// The cluster takes the place of one whose managers are lost.
    Recovery,
    /// The same, even if managers respond that may still have a leader.
    RecoveryAcceptingLoss,
    /// The cluster is a test copy, and the real one may be running.
    Rehearsal,
}

#[derive(Debug)]
pub struct RestoreOutcome {
    /// The nodes know this manager's address, and so reconnect automatically.
    pub is_address_known: bool,
    /// Says which scheduled backup was chosen, or how old an uploaded one is.
    pub source: String,
    /// The nodes in the backup, as commands accept them.
    pub former_nodes: Vec<String>,
    /// Names the images that were not restored.
    pub warning: Option<String>,
}

pub(crate) fn parse_key(text: &str) -> Result<DataKey, Fault> {
    let key: UnlockKey = text
        .parse()
        .map_err(|_| Fault::invalid("key", "enter the whole line that starts with SWMKEY-1-"))?;
    Ok(key.to_data_key())
}

/// If restoring the images takes longer than this, the checks before it are repeated.
const CHECK_VALIDITY: std::time::Duration = std::time::Duration::from_secs(2);

impl Membership {
    /// Restores a cluster from a backup file, with this node as its only manager. The file's key
    /// replaces the join token.
    pub fn restore(
        self: &Arc<Self>,
        request: JoinOptions,
        source: RestoreSource,
        mode: RestoreMode,
        contents: BackupContents,
        ca_key: Option<RedactedString>,
    ) -> BoxFuture<'_, Result<RestoreOutcome, Fault>> {
        Box::pin(self.restore_with(request, source, mode, contents, ca_key))
    }

    async fn restore_with(
        self: &Arc<Self>,
        request: JoinOptions,
        source: RestoreSource,
        mode: RestoreMode,
        contents: BackupContents,
        ca_key: Option<RedactedString>,
    ) -> Result<RestoreOutcome, Fault> {
        check_not_member(&*self.change().await)?;
        let backup = self.open_backup(source, parse_key(&request.token)?, contents).await?;
        let view = &backup.view;
        let addresses =
            address::read(&request.listen_addr, &request.advertise_addr, &request.data_path_addr)
                .await?;
        let own = addresses.advertise.to_string();
        // A rehearsal has nothing to do with the real managers.
        let nodes = view.nodes().filter(|_| mode != RestoreMode::Rehearsal);
        let managers: Vec<String> =
            nodes.filter_map(|node| Some(node.manager.clone()?.address)).collect();
        let cluster = manager::api::cluster_record(view)?;
        let path = u16::try_from(cluster.data_path_port).ok();
        check_joined_ports(&path.into_iter().chain(cluster.encryption_ports).collect::<Vec<_>>())
            .await?;

        let prepare = || async {
            let (view, identity) = self
                .add_self_to_state(view, request.availability, mode, ca_key.as_ref())
                .await
                .map_err(|error| internal(&error))?;
            let tls = NodeTls::new(&identity.key, &identity.chain_pem, &identity.roots_pem)
                .map_err(|error| internal(&error.into()))?;
            check_managers_lost(&tls, &managers, mode).await.map(|()| (view, identity, tls))
        };
        let mut prepared = prepare().await?;

        // The images come first, so that no task starts without its image, and a restore that is
        // interrupted can simply be repeated.
        let checked = std::time::Instant::now();
        let (images, warning) = self.restore_images(&backup).await;
        // The old managers may have returned, and the workers' time to reconnect starts only now.
        if checked.elapsed() > CHECK_VALIDITY {
            prepared = prepare().await?;
        }
        let (mut view, identity, tls) = prepared;
        add_replica(&mut view, NodeId(tls.identity().node), &images)
            .map_err(|error| internal(&error))?;
        let former_nodes = self.former_nodes(&backup.view, &view);

        let mut active = self.change().await;
        check_not_member(&active)?;
        let settings = MemberSettings::new(addresses, vec![own.clone()]);
        let start = |former| self.begin_restored(settings, view, &identity, &tls, former);
        self.enter_cluster(&mut active, start).await?;
        active.wait_until_ready().await?;
        tracing::info!("restored the swarm with this node as its only manager");
        let is_address_known = managers.contains(&own);
        Ok(RestoreOutcome { is_address_known, source: backup.message, former_nodes, warning })
    }

    /// Names the backup's nodes, and uses the ID for one that has this host's name.
    fn former_nodes(&self, backup: &Snapshot, restored: &Snapshot) -> Vec<String> {
        let names = backup.nodes().map(|node| match node.hostname() == self.options.hostname {
            true => node.id.to_string(),
            false => restored.unambiguous_node_name(node.id),
        });
        names.collect()
    }

    /// Adds this node to the backup's state, with a certificate from the backup's CA, and replaces
    /// the join tokens. `ca_key` only signs that certificate, and isn't stored.
    async fn add_self_to_state(
        &self,
        view: &Snapshot,
        availability: Availability,
        mode: RestoreMode,
        ca_key: Option<&RedactedString>,
    ) -> Result<(Snapshot, StoredIdentity)> {
        let mut ids = self.parts.ids.fork();
        let now = self.clock.now();
        let mut view = view.restored((ids.generate().as_u128() as u64).max(1), now);
        let id = NodeId(ids.generate());

        match mode {
            RestoreMode::Recovery | RestoreMode::RecoveryAcceptingLoss => view.forget_node_states(),
            RestoreMode::Rehearsal => {
                view.begin_rehearsal();
                replace_ca(&mut view, now)?;
            }
        }

        let key = NodeKey::generate()?;
        let csr = key.signing_request()?;
        let ca_key = ca_key.filter(|_| mode != RestoreMode::Rehearsal).map(|key| key.0.as_str());
        let signer = manager::CertificateSigner::new(None);
        let signed = signer.sign_for_itself(&view, (&csr, ca_key), (id, NodeRole::Manager), now);
        let signed = signed.await.map_err(|fault| match fault.code {
            ErrorCode::FailedPrecondition => fault
                .hint("pass --ca-key, or let the CA accept this host without a client certificate"),
            _ => fault,
        })?;
        let mut node = types::Node::new(id, NodeRole::Manager, signed.expires);
        node.spec.availability = availability;

        // The file's tokens may have been rotated since, because they had leaked.
        let roles = [types::NodeRole::Worker, types::NodeRole::Manager];
        let cluster = manager::api::cluster_record(&view)?;
        let mut changes = manager::api::replace_join_tokens(cluster, &roles)?;
        changes.push(Change::CreateNode(Box::new(node)));
        apply(&mut view, ChangeAuthor::Api, changes)?;

        let issued = signed.response;
        Ok((view, StoredIdentity { key, chain_pem: issued.certificate, roots_pem: issued.root }))
    }

    async fn begin_restored(
        self: &Arc<Self>,
        settings: MemberSettings,
        view: Snapshot,
        identity: &StoredIdentity,
        tls: &Arc<NodeTls>,
        former: crate::enter::FormerTasks,
    ) -> Result<Member> {
        self.dir.identity().save(identity)?;
        let unlock_key = manager::api::cluster_record(&view)?.unlock_key.clone();
        let raft_id = store::new_raft_id(self.parts.ids.generate().as_u128() as u64);
        wiring::seed(self.manager_parts(&settings, tls, raft_id), view).await?;
        self.dir.keys().lock_with(&unlock_key)?;
        self.dir.save(&settings)?;
        self.remove_former_tasks(former).await;
        self.start_member(settings).await
    }

    /// Reconnects to managers at another address. The certificate, containers and volumes are kept.
    pub fn rejoin<'a>(self: &'a Arc<Self>, address: &'a str) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let mut active = self.change().await;
            if active.locked {
                return Err(unlock::fault());
            }
            let rejection = |message: String| Fault::new(ErrorCode::FailedPrecondition, message);
            let member = active.member.as_ref().ok_or_else(interfaces::membership::not_a_member)?;
            let remotes = add_default_ports(&[address.to_owned()])?;
            let leader = leader_calls::leader_at(&member.tls, &remotes[0], PROBE_TIMEOUT).await;
            let leader = leader.map_err(|reason| {
                rejection(format!("no manager of this swarm at {address}: {reason}")).hint(
                    "if it rejects the certificate because it was restored from before a CA \
                     rotation, restore a newer backup; or run `shoal swarm leave` here, and join \
                     again",
                )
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
            let started =
                started.await.inspect_err(|error| active.error = Some(format!("{error:#}")));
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
        })
    }
}

async fn check_managers_lost(
    tls: &Arc<NodeTls>,
    managers: &[String],
    mode: RestoreMode,
) -> Result<(), Fault> {
    // This node has no manager yet, so whoever responds at its address is another one.
    let survey = survey::ask_managers(tls, "", managers.to_vec()).await;
    let accepts_loss = mode == RestoreMode::RecoveryAcceptingLoss;
    let Err(objection) = recovery::check_new_cluster(&Usable::Unread, &survey, accepts_loss) else {
        return Ok(());
    };

    let hint = match objection {
        Objection::Leader { .. } => "join it, or stop all of its managers first".to_owned(),
        _ => objection.hint(),
    };
    let fault = Fault::new(ErrorCode::FailedPrecondition, objection.to_string());
    Err(fault.hint(format!("{hint}; to test a backup, add --rehearsal")))
}

/// With a CA of its own, a rehearsal and the real nodes reject each other, whatever their release.
fn replace_ca(view: &mut Snapshot, now: Timestamp) -> Result<()> {
    let [begin, finish] = manager::replace_ca(now)?;
    apply(view, ChangeAuthor::Api, vec![begin])?;
    apply(view, ChangeAuthor::Cluster, vec![finish])
}

/// Makes `node` a replica of these images, because it may have their only copies.
fn add_replica(view: &mut Snapshot, node: NodeId, images: &[ImageKey]) -> Result<()> {
    let records = view.images().filter(|record| images.contains(&record.key()));
    let changes = records
        .map(|record| Change::SetImageReplicas {
            key: record.key(),
            keepers: [&[node], &record.replicas[..]].concat(),
        })
        .collect();
    apply(view, ChangeAuthor::Dispatch, changes)
}

pub(crate) fn apply(view: &mut Snapshot, author: ChangeAuthor, changes: Vec<Change>) -> Result<()> {
    let stamp = EntryStamp { index: view.index(), time: view.time() };
    Ok(view.apply(stamp, &ChangeSet { author, changes }, &mut Vec::new())?)
}
