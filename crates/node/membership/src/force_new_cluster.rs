//! `swarm init --force-new-cluster`: makes this manager the only one after the quorum is lost.
//!
//! Containers keep running. A cluster that still has a leader is never split in two.

use std::sync::Arc;
use std::time::Duration;

use agent::TaskDb;
use anyhow::Context as _;
use interfaces::store::Store as _;
use pki::NodeTls;
use types::{ErrorCode, Fault, NodeId};

use super::{FirstManager, InitOptions, Member, Membership, internal, stop_member, unlock};
use crate::swarm_dir::MemberSettings;
use crate::{address, leader_calls};

/// How long to wait for a leader to respond.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The listen address that the CLI sends by default.
const LISTEN_DEFAULT: &str = "0.0.0.0:2377";

impl Membership {
    /// Makes this node the only manager of its cluster.
    pub(super) async fn force_new_cluster(
        self: &Arc<Self>,
        request: &InitOptions,
    ) -> Result<FirstManager, Fault> {
        let mut active = self.change().await;
        let known = self.dir.load().map_err(|error| internal(&error))?;
        let known = known.ok_or_else(|| {
            rejection("this node has a Raft log, but swarm/node.json is missing")
                .hint("put that file back, or omit the flag to create an empty swarm")
        })?;
        if active.locked {
            return Err(unlock::fault());
        }
        let tls = self.own_tls().map_err(|error| internal(&error))?;
        if tls.identity().role != pki::CertificateRole::Manager {
            return Err(rejection("this node is a worker").hint("run the command on a manager"));
        }
        self.check_quorum_lost(active.member.as_ref(), &known, &tls).await?;
        let settings = addresses(request, &known).await?;
        active.mark_starting();
        if let Some(member) = active.member.take() {
            stop_member(member).await;
        }
        let raft_id = store::new_raft_id(self.parts.ids.generate().as_u128() as u64);
        let parts = self.manager_parts(&settings, &tls, raft_id);
        let reformed = wiring::reform(parts).await;
        let settings = if reformed.is_ok() { settings } else { known };
        let saved = self.dir.save(&settings).and_then(|()| self.dir.set_original(None));
        let started = match saved {
            Ok(()) => self.start_member(settings.clone()).await,
            Err(error) => Err(error),
        };
        active.error = started.as_ref().err().map(|error| format!("{error:#}"));
        active.member = started.ok();
        reformed.map_err(|error| internal(&error))?;
        if let Some(error) = &active.error {
            return Err(Fault::new(ErrorCode::Internal, error.clone()));
        }
        active.wait_until_ready().await?;
        tracing::info!("this node is now the cluster's only manager");
        let manager = active.member.as_ref().and_then(|member| member.manager.as_ref());
        let view = manager.map(|manager| manager.store().snapshot()).unwrap_or_default();
        Ok(FirstManager {
            node: NodeId(tls.identity().node),
            worker_token: view.cluster().map(|c| c.worker_token.clone()).unwrap_or_default(),
            address: settings.advertise.to_string(),
        })
    }

    /// Forcing a new cluster while there is a leader would create two clusters. This manager's own
    /// view isn't enough, because it may have failed to start, or be cut off from the leader alone.
    async fn check_quorum_lost(
        &self,
        member: Option<&Member>,
        known: &MemberSettings,
        tls: &Arc<NodeTls>,
    ) -> Result<(), Fault> {
        let manager = member.and_then(|member| member.manager.as_ref());
        if let Some(manager) = manager.filter(|manager| manager.store().members().len() != 1) {
            let leader = manager.cluster.leader();
            if tokio::time::timeout(LEADER_TIMEOUT, leader.is_confirmed()).await == Ok(true) {
                return Err(has_leader().hint("to remove managers, use `shoal node demote`"));
            }
        }

        // The settings lack the managers that joined after this node.
        let mut managers = match member {
            Some(member) => member.agent.directives.borrow().managers.clone(),
            None => TaskDb::open(&self.dir.tasks())
                .and_then(|db| db.managers())
                .map_err(|error| internal(&error.into()))?,
        };
        managers.extend(known.remotes.iter().cloned());

        // A manager keeps naming its last leader for a few seconds. That must not count for this
        // node's own answer, or if the leader was this node.
        let own = known.advertise.to_string();
        managers.retain(|address| *address != own);
        let leaders = leader_calls::named_leaders(tls, &managers).await;
        match leaders.into_iter().find(|leader| *leader != own) {
            Some(leader) => Err(has_leader().hint(format!(
                "another manager follows the leader at {leader}; if that leader has just stopped, \
                 try again in a few seconds"
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn own_tls(&self) -> anyhow::Result<Arc<NodeTls>> {
        let stored = self.dir.identity().load()?.context("this node's certificate is missing")?;
        Ok(NodeTls::new(&stored.key, &stored.chain_pem, &stored.roots_pem)?)
    }
}

fn has_leader() -> Fault {
    rejection("the swarm has a leader, so there is no need to force a new cluster")
}

/// Returns the previous addresses, unless the request specifies new ones.
async fn addresses(request: &InitOptions, known: &MemberSettings) -> Result<MemberSettings, Fault> {
    let listen = &request.listen_addr;
    let advertise = &request.advertise_addr;
    let path = &request.data_path_addr;
    let is_named = !advertise.is_empty() || !path.is_empty() || listen != LISTEN_DEFAULT;
    let mut settings = known.clone();
    if is_named {
        let addresses = address::read(listen, advertise, path).await?;
        settings = MemberSettings::new(addresses, Vec::new());
    }
    settings.remotes = vec![settings.advertise.to_string()];
    Ok(settings)
}

fn rejection(message: &str) -> Fault {
    let message = format!("--force-new-cluster: {message}");
    Fault::new(ErrorCode::FailedPrecondition, message)
}
