//! Finds, lists, inspects and prunes the networks that this node knows, for the Docker API.
//!
//! If a cluster network and a local network have the same name, the name means the cluster's. The
//! local one is still reachable by its ID.

use base::Timestamp;
use datapath::{AttachedBy, LocalContainer, TunnelCheckResult};
use types::{
    ErrorCode, Fault, Labels, LocalNetwork, NetworkId, NetworkPart, NetworkSpec, PruneFilter,
    Subnet, has_labels,
};

use super::NodeNetwork;

/// A network as this node knows it.
#[derive(Clone, Debug)]
pub enum KnownNetwork {
    Local(LocalNetwork),
    /// A cluster network that this node is on.
    Cluster(NetworkPart),
}

/// Selects networks for a list. An empty field matches all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkFilter {
    /// ID prefixes. `names` holds substrings of names.
    pub ids: Vec<String>,
    pub names: Vec<String>,
    pub drivers: Vec<String>,
    pub labels: Labels,
    /// `swarm` or `local`.
    pub scopes: Vec<String>,
    /// `custom` or `builtin`.
    pub types: Vec<String>,
    /// If `true`, only networks without containers.
    pub dangling: Option<bool>,
}

/// A network, with what this node knows about it.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkView {
    pub network: LocalNetwork,
    pub in_use: bool,
    pub vni: u32,
    pub mtu: u32,
    /// This node's containers. Like tunnels, they are filled in only for a single network.
    pub containers: Vec<NetworkContainer>,
    pub tunnels: Vec<TunnelCheckResult>,
}

/// One container of this node on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkContainer {
    pub id: String,
    pub name: String,
    pub mac: String,
    /// With prefix lengths.
    pub addresses: Vec<String>,
    /// It was connected by a user, not by its service.
    pub connected: bool,
}

impl KnownNetwork {
    pub fn id(&self) -> NetworkId {
        match self {
            Self::Local(network) => network.id,
            Self::Cluster(part) => part.id,
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Local(network) => &network.spec.name,
            Self::Cluster(part) => &part.name,
        }
    }

    const fn scope(&self) -> &'static str {
        match self {
            Self::Local(network) if !network.swarm => "local",
            Self::Local(_) | Self::Cluster(_) => "swarm",
        }
    }

    fn labels(&self) -> Labels {
        match self {
            Self::Local(network) => network.spec.labels.clone(),
            Self::Cluster(_) => Labels::new(),
        }
    }

    pub fn driver_name(&self) -> &str {
        match self {
            Self::Local(network) => network.spec.driver_name(),
            Self::Cluster(part) => part.driver.name_or(&part.plugin),
        }
    }
}

impl NodeNetwork {
    fn known_networks(&self) -> Vec<KnownNetwork> {
        let own = self.local_networks.all().into_iter().map(KnownNetwork::Local);
        own.chain(self.path.overlays().into_iter().map(KnownNetwork::Cluster)).collect()
    }

    /// Finds a network by ID, name or ID prefix.
    pub fn find(&self, text: &str) -> Result<KnownNetwork, Fault> {
        // Look up IDs directly: every start and stop does this, and listing overlays waits for the
        // data path.
        match text.parse().ok().and_then(|id| self.local_networks.get(id)) {
            Some(own) => Ok(KnownNetwork::Local(own)),
            None => pick(self.known_networks(), text),
        }
    }

    /// Returns the driver of a network that a container is on, without waiting for the data path.
    #[must_use]
    pub fn driver_of(&self, id: NetworkId) -> String {
        match self.local_networks.get(id) {
            Some(own) => KnownNetwork::Local(own).driver_name().to_owned(),
            None if id == NetworkId::HOST => "host".to_owned(),
            None if id == NetworkId::NONE => "null".to_owned(),
            None => "overlay".to_owned(),
        }
    }

