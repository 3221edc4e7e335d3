//! Changes this node's address: automatically if Shoal chose it, or on `swarm set-address`.
//!
//! The new address is saved and the membership restarts, while containers keep running. A manager
//! then asks the leader to change its address in Raft, and repeats that until it has happened.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use interfaces::store::Store as _;
use types::{ErrorCode, Fault};

use crate::status::MembershipChange;
use crate::swarm_dir::MemberSettings;
use crate::{
    JOIN_TIMEOUT, Membership, address, advertised_name, copies, internal, leader_calls,
    stop_member, unlock,
};

/// Where a manager listens and reaches itself, given the addresses that its host has now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ManagerBinding {
    pub listen: SocketAddr,
    /// Where the manager reaches itself, if it doesn't listen on its advertised address. Whatever
    /// forwards that address for other hosts may not do so for this one.
    pub detour: Option<SocketAddr>,
    /// The host has both the advertised address and the listen address.
    has_addresses: bool,
}

impl ManagerBinding {
    pub(crate) fn of(settings: &MemberSettings) -> Self {
        let wanted = settings.listen;
        let loopback = match wanted {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::LOCALHOST, wanted.port())),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::LOCALHOST, wanted.port())),
        };
        let is_any = wanted.ip().is_unspecified();
        let listen = if is_any || address::is_local(wanted.ip()) { wanted } else { loopback };
        let local = if is_any { loopback } else { listen };

        let has_addresses = address::is_local(settings.advertise.ip()) && listen == wanted;
        let is_direct = has_addresses && settings.listens_as_advertised();
        Self { listen, detour: (!is_direct).then_some(local), has_addresses }
    }
}

impl Membership {
    /// The addresses that this node may move to by itself. While its interface is without one, it
    /// must not take that of a VPN or a bridge.
    pub(super) fn followed_interfaces(&self, settings: &MemberSettings) -> Vec<address::Interface> {
        let mut all = address::interfaces();
        let recorded = self.dir.interface();
        match all.iter().find(|interface| interface.address == settings.advertise.ip()) {
            Some(own) if recorded.as_ref() != Some(&own.name) => {
                if let Err(error) = self.dir.set_interface(&own.name) {
                    tracing::debug!(%error, "cannot record this node's interface");
                }
            }
            Some(_) => {}
            None => {
                let exists = |name: &String| nix::net::if_::if_nametoindex(name.as_str()).is_ok();
                if let Some(name) = recorded.filter(exists) {
                    all.retain(|interface| interface.name == name);
                }
            }
        }
        all
    }

    /// Replaces an address that Shoal chose and that the host has lost.
    pub(super) fn follow_host(&self, settings: MemberSettings) -> Result<MemberSettings> {
        let Some(moved) = address::follow(&settings, &self.followed_interfaces(&settings)) else {
            return Ok(settings);
        };
        self.save_new_address(settings.advertise, moved)
    }

    fn save_new_address(&self, from: SocketAddr, moved: MemberSettings) -> Result<MemberSettings> {
        tracing::warn!(%from, to = %moved.advertise, "this node has a new address");
        self.dir.save(&moved)?;
        Ok(moved)
    }

    /// Restarts a running membership if the host's addresses have changed under it.
    pub(super) async fn check_address(self: &Arc<Self>) {
        let Some(member) = self.status.member_now() else { return };
        let binding = ManagerBinding::of(&member.settings);
        // Only a lone manager is of any use without its address.
        let must_rebind = member.manager.is_some_and(|cluster| {
            let managers =
                cluster.snapshot().managers().filter(|node| node.manager.is_some()).count();
            binding != member.binding && (managers == 1 || binding.has_addresses)
        });
        let interfaces = self.followed_interfaces(&member.settings);
        if !must_rebind && address::follow(&member.settings, &interfaces).is_none() {
            return;
        }
        let mut active = self.change().await;
        let Some(settings) = active.member.as_ref().map(|member| member.settings.clone()) else {
            return;
        };
        self.restart_or_log(&mut active, self.follow_host(settings)).await;
    }

    /// Restarts a running membership if its advertised name has a new address. `has_failed` keeps
    /// a name that stays broken from filling the log.
    pub(super) async fn check_name(self: &Arc<Self>, has_failed: &mut bool) {
        let Some(known) = self.status.member_now().map(|it| it.settings) else { return };
        let found = advertised_name::new_address(&known).await;
        if let (false, Err(error)) = (std::mem::replace(has_failed, found.is_err()), &found) {
            let name = known.advertise_name.as_deref();
            tracing::warn!(name, %error, "cannot resolve the advertised name; keeping the address");
        }
        let Ok(Some(new)) = found else { return };
        let Some(moved) = address::follow_name(&known, new, &address::interfaces()) else {
            return;
        };
        let mut active = self.change().await;
        if active.member.as_ref().is_none_or(|member| member.settings != known) {
            return;
        }

        self.restart_or_log(&mut active, self.save_new_address(known.advertise, moved)).await;
    }

    /// Restarts the membership if its settings could be saved.
    async fn restart_or_log(
        self: &Arc<Self>,
        active: &mut MembershipChange<'_>,
        saved: Result<MemberSettings>,
    ) {
        let restarted = async { self.restart(active, saved?).await };
        if let Err(error) = restarted.await {
            tracing::error!(error = format!("{error:#}"), "cannot change this node's address");
        }
    }

