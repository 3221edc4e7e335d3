//! Decides who may connect to a published port.
//!
//! The port's own list decides if it has one, and otherwise the host's firewall does. A port from
//! before 0.6 is exempt from the firewall. The managers work that out for services, and a node for
//! its standalone containers. The data path only looks the result up.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use base::Timestamp;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::labels::{PORT_ALLOW, PORT_ALLOW_PREFIX};
use crate::limits::PORT_SOURCES_MAX;
use crate::web::{items, parse_subnet};
use crate::{Fault, Labels, PortProtocol, PortRange, PortSpec, ServiceSpec};

/// The list that admits every source.
pub const ANYONE: &str = "anyone";
/// How [`Audience::Private`] is shown.
pub const PRIVATE_SOURCES: &str = "private networks";
const EVERY_ADDRESS: [IpNet; 2] = [
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 0)),
];

/// A port as its user names it: by its published number, or by its target if Shoal picks one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortKey {
    pub protocol: PortProtocol,
    pub published: u16,
    /// Zero unless `published` is.
    pub target: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Audience {
    /// These sources, whatever the host's firewall says.
    Listed(Arc<[IpNet]>),
    /// The sources that the host's firewall admits.
    Firewall,
    /// Those of them that are on private or attached networks, like the clients of its site.
    Private,
    /// Anyone, because the port was published before Shoal respected firewalls.
    Exempt,
}

/// The audiences of the ports of one service or container. Release 0.5 sends no rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortAccess {
    pub rules: Vec<PortRule>,
    pub claim: PortClaim,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRule {
    pub ports: BTreeSet<PortKey>,
    pub audience: Audience,
}

/// The last time that a user has asked for a service's ports. Only a new claim takes a port that a
/// host program has had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortClaim {
    pub at: Timestamp,
    /// An import is about to make Docker release the ports.
    pub waits: bool,
}

/// Something that stays as open as it was before 0.6, or in an imported Swarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exemption {
    /// It belongs to the service's name, so it outlives the service.
    Ports { service: String, ports: BTreeSet<PortKey> },
    /// A private host name that is served to any client.
    Site(String),
}

impl Exemption {
    #[must_use]
    pub fn key(&self) -> String {
        match self {
            Self::Ports { service, .. } => Self::key_of_service(service),
            Self::Site(host) => Self::key_of_site(host),
        }
    }

    #[must_use]
    pub fn key_of_service(name: &str) -> String {
        format!("service/{}", name.to_lowercase())
    }

    #[must_use]
    pub fn key_of_site(host: &str) -> String {
        format!("site/{host}")
    }
}

impl PortKey {
    #[must_use]
    pub const fn new(protocol: PortProtocol, published: u16, target: u16) -> Self {
        Self { protocol, published, target: if published == 0 { target } else { 0 } }
    }

    /// The key of a port that leads to this target, and whose number Shoal has picked.
    #[must_use]
    pub const fn picked(protocol: PortProtocol, target: u16) -> Self {
        Self::new(protocol, 0, target)
    }
}

impl fmt::Display for PortKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.published {
            0 => write!(f, "the port for {}/{}", self.target, self.protocol.name()),
            number => write!(f, "port {number}/{}", self.protocol.name()),
        }
    }
}

impl PortSpec {
    #[must_use]
    pub const fn key(&self) -> PortKey {
        PortKey::new(self.protocol, self.published, self.target)
    }

    /// The address that the port is bound to, unless it is on an interface or names none.
    #[must_use]
    pub fn host_address(&self) -> Option<IpAddr> {
        address_of_host(&self.host)
    }

    /// `true` if anybody could use it instead of a site that leads to the same container port.
    #[must_use]
    pub fn can_bypass_site(&self) -> bool {
        self.protocol == PortProtocol::Tcp
            && (self.host.is_empty() || self.host_address().is_some_and(|it| it.is_unspecified()))
    }
}

