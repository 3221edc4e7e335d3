//! The routes and certificates in the form in which requests look them up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::IpNet;
use rustls::ServerConfig;
use rustls::sign::CertifiedKey;
use types::delivery::LoadOrder;
use types::web::{ANY_HOST, ProxyRoute, RouteTarget, WebPart};

use crate::backend::Service;
use crate::middleware::limiter::Limiters;
use crate::passthrough::ManagerLink;
use crate::route::Route;
use crate::stats::Counters;
use crate::{ProxyUpdate, tls};

/// Where a name's TLS connections end.
#[derive(Clone)]
pub(crate) enum TlsEnd {
    Here(Arc<ServerConfig>),
    Manager(Arc<ManagerLink>),
}

#[derive(Default)]
pub(crate) struct Host {
    /// The highest rank comes first, and within a rank the longest path.
    pub routes: Vec<Arc<Route>>,
    tls: Option<TlsEnd>,
    pub counters: Arc<Counters>,
}

#[derive(Default)]
pub(crate) struct Table {
    pub hosts: HashMap<String, Host>,
    pub challenges: HashMap<String, String>,
    pub managers: Option<Arc<ManagerLink>>,
    /// The services whose load the managers need, by ID.
    pub measured: BTreeMap<String, Arc<Service>>,
    pub source: Option<Ipv4Addr>,
    pub attached_networks: Vec<IpNet>,
    pub trusted_proxies: Vec<IpNet>,
    pub proxy_protocol_from: Vec<IpNet>,
}

impl Table {
    /// The name's own entry, and then that of its wildcard. Without either, the one for any name.
    pub(crate) fn hosts_for(&self, name: &str) -> impl Iterator<Item = &Host> {
        let own = self.hosts.get(name);
        let wider = std::iter::once_with(move || {
            let wildcard =
                name.split_once('.').and_then(|it| self.hosts.get(&format!("*.{}", it.1)));
            wildcard.or_else(|| self.hosts.get(ANY_HOST).filter(|_| own.is_none()))
        });
        own.into_iter().chain(wider.flatten())
    }

    pub(crate) fn has_h2c_route(&self, name: &str) -> bool {
        self.hosts_for(name).flat_map(|host| &host.routes).any(|route| route.spec.options.is_h2c)
    }

    pub(crate) fn trusts(&self, client: std::net::IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(&client))
    }

    /// Uses the lowest name that is an IP address.
    pub(crate) fn tls_end_for_address(&self) -> Option<TlsEnd> {
        let address = self.hosts.keys().filter_map(|name| name.parse::<Ipv4Addr>().ok()).min()?;
        self.tls_end(&address.to_string())
    }

    /// The API's name never falls back to a wildcard, so on a worker its handshake fails before
    /// the client has sent a token.
    pub(crate) fn tls_end(&self, name: &str) -> Option<TlsEnd> {
        let is_api = |host: &Host| host.routes.iter().any(|it| it.spec.target == RouteTarget::Api);
        self.hosts_for(name).find(|host| host.tls.is_some() || is_api(host))?.tls.clone()
    }
}

/// Everything that the daemon has sent, by key. A part is only compiled when it changes.
#[derive(Default)]
pub(crate) struct TableBuilder {
    routes: BTreeMap<String, Arc<Route>>,
    keys: BTreeMap<String, (String, Arc<CertifiedKey>)>,
    challenges: BTreeMap<String, (String, String)>,
    managers: Option<(String, Arc<ManagerLink>)>,
    orders: BTreeMap<String, (String, LoadOrder)>,
    /// By the key of their backends.
    pub services: HashMap<String, Arc<Service>>,
    pub limiters: Limiters,
}

impl TableBuilder {
    /// Returns a new table unless only backends have changed. Those are changed in place.
    pub(crate) fn apply(
        &mut self,
        update: ProxyUpdate,
        old: &Table,
        problems: &mut Vec<String>,
    ) -> Option<Table> {
        let mut is_changed = update.is_full
            || update.source != old.source
            || update.attached_networks != old.attached_networks;
        if update.is_full {
            self.routes.retain(|key, _| update.changes.contains_key(key));
            self.keys.retain(|key, _| update.changes.contains_key(key));
            self.challenges.clear();
            self.orders.clear();
            self.managers = None;
            self.services.retain(|key, _| update.changes.contains_key(key));
        }
        for (key, part) in update.changes {
            is_changed |= !matches!(part.as_deref(), Some(WebPart::Backends { .. }));
            if let Err(problem) = self.set(key.clone(), part.as_deref()) {
                problems.push(format!("{key}: {problem}"));
            }
        }
        self.limiters.forget_unused();

        let table = Table {
            source: update.source,
            attached_networks: update.attached_networks,
            trusted_proxies: update.trusted_proxies,
            proxy_protocol_from: update.proxy_protocol_from,
            ..Table::default()
        };
        is_changed.then(|| self.fill(table, old, problems))
    }