    pub(super) async fn restart(
        self: &Arc<Self>,
        active: &mut MembershipChange<'_>,
        settings: MemberSettings,
    ) -> Result<()> {
        active.mark_starting();
        if let Some(member) = active.member.take() {
            stop_member(member).await;
        }
        let started = self.start_member(settings).await;
        active.error = started.as_ref().err().map(|error| format!("{error:#}"));
        active.member = Some(started?);
        Ok(())
    }

    /// `swarm set-address`. An empty `advertise` lets Shoal choose, and follow the host from then
    /// on. Returns the new address once the managers use it.
    pub async fn set_address(
        self: &Arc<Self>,
        advertise: &str,
        data_path: &str,
    ) -> Result<SocketAddr, Fault> {
        let (advertise, name) = advertised_name::resolve("ADDRESS", advertise).await?;
        let mut active = self.change().await;
        if active.locked {
            return Err(unlock::fault());
        }
        let known = self.dir.load().map_err(|error| internal(&error))?;
        let known = known.ok_or_else(interfaces::membership::not_a_member)?;
        let settings =
            address::change(&known, (&advertise, name), data_path, &address::interfaces())?;
        if active.member.is_none()
            && let Some(original) = self.find_original(&known).await
        {
            return Err(Fault::new(ErrorCode::FailedPrecondition, copies::rejection(&original)));
        }
        let address = settings.advertise;
        let started = async {
            // Such a copy is only started on purpose.
            if self.dir.original().is_some() {
                self.record_machine()?;
            }
            self.dir.set_original(None)?;
            self.dir.save(&settings)?;
            self.restart(&mut active, settings).await
        };
        let started = started.await.map_err(|error| internal(&error));
        drop(active);
        let result = match started {
            Ok(()) => self.wait_until_moved().await,
            Err(fault) => Err(fault),
        };
        let is_rejected = result.as_ref().is_err_and(|fault| fault.code != ErrorCode::TimedOut);
        if is_rejected && (address::is_local(known.advertise.ip()) || address::is_forwarded(&known))
        {
            // The other managers still use the old address, which works.
            let mut active = self.change().await;
            self.dir.save(&known).map_err(|error| internal(&error))?;
            self.restart(&mut active, known).await.map_err(|error| internal(&error))?;
        }
        result.map(|()| address)
    }

    /// Returns a warning if other nodes only reach this one through a forwarded port.
    pub fn forwarding_warning(&self) -> Option<String> {
        forwarding_warning(&self.status.member_now()?.settings)
    }

    async fn wait_until_moved(&self) -> Result<(), Fault> {
        let member = self.status.member_now().ok_or_else(interfaces::membership::not_a_member)?;
        let mut orders = member.orders;
        let answered = orders.wait_for(|it| it.connected && it.ready || it.original.is_some());
        let Ok(Ok(answer)) =
            tokio::time::timeout(JOIN_TIMEOUT, answered).await.map(|it| it.map(|it| it.clone()))
        else {
            let message = "the new address is saved, but this node cannot reach a leader from it";
            let hint = match member.manager {
                Some(_) => "it keeps trying, and `shoal status` says what to do if that fails",
                None => {
                    "it keeps trying. If the managers have moved too, run `shoal swarm rejoin \
                         ADDRESS`"
                }
            };
            return Err(Fault::new(ErrorCode::TimedOut, message).hint(hint));
        };
        if let Some(original) = &answer.original {
            return Err(Fault::new(ErrorCode::FailedPrecondition, copies::rejection(original)));
        }
        self.announce_address().await
    }

    /// Asks the leader to use this manager's address. It does nothing on a worker.
    pub(super) async fn announce_address(&self) -> Result<(), Fault> {
        let active = self.active.lock().await;
        let Some(member) = &active.member else { return Ok(()) };
        let Some(manager) = &member.manager else { return Ok(()) };
        let raft_id = manager.store().raft_id();
        let tls = Arc::clone(&member.tls);
        let address = member.settings.advertise.to_string();
        let orders = member.agent.directives.borrow().clone();
        drop(active);
        let managers = recovery::leader_first(&orders.leader, &orders.managers);
        leader_calls::set_address(&tls, &managers, raft_id, &address).await
    }
}

/// Shoal can't tell a forwarded address from a mistyped one, so the warning covers both. It is also
/// logged, because Docker's CLI doesn't show it.
pub(crate) fn forwarding_warning(settings: &MemberSettings) -> Option<String> {
    let MemberSettings { advertise, listen, .. } = settings;
    let port = listen.port();

    let finding = if !address::is_local(advertise.ip()) {
        format!(
            "this host does not have the address {} (it has {}). Make sure that a router forwards \
             TCP and UDP from {advertise} to port {port} of this host",
            advertise.ip(),
            address::describe_host(),
        )
    } else if !settings.listens_as_advertised() {
        format!(
            "this node advertises {advertise}, but listens on {listen}. Make sure that TCP and UDP \
             are forwarded there"
        )
    } else {
        return None;
    };

    let warning = format!(
        "{finding}. If the address is a mistake, correct it with `shoal swarm set-address \
         ADDRESS:{port}`."
    );
    tracing::warn!("{warning}");
    Some(warning)
}