    pub fn list(&self, filter: &NetworkFilter) -> Vec<NetworkView> {
        let containers = self.path.containers();
        let listed = |known: &KnownNetwork| {
            !self.is_disabled(known.id()) && is_listed(known, filter, is_used(known, &containers))
        };
        let known = self.known_networks().into_iter().filter(listed);
        known.map(|known| view(&known, &containers)).collect()
    }

    /// Creates the default bridge if `text` refers to it. Setup scripts look up its gateway, and
    /// listen on it, before any container has run.
    pub async fn prepare_for_inspect(&self, text: &str) {
        let is_bridge = self.find(text).is_ok_and(|known| known.id() == NetworkId::BRIDGE);
        if is_bridge
            && !self.is_disabled(NetworkId::BRIDGE)
            && let Err(fault) = self.ensure_bridge().await
        {
            tracing::warn!(%fault, "cannot create the default bridge");
        }
    }

    pub async fn get(&self, text: &str) -> Result<NetworkView, Fault> {
        let containers = self.path.containers();
        let known = self.find(text)?;
        if self.is_disabled(known.id()) {
            return Err(Fault::new(ErrorCode::NotFound, format!("network {text} not found")));
        }

        let mut shown = view(&known, &containers);
        shown.containers = on_network(&known, &containers);
        if let KnownNetwork::Cluster(part) = &known
            && part.encrypted
        {
            let tunnels = self.path.tunnels_to(part.id).await;
            shown.tunnels = tunnels.map_err(|error| {
                Fault::new(ErrorCode::Internal, base::chain(&error).to_string())
            })?;
        }
        Ok(shown)
    }

    pub async fn remove(&self, text: &str) -> Result<(), Fault> {
        match self.find(text)? {
            KnownNetwork::Local(network) if !network.swarm => self.remove_local(&network).await,
            known => {
                let message = format!("network {} is a cluster network", known.name());
                Err(Fault::new(ErrorCode::NotAManager, message)
                    .hint("run the command on a manager"))
            }
        }
    }

    /// Removes each network separately, so one that comes into use meanwhile stays while the others
    /// go.
    pub async fn prune(&self, filter: &PruneFilter) -> Result<Vec<String>, Fault> {
        let mut names = Vec::new();
        for network in
            self.local_networks.recorded().iter().filter(|network| is_pruned(network, filter))
        {
            match self.remove_local(network).await {
                Ok(()) => names.push(network.spec.name.clone()),
                Err(fault) if fault.code == ErrorCode::Conflict => {}
                Err(fault) => return Err(fault),
            }
        }
        Ok(names)
    }

    /// Finds a local container by ID, name or ID prefix.
    pub fn find_container(&self, text: &str) -> Result<(String, LocalContainer), Fault> {
        let all = self.path.containers();
        let exact = |(id, container): &&(String, LocalContainer)| {
            id == text || container.names.iter().any(|name| name == text)
        };
        if let Some(found) = all.iter().find(exact) {
            return Ok(found.clone());
        }
        let mut found = all.iter().filter(|(id, _)| !text.is_empty() && id.starts_with(text));
        match (found.next(), found.next()) {
            (Some(item), None) => Ok(item.clone()),
            (None, _) => {
                let message = format!("No such container: {text}");
                Err(Fault::new(ErrorCode::NotFound, message)
                    .hint("specify a container on this node, by ID or as service.slot.id"))
            }
            (Some(_), Some(_)) => {
                let message = format!("multiple containers found with provided prefix: {text}");
                Err(Fault::new(ErrorCode::Invalid, message))
            }
        }
    }
}