    fn set(&mut self, key: String, part: Option<&WebPart>) -> Result<(), String> {
        match part {
            Some(WebPart::Route(spec)) => return self.set_route(key, spec),
            Some(WebPart::Certificate { name, chain, key: private }) => {
                self.keys.insert(key, (name.clone(), tls::certified_key(chain, &private.0)?));
            }
            Some(WebPart::Challenge { token, response }) => {
                self.challenges.insert(key, (token.clone(), response.clone()));
            }
            Some(WebPart::Passthrough(part)) => {
                self.managers = Some((key, Arc::new(ManagerLink::new(part))));
            }
            Some(WebPart::Backends { tasks, .. }) => {
                self.services.entry(key).or_default().set_tasks(tasks);
            }
            Some(WebPart::Load { service, order }) => {
                self.orders.insert(key, (service.clone(), *order));
            }
            None => {
                self.orders.remove(&key);
                self.routes.remove(&key);
                self.keys.remove(&key);
                self.challenges.remove(&key);
                self.managers.take_if(|known| known.0 == key);
                self.services.remove(&key).inspect(|service| service.set_tasks(&[]));
            }
        }
        Ok(())
    }

    fn set_route(&mut self, key: String, spec: &ProxyRoute) -> Result<(), String> {
        let (route, result) = match Route::compile(&key, spec, self) {
            Ok(route) => (route, Ok(())),
            Err(problem) => (Route::blocked(spec), Err(problem)),
        };
        self.routes.insert(key, Arc::new(route));
        result
    }

    pub(crate) fn service(&mut self, id: &str) -> Arc<Service> {
        Arc::clone(self.services.entry(backends_key(id)).or_default())
    }

    fn fill(&self, mut table: Table, old: &Table, problems: &mut Vec<String>) -> Table {
        for route in self.routes.values().rev() {
            table.hosts.entry(route.spec.host.clone()).or_default().routes.push(Arc::clone(route));
        }
        for (name, host) in &mut table.hosts {
            host.routes.sort_by_key(|route| Reverse((route.spec.rank, route.spec.path.len())));
            if let Some(known) = old.hosts.get(name) {
                host.counters = Arc::clone(&known.counters);
            }
        }
        for (name, key) in self.keys.values() {
            let routes = table.hosts_for(name).flat_map(|host| &host.routes);
            let cas: Vec<&str> = routes.filter_map(|it| it.spec.client_ca.as_deref()).collect();
            match (tls::server_config(key, &cas.join("\n")), table.hosts.get_mut(name)) {
                (Ok(config), Some(host)) => host.tls = Some(TlsEnd::Here(config)),
                (Ok(_), None) => {}
                (Err(problem), _) => problems.push(format!("{name}: {problem}")),
            }
        }
        if let Some((_, link)) = &self.managers {
            for name in &link.names {
                let Some(host) = table.hosts.get_mut(name) else { continue };
                host.tls.get_or_insert_with(|| TlsEnd::Manager(Arc::clone(link)));
            }
            table.managers = Some(Arc::clone(link));
        }
        table.challenges = self.challenges.values().cloned().collect();
        table.measured = self.apply_orders(old);
        table
    }

    fn apply_orders(&self, old: &Table) -> BTreeMap<String, Arc<Service>> {
        let mut measured = BTreeMap::new();
        for (id, order) in self.orders.values() {
            // A service whose routes are all blocked is still reported as idle.
            let service = self.services.get(&backends_key(id)).cloned().unwrap_or_default();
            service.set_order(*order);
            measured.insert(id.clone(), service);
        }

        for (id, service) in &old.measured {
            if measured.get(id).is_none_or(|current| !Arc::ptr_eq(current, service)) {
                service.set_order(LoadOrder::default());
            }
        }
        measured
    }
}

fn backends_key(service: &str) -> String {
    WebPart::Backends { service: service.to_owned(), tasks: Vec::new() }.key()
}

/// The inverse of [`backends_key`].
pub(crate) fn service_id(key: &str) -> &str {
    key.split_once(' ').map_or(key, |(_, id)| id)
}
