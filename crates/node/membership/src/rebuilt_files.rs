//! Rebuilds a stopped manager's certificate and settings from its Raft log, which has the cluster's
//! CA and the manager's addresses. A running manager has `manager_files` instead.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use interfaces::Clock as _;
use pki::NodeKey;
use pki::files::StoredIdentity;
use state::Snapshot;
use types::{Node, NodeId};

use crate::Membership;
use crate::address::{self, Addresses};
use crate::swarm_dir::MemberSettings;

/// What to do with a damaged log, whose intact part may have a retired CA or an old address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DamagedLog {
    Refuse,
    UseIntactPart,
}

impl Membership {
    /// Does nothing unless this node has a Raft log, and its key or certificates are lost.
    pub(super) async fn rebuild_lost_identity(&self, damaged: DamagedLog) -> Result<()> {
        let Some(damage) = self.dir.identity_damage().filter(|_| self.dir.has_log()) else {
            return Ok(());
        };

        let rebuilt = async {
            let (view, node) = self.read_own_record(damaged).await?;
            let key = NodeKey::generate()?;
            let csr = key.signing_request()?;
            let signer = manager::CertificateSigner::new(None);
            let signed =
                signer.sign_for_itself(&view, (&csr, None), (node.id, node.role), self.clock.now());
            let issued = signed.await?.response;
            let identity =
                StoredIdentity { key, chain_pem: issued.certificate, roots_pem: issued.root };
            anyhow::Ok(self.dir.identity().save(&identity)?)
        };
        rebuilt.await.with_context(|| format!("{damage}, and the Raft log gave no new one"))?;
        tracing::warn!("{damage}, so this manager has issued itself a new certificate");
        Ok(())
    }

    /// A missing file is left alone, because `swarm leave` removes it first.
    pub(super) async fn rebuild_garbled_settings(
        &self,
        stored: Result<MemberSettings>,
    ) -> Result<MemberSettings> {
        let damage = match stored {
            Err(error) if self.dir.has_garbled_settings() && self.dir.has_log() => error,
            other => return other,
        };

        let settings = self.settings_from_log(None, DamagedLog::Refuse).await;
        let settings = settings.with_context(|| format!("{damage:#}"))?;
        self.dir.save(&settings)?;
        tracing::warn!(listen = %settings.listen, "{damage}, so it was rebuilt from the Raft log");
        Ok(settings)
    }

    /// `given` takes the place of the addresses in the log.
    pub(super) async fn settings_from_log(
        &self,
        given: Option<Addresses>,
        damaged: DamagedLog,
    ) -> Result<MemberSettings> {
        let (view, node) = self.read_own_record(damaged).await?;
        let managers = view.managers().filter_map(|it| Some(it.manager.as_ref()?.address.clone()));
        let remotes = managers.collect();
        match given {
            Some(addresses) => Ok(MemberSettings::new(addresses, remotes)),
            None => self.dir.with_names(MemberSettings::new(recorded(&node).await?, remotes)),
        }
    }

    async fn read_own_record(&self, damaged: DamagedLog) -> Result<(Snapshot, Arc<Node>)> {
        let id = NodeId(store::stored_node(&self.dir.raft())?);
        let store::Recovered { view, loss, .. } = self.dir.raft_files().recover().await?;
        if let Some(loss) = loss.filter(|_| damaged == DamagedLog::Refuse) {
            bail!(
                "{}. If no other manager is left, run `shoal swarm init --force-new-cluster \
                 --accept-loss`",
                loss.reason
            );
        }

        let node = view.node(id).cloned().context("this node is not in its own Raft log")?;
        Ok((view, node))
    }
}

/// The log lacks the listen address, which may have been restricted on purpose. So the manager only
/// listens on an address that it is known to have used: the advertised one, or behind a router that
/// of its data path. For example, it waits for a VPN to come up instead of using a public address.
async fn recorded(node: &Node) -> Result<Addresses> {
    let own = &node.manager.as_ref().context("this node is not a manager in its log")?.address;
    let advertise: SocketAddr = own.parse().context("this manager's address")?;
    let path = node.description.data_path.address.unwrap_or(advertise.ip());
    ensure!(
        address::is_local(path),
        "this host does not have its address {path}. If that has changed and no other manager is \
         left, run `shoal swarm init --force-new-cluster --advertise-addr ADDRESS`"
    );

    let listen = if address::is_local(advertise.ip()) { advertise.ip() } else { path };
    let listen = SocketAddr::new(listen, advertise.port()).to_string();
    Ok(address::read(&listen, own, &path.to_string()).await?)
}
