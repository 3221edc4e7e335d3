//! The options of `shoal swarm update` that add and remove floating IPs, and the wait for them.

use std::net::IpAddr;
use std::time::Duration;

use docker_api::object::{FloatingIpInfo, FloatingIpState, Swarm};
use tokio::time::{Instant, sleep};
use types::ClusterSpec;
use types::floating_ip::{FLAG, parse_address};

use crate::client::Daemon;
use crate::commands::print_line;
use crate::error::CliError;

const POLL_PERIOD: Duration = Duration::from_millis(100);
/// A failure only counts after this time, because its cause may just have been fixed.
const FAILURE_GRACE: Duration = Duration::from_secs(2);
/// Longer than a hook may run.
const WAIT_MAX: Duration = Duration::from_secs(90);

#[derive(clap::Args, Debug)]
pub(super) struct FloatingIpFlags {
    /// Add an address that one node holds and that moves if the node fails, such as 192.168.1.50
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = parse_address)]
    floating_ip: Vec<IpAddr>,
    /// Remove a floating IP
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = parse_address)]
    floating_ip_rm: Vec<IpAddr>,
}

impl FloatingIpFlags {
    pub(super) fn is_empty(&self) -> bool {
        self.floating_ip.is_empty() && self.floating_ip_rm.is_empty()
    }

    pub(super) async fn check(&self, daemon: &mut Daemon) -> Result<(), CliError> {
        if self.is_empty() {
            return Ok(());
        }
        if let Some(both) = self.floating_ip.iter().find(|it| self.floating_ip_rm.contains(it)) {
            return Err(CliError::usage(FLAG, format!("cannot both add and remove {both}")));
        }

        let swarm: Swarm = daemon.get("/swarm").await?;
        for address in &self.floating_ip_rm {
            let Some(FloatingIpInfo { node, state, .. }) = find(&swarm, *address) else {
                let message = format!("{address} is not a floating IP of this swarm");
                return Err(CliError::failed(message).hint("`shoal node ls` shows them"));
            };
            if !node.is_empty() && state != FloatingIpState::Active {
                eprintln!("WARNING: {node} may keep {address} until it reconnects or reboots.");
            }
        }
        Ok(())
    }

    pub(super) fn apply(&self, spec: &mut ClusterSpec) {
        if self.is_empty() {
            return;
        }
        let mut addresses = spec.floating_ips();
        addresses.extend(&self.floating_ip);
        addresses.retain(|address| !self.floating_ip_rm.contains(address));
        spec.set_floating_ips(&addresses);
    }

    pub(super) async fn wait(&self, daemon: &mut Daemon) -> Result<(), CliError> {
        for address in &self.floating_ip_rm {
            wait_until_released(daemon, *address).await?;
        }

        for address in &self.floating_ip {
            let info = wait_until_active(daemon, *address).await?;
            print_line(format!("Floating IP {address} is on {}.", info.node))?;
            if !info.can_move {
                eprintln!(
                    "WARNING: no other node can take {address} over. That needs a second node on \
                     its subnet, with the same label shoal.site if they are behind NAT."
                );
            }
        }
        Ok(())
    }
}

fn find(swarm: &Swarm, address: IpAddr) -> Option<FloatingIpInfo> {
    let address = address.to_string();
    swarm.floating_ips.iter().find(|it| it.address == address).cloned()
}

async fn wait_until_released(daemon: &mut Daemon, address: IpAddr) -> Result<(), CliError> {
    let started = Instant::now();
    loop {
        let swarm: Swarm = daemon.get("/swarm").await?;
        let Some(info) = find(&swarm, address) else { return Ok(()) };
        if started.elapsed() >= WAIT_MAX {
            let message = format!("{} has not released {address} yet", info.node);
            return Err(CliError::timed_out(message).hint("check that node's log"));
        }
        sleep(POLL_PERIOD).await;
    }
}

async fn wait_until_active(
    daemon: &mut Daemon,
    address: IpAddr,
) -> Result<FloatingIpInfo, CliError> {
    let started = Instant::now();
    loop {
        let swarm: Swarm = daemon.get("/swarm").await?;
        let info = find(&swarm, address).unwrap_or_default();
        match info.state {
            FloatingIpState::Active => return Ok(info),
            FloatingIpState::Failed if started.elapsed() >= FAILURE_GRACE => {
                let message = format!("floating IP {address} is down: {}", info.reason);
                return Err(CliError::failed(message).hint(info.hint));
            }
            _ if started.elapsed() >= WAIT_MAX => {
                let message = format!("no node has taken floating IP {address} yet");
                return Err(CliError::timed_out(message).hint("run `shoal status`"));
            }
            _ => sleep(POLL_PERIOD).await,
        }
    }
}
