//! Connects a running container to a local network, and waits for connections to cluster networks
//! to take effect.
//!
//! If connecting fails, the container is left as it was.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use base::chain;
use datapath::{AttachedBy, ConnectOptions, LocalContainer};
use interfaces::runtime::{ContainerBackend, ContainerState, RuntimeError};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use parking_lot::Mutex;
use tokio::sync::watch;
use types::{Attachment, ErrorCode, Fault, LocalNetwork, NetworkId};

use super::NodeNetwork;
use crate::PluginRelease;

/// The addresses and aliases in a request to connect a container to a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectSettings {
    pub v4: Option<std::net::Ipv4Addr>,
    pub v6: Option<std::net::Ipv6Addr>,
    pub aliases: Vec<String>,
}

impl ConnectSettings {
    /// Fails if an address or an alias is invalid.
    pub fn parse(ip: &str, ip6: &str, aliases: Vec<String>) -> Result<Self, Fault> {
        types::validate_aliases("--alias", &aliases)?;
        Ok(Self { v4: parse("--ip", ip)?, v6: parse("--ip6", ip6)?, aliases })
    }
}

fn parse<T: FromStr>(flag: &str, text: &str) -> Result<Option<T>, Fault> {
    let bad = |_| {
        let family = if flag == "--ip" { "IPv4" } else { "IPv6" };
        Fault::invalid(flag, format!("`{text}` is not an {family} address"))
    };
    if text.is_empty() { Ok(None) } else { text.parse().map(Some).map_err(bad) }
}

/// The result of each container's last attempt to attach. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(super) struct AttachResults {
    failed: Arc<Mutex<BTreeMap<String, String>>>,
    count: watch::Sender<u64>,
}

impl AttachResults {
    pub(super) fn record(&self, id: &str, error: Option<&RuntimeError>) {
        let mut failed = self.failed.lock();
        match error {
            Some(error) => drop(failed.insert(id.to_owned(), chain(error).to_string())),
            None => drop(failed.remove(id)),
        }
        drop(failed);
        self.count.send_modify(|count| *count += 1);
    }

    pub(super) fn forget(&self, id: &str) {
        self.record(id, None);
    }

    fn last_error(&self, id: &str) -> Option<String> {
        self.failed.lock().get(id).cloned()
    }
}

impl NodeNetwork {
    /// Waits until a container has been connected to a network, or disconnected from it. On
    /// timeout, it returns the reason of the last failure.
    pub async fn wait_until_connected(
        &self,
        id: &str,
        network: NetworkId,
        connected: bool,
        deadline: tokio::time::Instant,
    ) -> Result<(), String> {
        let mut attempts = self.attach_results.count.subscribe();
        loop {
            attempts.borrow_and_update();
            let reason = self.attach_results.last_error(id);
            if reason.is_none() && self.is_connected(id, network) == connected {
                return Ok(());
            }
            let changed = tokio::time::timeout_at(deadline, attempts.changed()).await;
            if changed.is_err() {
                return Err(reason.unwrap_or_else(|| "context deadline exceeded".to_owned()));
            }
        }
    }

    /// Returns `true` if a user has connected the container to the network.
    fn is_connected(&self, id: &str, network: NetworkId) -> bool {
        let links = self.path.container(id).map(|container| container.links).unwrap_or_default();
        let connected = |end: &datapath::LocalLink| {
            end.network == Some(network) && end.asked_by == AttachedBy::Managers
        };
        links.iter().any(connected)
    }

    /// Finds a container by reference, and fails unless it is running.
    pub async fn find_running(
        &self,
        runtime: &impl ContainerBackend,
        text: &str,
    ) -> Result<(String, LocalContainer), Fault> {
        let (id, container) = self.find_container(text)?;
        let all = runtime.observe().await.or_fault(FaultStyle::Internal)?;
        let is_running = |item: &&interfaces::runtime::ContainerObservation| {
            item.id == id && matches!(item.state, ContainerState::Running { .. })
        };
        match all.iter().find(is_running) {
            Some(_) => Ok((id, container)),
            None => {
                let name = container.names.first().unwrap_or(&id);
                let message = format!("container {name} is not running");
                Err(Fault::new(ErrorCode::FailedPrecondition, message))
            }
        }
    }

    /// Connects a container to a local network.
    pub async fn connect_local(
        &self,
        id: &str,
        network: &LocalNetwork,
        options: ConnectSettings,
    ) -> Result<(), Fault> {
        match network.id {
            NetworkId::HOST => {
                let message = "container cannot be disconnected from host network or connected to \
                               host network";
                return Err(Fault::new(ErrorCode::FailedPrecondition, message));
            }
            NetworkId::NONE => {
                let message = "container cannot be connected to multiple networks with one of the \
                               networks in private (none) mode";
                return Err(Fault::new(ErrorCode::FailedPrecondition, message));
            }
            NetworkId::BRIDGE => {
                if !options.aliases.is_empty() {
                    let message =
                        "network-scoped aliases are only supported for user-defined networks";
                    return Err(Fault::invalid("--alias", message));
                }
                self.ensure_bridge().await?;
            }
            _ if network.spec.config_only || network.swarm => {
                let name = &network.spec.name;
                let what = if network.swarm {
                    format!("network {name} not manually attachable")
                } else {
                    format!(
                        "network {name} is configuration-only: containers cannot be attached to it"
                    )
                };
                let hint = if network.swarm { "create the network with --attachable" } else { "" };
                return Err(Fault::new(ErrorCode::PermissionDenied, what).hint(hint));
            }
            _ => {}
        }
        let attachment = Attachment { network: network.id, v4: options.v4, v6: options.v6 };
        let connected = self
            .try_connect_local(id, ConnectOptions { attachment, aliases: options.aliases })
            .await;
        self.release_plugin_endpoints(id, PluginRelease::Wait).await;
        connected
    }

    async fn try_connect_local(&self, id: &str, options: ConnectOptions) -> Result<(), Fault> {
        let network = options.attachment.network;
        let _plugins =
            self.prepare_plugin_endpoints(id, vec![(&options.attachment).into()]).await?;
        self.path.connect_container(id, options).await?;
        if let Err(error) = self.update_resolver(id).await {
            self.path.disconnect_container(id, network).await?;
            return Err(FaultStyle::Internal.fault(error));
        }
        self.sync_dns().await;
        Ok(())
    }

    pub async fn disconnect_local(&self, id: &str, network: &LocalNetwork) -> Result<(), Fault> {
        self.path.disconnect_container(id, network.id).await?;
        self.sync_dns().await;
        self.release_plugin_endpoints(id, PluginRelease::Wait).await;
        self.update_resolver(id).await.or_fault(FaultStyle::Internal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_rejected_with_their_flag() {
        let options =
            |ip, ip6, alias: &str| ConnectSettings::parse(ip, ip6, vec![alias.to_owned()]);
        let good = options("10.0.0.7", "fd00::7", "db").unwrap();
        assert!(good.v4.is_some() && good.v6.is_some());
        for (options, field) in [
            (options("10.0.0", "", "db"), "--ip"),
            (options("fd00::7", "", "db"), "--ip"),
            (options("", "10.0.0.7", "db"), "--ip6"),
            (options("", "", "a b"), "--alias"),
            (options("", "", ""), "--alias"),
        ] {
            assert_eq!(options.unwrap_err().field, field);
        }
    }
}
