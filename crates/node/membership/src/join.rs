//! `swarm join`: trades a join token for a certificate, and starts the agent and any manager.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures::future::BoxFuture;
use pki::files::StoredIdentity;
use pki::{JoinToken, NodeKey, NodeTls};
use types::{Fault, NodeRole};

use crate::checks::{add_default_ports, check_joined_ports, check_not_member};
use crate::enter::{FormerTasks, add_how_to_cancel};
use crate::leader_calls::JoinTrial;
use crate::leave::DEMOTION_TIMEOUT;
use crate::readdress::forwarding_warning;
use crate::swarm_dir::MemberSettings;
use crate::{
    JoinOptions, JoinedNode, Member, Membership, address, internal, leader_calls, udp_ports,
};

/// Longer than a call to the leader is retried.
const TRIAL_TIME: std::time::Duration = std::time::Duration::from_secs(60);

impl Membership {
    /// Joins a cluster with a token.
    pub fn join(
        self: &Arc<Self>,
        request: JoinOptions,
    ) -> BoxFuture<'_, Result<JoinedNode, Fault>> {
        Box::pin(async move {
            let mut active = self.change().await;
            check_not_member(&active)?;
            let token = parse_token(&request.token)?;
            let mut remotes = add_default_ports(&request.remotes)?;
            let listen = &request.listen_addr;
            let advertise = &request.advertise_addr;
            let addresses =
                address::read_for_join(listen, advertise, &request.data_path_addr, &remotes)
                    .await?;

            let reached = leader_calls::find_manager(&token, &remotes).await?;
            remotes.sort_by_key(|remote| *remote != reached);
            check_joined_ports(&leader_calls::udp_ports(&token, &remotes).await?).await?;

            let key = NodeKey::generate().map_err(|error| internal(&error.into()))?;
            let issued = leader_calls::issue(
                &token,
                &remotes,
                &key,
                request.availability,
                &self.options.hostname,
            )
            .await?;
            let mut settings = MemberSettings::new(addresses, remotes);
            let is_unlisted = |it: &&String| {
                !issued.managers.contains(it) && it.parse::<std::net::SocketAddr>().is_ok()
            };
            settings.joined_by = settings.remotes.iter().filter(is_unlisted).cloned().collect();
            settings.set_remotes(&issued.managers);
            let joined = JoinedNode {
                node: wire::id(&issued.node_id, "node_id")?,
                is_manager: issued.role == NodeRole::Manager as i32,
                warnings: issued
                    .warnings
                    .iter()
                    .cloned()
                    .chain(udp_ports::sites_warning(settings.listen.port()))
                    .chain(forwarding_warning(&settings))
                    .collect(),
            };

            let stored =
                StoredIdentity { key, chain_pem: issued.certificate, roots_pem: issued.root };
            let tls = NodeTls::new(&stored.key, &stored.chain_pem, &stored.roots_pem)
                .map_err(|error| internal(&error.into()))?;
            let start = |former| self.start_joined(settings, &stored, Arc::clone(&tls), former);
            if let Err(fault) = self.enter_cluster(&mut active, start).await {
                // The cluster must not keep a manager that will never start.
                leader_calls::leave(&tls, &[reached], DEMOTION_TIMEOUT).await;
                return Err(fault);
            }

            active.wait_until_ready().await.map_err(add_how_to_cancel)?;

            // Later calls go to the leader's advertised address. From behind the same router, they
            // may only get there through the address that has just worked.
            if !issued.managers.contains(&reached) {
                leader_calls::find_leader(&tls, &[reached]).await;
            }
            Ok(joined)
        })
    }

    /// This node and the leader first check that they reach each other's advertised address.
    async fn join_as_manager(
        self: &Arc<Self>,
        settings: &MemberSettings,
        tls: &Arc<NodeTls>,
    ) -> Result<wiring::RunningManager> {
        let leader = leader_calls::find_leader(tls, &settings.remotes).await;
        let misses_leader = match &leader {
            Some(leader) => misses_leader(tls, &settings.remotes, leader).await,
            None => false,
        };
        let managers: Vec<String> = leader.into_iter().chain(settings.remotes.clone()).collect();
        let secret = self.parts.ids.fork().generate().as_u128();
        let trial = peers::trial::listen(settings.listen, secret, TRIAL_TIME)
            .await
            .with_context(|| format!("--listen-addr {}: cannot listen", settings.listen))?;

        let address = settings.advertise.to_string();
        let offer = JoinTrial { secret: Some(secret), misses_leader };
        let raft_id = leader_calls::join_managers(tls, &managers, &address, offer).await;
        trial.abort();
        let _ = trial.await;

        self.open_manager(settings, tls, raft_id.context("the managers did not accept this node")?)
            .await
    }

    async fn start_joined(
        self: &Arc<Self>,
        settings: MemberSettings,
        stored: &StoredIdentity,
        tls: Arc<NodeTls>,
        former: FormerTasks,
    ) -> Result<Member> {
        self.dir.identity().save(stored)?;
        let manager = match tls.identity().role {
            pki::CertificateRole::Manager => Some(self.join_as_manager(&settings, &tls).await?),
            pki::CertificateRole::Worker => None,
        };
        if let Err(error) = self.dir.save(&settings) {
            if let Some(manager) = manager {
                manager.stop().await;
            }
            return Err(error);
        }

        self.remove_former_tasks(former).await;
        self.start_data_path(&settings).await;
        self.start_agent(settings, tls, manager).await
    }
}

fn parse_token(text: &str) -> Result<JoinToken, Fault> {
    if text.trim().is_empty() {
        let fault =
            Fault::invalid("--token", "a valid join token is necessary to join this cluster");
        return Err(fault.hint("to get one, run this on a manager: shoal swarm join-token worker"));
    }
    text.parse().map_err(|error: pki::TokenError| {
        Fault::invalid("--token", error.to_string())
            .hint("copy the whole token from `shoal swarm join-token worker` on a manager")
    })
}

/// A leader that has just failed is still named for a moment, so only one that stays counts.
async fn misses_leader(tls: &Arc<NodeTls>, managers: &[String], leader: &str) -> bool {
    let pause = tokio::time::sleep(peers::trial::DIAL_TIME);
    if leader_calls::reaches_directly(tls, leader, peers::trial::DIAL_TIME).await {
        return false;
    }
    pause.await;
    leader_calls::find_leader(tls, managers).await.as_deref() == Some(leader)
        && !leader_calls::reaches_directly(tls, leader, peers::trial::DIAL_TIME / 2).await
}
