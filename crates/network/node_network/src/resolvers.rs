//! Starts and stops the containers' resolvers in netd, and keeps their settings current.

use std::time::Duration;

use base::chain;
use datapath::{LocalContainer, LocalLink};
use interfaces::runtime::RuntimeError;
use netd::Forwarding;
use types::DnsConfig;

use crate::{NodeNetwork, RETRY_PERIOD, failed, networks_of};

/// How soon a change of the host's `resolv.conf` is noticed. The file is polled because it is often
/// a link or a mount that gets replaced.
pub(crate) const RESOLV_CONF_PERIOD: Duration = Duration::from_secs(5);

/// The inputs from which a container's resolver was configured.
#[derive(Debug)]
pub(crate) struct ResolverInputs {
    /// It is barred from forwarding queries.
    is_closed: bool,
    /// The host's `resolv.conf`.
    host: String,
}

impl NodeNetwork {
    /// Redirects every container to its new resolver port, after netd has been replaced.
    pub(crate) async fn redirect_resolvers(&self, ports: &netd::ResolverPorts) -> bool {
        for (id, port) in &ports.by_container {
            if let Err(error) = self.path.set_resolver(id, *port).await {
                // The container is gone, or the data path's own loop will repair it.
                tracing::warn!(
                    container.id = id,
                    error = %chain(&error),
                    "cannot redirect a container's DNS to the resolver"
                );
            }
        }

        let settled = self.repairs.resolver_ports.record(self.netd.settled(ports.epoch).await);
        if settled.is_none() {
            tokio::time::sleep(RETRY_PERIOD).await;
        }
        settled.is_some()
    }

    /// Returns `true` if the container is only on internal networks.
    fn is_isolated(&self, container: &LocalContainer) -> bool {
        let parts = self.parts();
        let is_internal = |end: &LocalLink| {
            let Some(id) = end.network else { return true };
            match (self.local_networks.get(id), parts.as_ref()) {
                (Some(own), _) => own.spec.internal,
                (None, Some(parts)) => parts.get(&id).is_some_and(|part| part.internal),
                // The managers have not been reached since the daemon started, so keep the old
                // setting.
                (None, None) => !container.outward,
            }
        };
        let on_any = networks_of(container).next().is_some();
        on_any && container.links.iter().all(is_internal)
    }

    /// Reconfigures the resolvers whose inputs have changed: the host's name servers, or which
    /// networks are internal. The latter is unknown after a restart until the managers respond.
    pub(crate) async fn serve_changed(&self) {
        let ids: Vec<String> = self.served.lock().keys().cloned().collect();
        if ids.is_empty() {
            self.repairs.resolver_settings.succeed();
            return;
        }

        let host = self.host_resolvers().await;
        // A file without servers is probably being rewritten.
        let has_servers = host.lines().any(|line| line.trim_start().starts_with("nameserver"));
        let mut result = Ok(());
        for id in ids {
            let _turn = self.resolver_locks.lock(&id).await;
            let Some(container) = self.path.container(&id) else { continue };
            let is_closed = self.is_isolated(&container);
            let is_outdated = self.served.lock().get(&id).is_some_and(|known| {
                known.is_closed != is_closed || (known.host != host && has_servers)
            });
            if is_outdated && let Err(error) = self.reconfigure_resolver(&id, &host).await {
                result = result.and(Err(format!("container {id}: {}", chain(&error))));
            }
        }
        self.repairs.resolver_settings.record(result);
    }

    /// Reconfigures the resolver of a container whose networks have changed.
    pub(crate) async fn update_resolver(&self, id: &str) -> Result<(), RuntimeError> {
        let _turn = self.resolver_locks.lock(id).await;
        self.reconfigure_resolver(id, &self.host_resolvers().await).await
    }

    async fn reconfigure_resolver(&self, id: &str, host: &str) -> Result<(), RuntimeError> {
        let Some(container) = self.path.container(id) else {
            return Err(RuntimeError::NoContainer { id: id.to_owned() });
        };
        let port = self.serve(id, &container, host).await?;
        Ok(self.path.set_resolver(id, port).await?)
    }

    pub(crate) async fn stop_resolver(&self, id: &str) -> Result<(), RuntimeError> {
        let _turn = self.resolver_locks.lock(id).await;
        let released = self.netd.release(id).await;
        self.served.lock().remove(id);
        released.map_err(|error| failed("cannot stop serving DNS", &error))
    }

    /// Starts the container's resolver, and returns its port.
    pub(crate) async fn start_resolver(
        &self,
        id: &str,
        container: &LocalContainer,
        host: &str,
    ) -> Result<u16, RuntimeError> {
        let _turn = self.resolver_locks.lock(id).await;
        self.serve(id, container, host).await
    }

    async fn serve(
        &self,
        id: &str,
        container: &LocalContainer,
        host: &str,
    ) -> Result<u16, RuntimeError> {
        let dns = DnsConfig {
            nameservers: container.nameservers.clone(),
            search: container.search.clone(),
            options: container.dns_options.clone(),
        };
        let is_closed = self.is_isolated(container);
        let forward = match is_closed {
            true => Forwarding::None,
            false => Forwarding::choose(host, &dns),
        };
        let served = netd::DnsClient {
            id: id.to_owned(),
            netns: self.path.netns(id),
            networks: networks_of(container).collect(),
            search: if is_closed { Vec::new() } else { netd::search_domains(host, &dns) },
            forward,
            links: container
                .links
                .iter()
                .flat_map(|end| end.options.peer_aliases.clone())
                .collect(),
        };
        let port =
            self.netd.serve(served).await.map_err(|error| failed("cannot serve DNS", &error))?;
        self.served
            .lock()
            .insert(id.to_owned(), ResolverInputs { is_closed, host: host.to_owned() });
        Ok(port)
    }
}