/// Parses the place that a port is published on, unless that is an interface or empty.
#[must_use]
pub fn address_of_host(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// A port that a host's firewall closes to everybody.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedPort {
    pub cause: ClosedBy,
    /// The change to the firewall that opens it, as in "run `ufw allow 80/tcp`".
    pub fix: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClosedBy {
    /// The rules that a port follows unless it has a list.
    InputRules,
    /// A prerouting or forward chain that drops the packets themselves, with or without a list.
    Blocker,
}

impl ClosedPort {
    /// Names every way to open the port. `place` follows the fix, as in " there".
    #[must_use]
    pub fn advice(&self, place: &str) -> String {
        let fix = &self.fix;
        match self.cause {
            ClosedBy::InputRules => format!(
                "{fix}{place}, or say who may connect with the label {PORT_ALLOW}={ANYONE} or \
                 {PORT_ALLOW}=10.0.0.0/8"
            ),
            ClosedBy::Blocker => format!("{fix}{place}"),
        }
    }
}

impl Audience {
    /// Returns the sources of a list that shuts someone out.
    #[must_use]
    pub fn restriction(&self) -> Option<&Arc<[IpNet]>> {
        let Self::Listed(sources) = self else { return None };
        (!EVERY_ADDRESS.iter().all(|all| sources.contains(all))).then_some(sources)
    }

    /// `true` if it shuts someone out on a host without a firewall.
    #[must_use]
    pub fn is_restricted(&self) -> bool {
        *self == Self::Private || self.restriction().is_some()
    }

    #[must_use]
    pub const fn follows_firewall(&self) -> bool {
        matches!(self, Self::Firewall | Self::Private)
    }
}

impl PortAccess {
    /// `ports` has each port's list, if any, and whether it is exempt. An invalid list admits
    /// nobody.
    pub fn new<'a>(ports: impl Iterator<Item = (PortKey, Option<&'a str>, bool)>) -> Self {
        let mut groups = BTreeMap::<_, BTreeSet<PortKey>>::new();
        for (key, list, is_exempt) in ports {
            groups.entry((list, is_exempt && list.is_none())).or_default().insert(key);
        }

        let rule = |((list, is_exempt), ports)| {
            let audience = match list {
                Some(list) => Audience::Listed(parse_sources(list).unwrap_or_default().into()),
                None if is_exempt => Audience::Exempt,
                None => Audience::Firewall,
            };
            PortRule { ports, audience }
        };
        Self { rules: groups.into_iter().map(rule).collect(), claim: PortClaim::default() }
    }

    /// Keeps these ports to private networks, unless they have a list or are exempt.
    pub fn make_private(&mut self, keys: &BTreeSet<PortKey>) {
        let open = self.rules.iter_mut().filter(|rule| rule.audience == Audience::Firewall);
        let ports = open.flat_map(|rule| rule.ports.extract_if(.., |key| keys.contains(key)));
        let ports = ports.collect();
        self.rules.push(PortRule { ports, audience: Audience::Private });
        self.rules.retain(|rule| !rule.ports.is_empty());
    }

    /// Returns the audience of a port that has been given the number `published`.
    #[must_use]
    pub fn audience(&self, protocol: PortProtocol, published: u16, target: u16) -> &Audience {
        let find = |key: PortKey| self.rules.iter().find(|rule| rule.ports.contains(&key));
        let rule = find(PortKey::new(protocol, published, target))
            .or_else(|| find(PortKey::picked(protocol, target)));
        rule.map_or(&Audience::Exempt, |rule| &rule.audience)
    }
}

/// Returns the list for a published port. The label for the fewest ports decides, so
/// `shoal.port-allow.5432` overrides `shoal.port-allow`.
#[must_use]
pub fn list_for(labels: &Labels, published: u16) -> Option<&str> {
    let own = port_labels(labels).filter_map(|(key, list)| {
        let ports = ports_of_label(key).filter(|it| covers(*it, published))?;
        Some((ports.last() - ports.first(), list))
    });
    let own = own.min_by_key(|(width, _)| *width).map(|(_, list)| list);
    own.or_else(|| labels.get(PORT_ALLOW)).map(String::as_str)
}

/// `true` for `shoal.port-allow`, with or without a port.
#[must_use]
pub fn is_list_label(key: &str) -> bool {
    key == PORT_ALLOW || key.starts_with(PORT_ALLOW_PREFIX)
}

/// Describes a list in a few words, such as `10.0.0.0/8 and 2 more`.
#[must_use]
pub fn summarize(list: &str) -> String {
    let first = items(list).next().unwrap_or("nobody");
    match items(list).count() {
        0 | 1 => first.to_owned(),
        count => format!("{first} and {} more", count - 1),
    }
}

/// # Errors
/// Says what is wrong with the list.
pub fn parse_sources(list: &str) -> Result<Vec<IpNet>, String> {
    if list.trim() == ANYONE {
        return Ok(EVERY_ADDRESS.to_vec());
    }
    let sources = items(list).map(|item| parse_subnet(item).map(|subnet| subnet.trunc()));
    let sources = sources.collect::<Result<Vec<_>, _>>()?;
    match sources.len() {
        0 => Err(format!("is empty: list subnets such as 10.0.0.0/8, or write {ANYONE}")),
        count if count > PORT_SOURCES_MAX => {
            Err(format!("has {count} sources, but at most {PORT_SOURCES_MAX} are allowed"))
        }
        _ => Ok(sources),
    }
}

/// `true` if the list `outer` admits every source that `inner` does.
#[must_use]
pub fn is_within(inner: &str, outer: &str) -> bool {
    let covered = |(inner, outer): (Vec<IpNet>, Vec<IpNet>)| {
        inner.iter().all(|subnet| outer.iter().any(|it| it.contains(subnet)))
    };
    inner == outer || parse_sources(inner).ok().zip(parse_sources(outer).ok()).is_some_and(covered)
}