pub(super) fn pick(known: Vec<KnownNetwork>, text: &str) -> Result<KnownNetwork, Fault> {
    let by_id =
        |known: &KnownNetwork| known.id().to_string() == text || known.id().for_clients() == text;
    let by_name = |known: &KnownNetwork| known.name().eq_ignore_ascii_case(text);
    let in_cluster = |known: &KnownNetwork| known.scope() == "swarm";
    let found = known
        .iter()
        .find(|item| by_id(item))
        .or_else(|| known.iter().find(|item| by_name(item) && in_cluster(item)))
        .or_else(|| known.iter().find(|item| by_name(item)));
    if let Some(found) = found {
        return Ok(found.clone());
    }
    let starts =
        |item: &&KnownNetwork| !text.is_empty() && item.id().for_clients().starts_with(text);
    let mut found = known.iter().filter(starts);
    match (found.next(), found.count()) {
        (Some(item), 0) => Ok(item.clone()),
        (None, _) => Err(Fault::new(ErrorCode::NotFound, format!("network {text} not found"))),
        (Some(_), more) => {
            let message = format!("network {text} is ambiguous ({} matches found)", more + 1);
            Err(Fault::new(ErrorCode::Invalid, message))
        }
    }
}

fn is_used(known: &KnownNetwork, containers: &[(String, LocalContainer)]) -> bool {
    let id = Some(known.id());
    containers.iter().any(|(_, container)| container.link(id).is_some())
}

fn is_listed(known: &KnownNetwork, filter: &NetworkFilter, in_use: bool) -> bool {
    let any = |wanted: &[String], own: &str| wanted.is_empty() || wanted.iter().any(|w| w == own);
    let id = known.id().for_clients();
    let prefix =
        |wanted: &String| id.starts_with(wanted.as_str()) || known.id().to_string() == *wanted;
    let part = |wanted: &String| known.name().contains(wanted.as_str());
    let kind = if known.id().is_predefined() { "builtin" } else { "custom" };
    (filter.ids.is_empty() || filter.ids.iter().any(prefix))
        && (filter.names.is_empty() || filter.names.iter().any(part))
        && any(&filter.drivers, known.driver_name())
        && any(&filter.scopes, known.scope())
        && any(&filter.types, kind)
        && has_labels(&known.labels(), &filter.labels)
        // Predefined networks are never dangling.
        && filter.dangling.is_none_or(|dangling| {
            dangling != (in_use || known.id().is_predefined())
        })
}

fn is_pruned(network: &LocalNetwork, filter: &PruneFilter) -> bool {
    !network.id.is_predefined()
        && !network.swarm
        && !network.spec.config_only
        && filter.matches(&network.spec.labels, network.created)
}

fn view(known: &KnownNetwork, containers: &[(String, LocalContainer)]) -> NetworkView {
    let (network, vni, mtu) = match known {
        KnownNetwork::Local(network) => {
            (network.clone(), 0, network.spec.mtu().unwrap_or_default())
        }
        KnownNetwork::Cluster(part) => (as_network(part), part.vni, part.mtu),
    };
    let in_use = is_used(known, containers);
    NetworkView { network, in_use, vni, mtu, containers: Vec::new(), tunnels: Vec::new() }
}

/// Converts a network from the network map into a `LocalNetwork`.
fn as_network(part: &NetworkPart) -> LocalNetwork {
    let spec = NetworkSpec {
        name: part.name.clone(),
        driver: part.driver,
        ingress: part.ingress,
        internal: part.internal,
        ipv4: part.subnets.iter().any(|(net, _)| net.addr().is_ipv4()),
        ipv6: part.subnets.iter().any(|(net, _)| net.addr().is_ipv6()),
        options: part.options.clone(),
        plugins: types::NetworkPlugins { driver: part.plugin.clone(), ..Default::default() },
        ..NetworkSpec::default()
    };
    let subnet =
        |(net, gateway): &(ipnet::IpNet, std::net::IpAddr)| Subnet::new(*net, None, Some(*gateway));
    let subnets = part.subnets.iter().map(subnet).collect();
    LocalNetwork { id: part.id, created: Timestamp(0), spec, subnets, swarm: true }
}

