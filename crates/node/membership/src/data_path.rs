//! Keeps the data path's address and the node's description in line with the membership.
//!
//! A node describes its data path before it asks for tasks.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::Context as _;
use base::chain;

use types::site::SiteOrigin;
use types::{DataPath, NodeDescription};

use super::Membership;
use crate::address::interfaces;
use crate::leader_calls;
use crate::swarm_dir::MemberSettings;

/// A leader of release 0.2 only waits three seconds for this node's response.
const LEADER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

impl Membership {
    /// Publishes a new description of this node, adding the current data path and trusted CAs.
    pub async fn update_description(&self, mut new: NodeDescription) {
        self.follow_address().await;
        new.data_path = self.data_path().await;
        self.description.send_if_modified(|known| {
            new.trust.clone_from(&known.trust);
            new.data_path.far_port = known.data_path.far_port;
            new.data_path.site = known.data_path.site;
            let changed = *known != new;
            if changed {
                *known = new;
            }
            changed
        });
    }

    /// Sets the source address of VXLAN packets and describes the data path, before the agent
    /// starts.
    pub(super) async fn start_data_path(&self, settings: &MemberSettings) {
        let address = settings.data_path.now(&self.data_path_interfaces(settings), None);
        if let Err(error) = self.network().set_address(Some(address)).await {
            tracing::warn!(error = %chain(&error), "the data path has no address yet");
        }
        let path = self.data_path().await;
        let site = if settings.data_path.is_at(settings.advertise.ip()) {
            SiteOrigin::Unknown
        } else if settings.data_path.is_automatic() && crate::address::is_forwarded(settings) {
            // `Remote` is permanent, and a private address may be a typo that is soon corrected.
            let may_be_typo = settings.advertise_name.is_none()
                && types::site::is_private(settings.advertise.ip());
            if may_be_typo { SiteOrigin::Unconfirmed } else { SiteOrigin::Remote }
        } else {
            SiteOrigin::Local
        };
        let path = DataPath { far_port: settings.listen.port(), site, ..path };
        self.description.send_if_modified(|known| {
            let changed = known.data_path != path;
            known.data_path = path;
            changed
        });
    }

    fn data_path_interfaces(&self, settings: &MemberSettings) -> Vec<crate::address::Interface> {
        match settings.data_path.is_at(settings.advertise.ip()) {
            true => self.followed_interfaces(settings),
            false => interfaces(),
        }
    }

    /// Returns `None` if this node is not in a cluster.
    async fn member_settings(&self) -> Option<MemberSettings> {
        self.active.lock().await.member.as_ref().map(|member| member.settings.clone())
    }

    /// Opens the port that this node would listen on as a manager, until a connection has sent
    /// `secret` or a few seconds have passed. Returns the address that it would advertise, or
    /// `None` if it has just been demoted and its manager still has the port.
    ///
    /// # Errors
    /// Fails if this node is not in a cluster, can't reach the leader directly, or the port is in
    /// use.
    pub async fn open_trial_port(&self, secret: u128) -> anyhow::Result<Option<SocketAddr>> {
        let member = self.status.member_now().context("it is not running as a member")?;
        if member.manager.is_some() {
            return Ok(None);
        }
        // The session may use another address of the leader than the one that managers use.
        let dialled = member.orders.borrow().leader.clone();
        let leader = leader_calls::leader_at(&member.tls, &dialled, LEADER_TIMEOUT).await;
        let leader =
            leader.map_err(|reason| anyhow::anyhow!("it cannot ask the leader: {reason}"))?;
        if !leader_calls::reaches_directly(&member.tls, &leader, LEADER_TIMEOUT).await {
            anyhow::bail!("it cannot reach the leader at {leader} directly");
        }
        let settings = member.settings;
        let mut active = self.active.lock().await;
        let running = active.member.as_mut().context("it is not running as a member")?;
        std::mem::take(&mut running.signpost).shutdown().await;
        let opened = peers::trial::listen(settings.listen, secret, peers::trial::DIAL_TIME).await;
        // It waits for the port, in case the promotion fails.
        self.start_signpost(running);

        opened.with_context(|| format!("it cannot listen on {}", settings.listen))?;
        Ok(Some(settings.advertise))
    }

    /// Follows a change of the host's address, unless the user specified a fixed one.
    pub(super) async fn follow_address(&self) {
        let settings = self.member_settings().await;
        let before = self.network().address();
        let (Some(settings), Some(before)) = (settings, before) else { return };
        let address = settings.data_path.now(&self.data_path_interfaces(&settings), Some(before));
        if address == before {
            return;
        }
        tracing::info!(%before, %address, "the data path address changed");
        if let Err(error) = self.network().set_address(Some(address)).await {
            tracing::warn!(error = %chain(&error), "cannot set the data path address yet");
        }
    }

    /// Keeps containers from reaching the managers' ports on any node. Managers known only by a
    /// host name are covered if another one has the same port.
    pub(super) async fn block_manager_ports(
        &self,
        settings: &MemberSettings,
        managers: &[String],
    ) -> bool {
        let mut all: BTreeSet<SocketAddr> =
            managers.iter().filter_map(|text| text.parse().ok()).collect();
        let own = settings.advertise;
        all.extend([own, SocketAddr::new(own.ip(), settings.listen.port())]);
        match self.network().set_managers(all).await {
            Ok(()) => true,
            Err(error) => {
                let error = chain(&error);
                tracing::warn!(%error, "cannot block containers from reaching the managers' ports");
                false
            }
        }
    }

    /// Updates the blocked ports after the set of managers has changed.
    pub(super) async fn update_blocked_ports(&self, managers: &[String]) -> bool {
        match self.member_settings().await {
            Some(settings) => self.block_manager_ports(&settings, managers).await,
            None => true,
        }
    }

    /// Inspects this node's data path. If that fails, the previous description is kept.
    pub(super) async fn data_path(&self) -> DataPath {
        match self.network().survey().await {
            Ok(path) => {
                self.network().set_host_routes(&path.routes);
                path
            }
            Err(error) => {
                tracing::warn!(error = %chain(&error), "cannot determine the data path's status");
                self.description.borrow().data_path.clone()
            }
        }
    }
}