/// Rejects a list that is invalid, or that is for a port which isn't published. Such a mistake
/// would leave the port that was meant without its list.
///
/// # Errors
/// Names the label.
pub fn check_lists(labels: &Labels, published: &[u16]) -> Result<(), Fault> {
    for (key, list) in labels.iter().filter(|(key, _)| is_list_label(key)) {
        parse_sources(list).map_err(|reason| Fault::invalid(key, reason))?;
    }

    for (key, _) in port_labels(labels) {
        let ports = ports_of_label(key);
        if !published.iter().any(|port| ports.is_some_and(|ports| covers(ports, *port))) {
            let hint = format!(
                "end the label with the published port or range, as in {PORT_ALLOW_PREFIX}8080, or \
                 use {PORT_ALLOW} for all ports"
            );
            return Err(Fault::invalid(key, "names no published port").hint(hint));
        }
    }
    Ok(())
}

impl ServiceSpec {
    /// Returns the list of one of the service's ports. No label names a port that Shoal has picked.
    #[must_use]
    pub fn list_of(&self, port: &PortSpec) -> Option<&str> {
        let has_own_labels = port_labels(&self.labels).next().is_some();
        let is_named = has_own_labels && self.ports().iter().any(|it| it.key() == port.key());
        list_for(&self.labels, if is_named { port.published } else { 0 })
    }

    /// Returns a port that has lost its list since `old`, or whose list admits a new source.
    #[must_use]
    pub fn port_with_wider_list(&self, old: Option<&Self>) -> Option<&PortSpec> {
        let list_in_old = |port: &PortSpec| {
            let old = old.filter(|old| old.ports().iter().any(|it| it.key() == port.key()))?;
            old.list_of(port)
        };
        self.ports().iter().find(|port| match (self.list_of(port), list_in_old(port)) {
            (Some(list), Some(old)) => !is_within(list, old),
            (list, old) => list != old,
        })
    }
}

fn port_labels(labels: &Labels) -> impl Iterator<Item = (&String, &String)> {
    let from = labels.range(PORT_ALLOW_PREFIX.to_owned()..);
    from.take_while(|(key, _)| key.starts_with(PORT_ALLOW_PREFIX))
}

fn ports_of_label(key: &str) -> Option<PortRange> {
    let ports = PortRange::parse(key.strip_prefix(PORT_ALLOW_PREFIX)?).ok();
    ports.filter(|ports| ports.first() != 0)
}

fn covers(ports: PortRange, port: u16) -> bool {
    (ports.first()..=ports.last()).contains(&port)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs.iter().map(|(end, list)| (format!("{PORT_ALLOW}{end}"), (*list).into())).collect()
    }

    #[test]
    fn the_label_for_the_fewest_ports_decides() {
        let labels = labels(&[("", "a"), (".80-90", "b"), (".85", "c"), (".1-100", "d")]);
        let lists = [0, 101, 80, 85, 100].map(|port| list_for(&labels, port).unwrap());
        assert_eq!(lists, ["a", "a", "b", "c", "d"]);
    }

    #[test]
    fn a_new_a_wider_and_a_removed_list_all_count_as_wider() {
        let spec = |list: Option<&str>| {
            let ports = vec![PortSpec { published: 80, ..PortSpec::default() }];
            let endpoint = Some(crate::EndpointSpec { ports, ..Default::default() });
            let labels = labels(list.map(|list| ("", list)).as_slice());
            ServiceSpec { labels, endpoint, ..ServiceSpec::default() }
        };
        let [none, narrow, wide] = [None, Some("10.1.0.0/16"), Some("10.0.0.0/8")].map(spec);
        for (old, new, is_wider) in [
            (&none, &none, false),
            (&wide, &narrow, false),
            (&narrow, &wide, true),
            (&none, &narrow, true),
            (&narrow, &none, true),
        ] {
            assert_eq!(new.port_with_wider_list(Some(old)).is_some(), is_wider, "{:?}", new.labels);
        }
    }

    #[test]
    fn a_list_that_could_leave_its_port_open_is_rejected() {
        for (end, list) in [(".81", ANYONE), (".80/tcp", ANYONE), ("", " "), (".80", "office")] {
            assert!(check_lists(&labels(&[(end, list)]), &[80]).is_err(), "{end}={list}");
        }
        check_lists(&labels(&[(".70-90", "10.0.0.1, fd00::/8\n")]), &[80]).unwrap();
    }

    #[test]
    fn a_list_overrides_an_exemption_and_an_invalid_one_admits_nobody() {
        let key = |port| PortKey::new(PortProtocol::Tcp, port, 80);
        let ports = [(1, Some("office"), true), (2, None, true), (0, None, false)];
        let access = PortAccess::new(ports.into_iter().map(|it| (key(it.0), it.1, it.2)));
        let audiences = [1, 2, 30_000].map(|it| access.audience(PortProtocol::Tcp, it, 80).clone());
        assert_eq!(audiences, [Audience::Listed([].into()), Audience::Exempt, Audience::Firewall]);
    }
}