fn on_network(
    known: &KnownNetwork,
    containers: &[(String, LocalContainer)],
) -> Vec<NetworkContainer> {
    let nets: Vec<ipnet::IpNet> = match known {
        KnownNetwork::Local(network) => network.nets().collect(),
        KnownNetwork::Cluster(part) => part.subnets.iter().map(|(net, _)| *net).collect(),
    };
    let prefixed = |address: std::net::IpAddr, end: &datapath::LocalLink| {
        let nets = end.options.plugin.as_ref().map_or(&nets, |link| &link.addresses);
        let net = nets.iter().find(|net| net.contains(&address));
        net.map_or_else(|| address.to_string(), |net| format!("{address}/{}", net.prefix_len()))
    };
    let mut all = Vec::new();
    for (id, container) in containers {
        let bare = (container.linkless == Some(known.id())).then(datapath::LocalLink::default);
        if let Some(end) = container.link(Some(known.id())).or(bare.as_ref()) {
            let own = end.v4.map(Into::into).into_iter().chain(end.v6.map(Into::into));
            all.push(NetworkContainer {
                id: id.clone(),
                name: container.names.first().unwrap_or(id).clone(),
                mac: crate::inspect::format_mac(end.hardware),
                addresses: own.map(|address| prefixed(address, end)).collect(),
                connected: end.asked_by != AttachedBy::Service,
            });
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use types::NetworkDriver;

    use super::*;

    fn local(number: u128, name: &str) -> KnownNetwork {
        let mut network = LocalNetwork::predefined_bridge();
        network.id = NetworkId(base::Id::from_u128(number << 64).unwrap());
        network.spec.name = name.into();
        KnownNetwork::Local(network)
    }

    fn cluster(number: u128, name: &str) -> KnownNetwork {
        let KnownNetwork::Local(network) = local(number, name) else { unreachable!() };
        KnownNetwork::Cluster(NetworkPart {
            id: network.id,
            name: name.into(),
            driver: NetworkDriver::Overlay,
            vni: 4096,
            mtu: 1450,
            ingress: false,
            internal: false,
            encrypted: false,
            subnets: Vec::new(),
            options: Default::default(),
            config_from: String::new(),
            plugin: String::new(),
        })
    }

    #[test]
    fn a_cluster_network_shadows_a_local_one_with_the_same_name() {
        let all = || vec![local(1, "lan"), local(2, "back"), cluster(3, "Back")];
        let found = |text: &str| pick(all(), text).map(|known| known.scope());
        assert_eq!(found("lan").unwrap(), "local");
        assert_eq!(found("back").unwrap(), "swarm");
        assert_eq!(found(&local(2, "").id().to_string()).unwrap(), "local");
        assert_eq!(found("x").unwrap_err().code, ErrorCode::NotFound);
        assert_eq!(found("0").unwrap_err().message, "network 0 is ambiguous (3 matches found)");
        assert_eq!(found("").unwrap_err().code, ErrorCode::NotFound);
    }

    #[test]
    fn local_lists_use_the_same_filters_as_cluster_lists() {
        let mut bridge = local(1, "lan");
        if let KnownNetwork::Local(network) = &mut bridge {
            network.spec.labels.insert("team".into(), "a".into());
        }
        let base = NetworkFilter::default();
        let label = |value: &str| [("team".to_owned(), value.to_owned())].into();
        for (request, listed) in [
            (base.clone(), true),
            (NetworkFilter { scopes: vec!["swarm".into()], ..base.clone() }, false),
            (NetworkFilter { drivers: vec!["bridge".into()], ..base.clone() }, true),
            (NetworkFilter { types: vec!["builtin".into()], ..base.clone() }, false),
            (NetworkFilter { labels: label("a"), ..base.clone() }, true),
            (NetworkFilter { labels: label("b"), ..base.clone() }, false),
            (NetworkFilter { dangling: Some(true), ..base.clone() }, true),
            (NetworkFilter { dangling: Some(false), ..base.clone() }, false),
            (NetworkFilter { names: vec!["an".into()], ..base.clone() }, true),
        ] {
            assert_eq!(is_listed(&bridge, &request, false), listed, "{request:?}");
        }
    }
}
