//! Parses the listen, advertise and data path addresses, and picks one if none is given.
//!
//! If the host has several candidates, it is an error to give none, except when joining.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use nix::ifaddrs::getifaddrs;
use serde::{Deserialize, Serialize};
use types::{Fault, FaultCause};

use crate::advertised_name;
use crate::swarm_dir::MemberSettings;

/// The default manager port, the same as Swarm's.
pub(crate) const PORT: u16 = 2377;

/// One address of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Interface {
    pub name: String,
    pub address: IpAddr,
}

/// Returns the addresses of this host, including loopback. Floating IPs are left out, so that none
/// ever becomes the node's own address.
pub(crate) fn interfaces() -> Vec<Interface> {
    // A floating IP may arrive or leave between two of these calls.
    let mut floating = datapath::floating_addresses().unwrap_or_default();
    let Ok(all) = getifaddrs() else { return Vec::new() };
    floating.extend(datapath::floating_addresses().unwrap_or_default());

    all.filter_map(|entry| {
        let storage = entry.address?;
        let v4 = storage.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        let address = v4.or_else(|| storage.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))?;
        Some(Interface { name: entry.interface_name, address })
    })
    .filter(|interface| !floating.contains(&interface.address))
    .collect()
}

/// `true` if this host has the address.
pub(crate) fn is_local(address: IpAddr) -> bool {
    has(&interfaces(), address)
}

fn has(interfaces: &[Interface], address: IpAddr) -> bool {
    address.is_loopback() || interfaces.iter().any(|interface| interface.address == address)
}

/// Parses `--listen-addr`. Empty means `0.0.0.0:2377`.
fn listen(text: &str, interfaces: &[Interface]) -> Result<SocketAddr, Fault> {
    if text.is_empty() {
        return Ok(SocketAddr::from(([0, 0, 0, 0], PORT)));
    }
    parse("--listen-addr", text, PORT, interfaces)
}

/// Parses `--advertise-addr`. Empty means the host's only address.
fn advertise(
    text: &str,
    listen: SocketAddr,
    interfaces: &[Interface],
) -> Result<SocketAddr, Fault> {
    let address = match text.is_empty() {
        false => parse("--advertise-addr", text, listen.port(), interfaces)?,
        true if !listen.ip().is_unspecified() => listen,
        true => SocketAddr::new(only_address(interfaces)?, listen.port()),
    };
    if address.ip().is_unspecified() {
        let message = "must specify a listening address because the address to advertise is not \
                       recognized as a system address, and a system's IP address to use could not \
                       be uniquely identified";
        return Err(Fault::invalid("--advertise-addr", message));
    }
    Ok(address)
}

/// The source address for overlay traffic: fixed, or taken from an interface or the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DataPathAddress {
    /// An address, an interface name, or empty for the host's only address.
    named: String,
    /// The address that `named` resolved to when it was set.
    address: IpAddr,
}

impl DataPathAddress {
    pub(crate) fn is_at(&self, address: IpAddr) -> bool {
        self.address == address
    }

    pub(crate) fn is_automatic(&self) -> bool {
        self.named.is_empty()
    }

    fn is_fixed(&self) -> bool {
        self.named.parse::<IpAddr>().is_ok()
    }

    /// Returns the current address. The previous one is kept if the host still has it, or if no new
    /// one can be determined. The address family never changes: a host that is getting a new IPv4
    /// address may briefly have only an IPv6 address, which other nodes couldn't reach.
    pub(crate) fn now(&self, interfaces: &[Interface], before: Option<IpAddr>) -> IpAddr {
        let is_of_family = |address: &IpAddr| address.is_ipv4() == self.address.is_ipv4();
        let before = before.filter(is_of_family).unwrap_or(self.address);
        if let Ok(address) = self.named.parse() {
            return address;
        }
        let of_family = interfaces.iter().filter(|interface| is_of_family(&interface.address));
        let interfaces = &of_family.cloned().collect::<Vec<_>>()[..];
        if interfaces.iter().any(|interface| interface.address == before) {
            return before;
        }
        let found = match self.named.is_empty() {
            true => only_address(interfaces),
            false => parse("", &self.named, 0, interfaces).map(|address| address.ip()),
        };
        found.unwrap_or(before)
    }
}

/// Parses `--data-path-addr`: an address or an interface, without a port. Empty means the
/// advertised address.
fn data_path(
    text: &str,
    advertised: (&str, SocketAddr),
    interfaces: &[Interface],
) -> Result<DataPathAddress, Fault> {
    let (text, address) = match text.is_empty() {
        true => (advertised.0, advertised.1.ip()),
        false => {
            let address = parse("--data-path-addr", text, 0, interfaces)?;
            if address.port() != 0 {
                let message = "must be an address or an interface, without a port";
                return Err(Fault::invalid("--data-path-addr", message));
            }
            (text, address.ip())
        }
    };
    let named = match literal(text, 0) {
        Some(_) => address.to_string(),
        None => text.split(':').next().unwrap_or_default().to_owned(),
    };
    Ok(DataPathAddress { named, address })
}

/// A node's listen, advertise and data path addresses.
pub(crate) struct Addresses {
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: SocketAddr,
    pub(crate) path: DataPathAddress,
    /// See [`MemberSettings::advertise_from`].
    pub(crate) advertise_from: Option<String>,
    pub(crate) advertise_name: Option<String>,
}

/// Resolves all three addresses on this host.
pub(crate) async fn read(
    listen: &str,
    advertise: &str,
    data_path: &str,
) -> Result<Addresses, Fault> {
    let (advertise, advertise_name) =
        advertised_name::resolve("--advertise-addr", advertise).await?;
    let interfaces = interfaces();
    let mut found =
        resolve(self::listen(listen, &interfaces)?, &advertise, data_path, &interfaces)?;
    found.advertise_name = advertise_name;
    if data_path.is_empty() && !has(&interfaces, found.advertise.ip()) {
        found.path = behind_router(found.advertise, &interfaces).unwrap_or(found.path);
    }
    Ok(found)
}

/// Like [`read`], but a host with several addresses advertises the one that leads to a manager.
pub(crate) async fn read_for_join(
    listen: &str,
    advertise: &str,
    data_path: &str,
    managers: &[String],
) -> Result<Addresses, Fault> {
    let found = read(listen, advertise, data_path).await;
    let is_ambiguous = found.as_ref().is_err_and(|it| it.cause == FaultCause::AmbiguousAddress);
    if is_ambiguous && advertise.is_empty() {
        for manager in managers {
            if let Some(source) = source_for_manager(manager).await {
                return read(listen, &source.to_string(), data_path).await;
            }
        }
    }
    found
}

async fn source_for_manager(manager: &str) -> Option<IpAddr> {
    let addresses = match literal(manager, PORT) {
        Some(address) => vec![address.ip()],
        None => advertised_name::look_up(manager.rsplit_once(':')?.0).await.ok()?,
    };
    let mut sources = addresses.into_iter().filter_map(|it| route_source((it, PORT).into()).ok());
    sources.find(|source| !source.is_loopback() && !is_link_local(*source))
}

/// Returns the source address of the route to `peer`. Connecting a UDP socket sends nothing.
fn route_source(peer: SocketAddr) -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind((unspecified(peer), 0))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns `true` if the advertised address is a router's, which forwards the port to this host.
pub(crate) fn is_forwarded(settings: &MemberSettings) -> bool {
    !settings.data_path.is_at(settings.advertise.ip()) && !is_local(settings.advertise.ip())
}

/// Returns the host's own address on the way to its router. A mistyped address may have no route,
/// and any address of the host will do until it is corrected.
fn behind_router(router: SocketAddr, interfaces: &[Interface]) -> Option<DataPathAddress> {
    let routed = route_source(router).ok().filter(|source| has(interfaces, *source));
    let any = || usable(interfaces).map(|it| it.address).min_by_key(IpAddr::is_ipv6);
    Some(DataPathAddress { named: String::new(), address: routed.or_else(any)? })
}

fn unspecified(family: SocketAddr) -> IpAddr {
    match family {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn resolve(
    listen: SocketAddr,
    advertise: &str,
    data_path: &str,
    interfaces: &[Interface],
) -> Result<Addresses, Fault> {
    let text = match advertise.is_empty() && !listen.ip().is_unspecified() {
        true => listen.to_string(),
        false => advertise.to_owned(),
    };
    let advertise = self::advertise(advertise, listen, interfaces)?;
    let path = self::data_path(data_path, (&text, advertise), interfaces)?;
    let source = self::data_path("", (&text, advertise), interfaces)?;
    let advertise_from = (source != path && !source.is_fixed()).then_some(source.named);
    Ok(Addresses { listen, advertise, path, advertise_from, advertise_name: None })
}

/// Returns the settings with the host's new address, if it has lost one that Shoal chose or took
/// from an interface.
pub(crate) fn follow(known: &MemberSettings, interfaces: &[Interface]) -> Option<MemberSettings> {
    let old = known.advertise.ip();
    let is_shared = known.data_path.address == old;
    let implied = is_shared.then(|| known.data_path.named.clone());
    let source = DataPathAddress { named: known.advertise_from.clone().or(implied)?, address: old };
    let new = Some(source.now(interfaces, None)).filter(|new| *new != old)?;
    let mut moved = known.clone();
    moved.advertise.set_ip(new);
    if moved.listen.ip() == old {
        moved.listen.set_ip(new);
    }
    if is_shared && !moved.data_path.is_fixed() {
        moved.data_path.address = new;
    }
    Some(moved)
}

/// Returns the settings after the advertised name has got a new address. A node doesn't give up an
/// address that it has for one that it lacks, because that is usually a fault of the resolver.
pub(crate) fn follow_name(
    known: &MemberSettings,
    new: IpAddr,
    interfaces: &[Interface],
) -> Option<MemberSettings> {
    if has(interfaces, known.advertise.ip()) && !has(interfaces, new) {
        return None;
    }
    let advertise = SocketAddr::new(new, known.advertise.port()).to_string();
    change(known, (&advertise, known.advertise_name.clone()), "", interfaces).ok()
}

/// Returns the settings for `swarm set-address`. The listen address and the data path move along,
/// unless they were set to something else that the host still has. `name` is the DNS name that
/// `advertise` came from, which may lead to the host through NAT.
pub(crate) fn change(
    known: &MemberSettings,
    (advertise, name): (&str, Option<String>),
    data_path: &str,
    interfaces: &[Interface],
) -> Result<MemberSettings, Fault> {
    let rename = |fault: Fault| match fault.field.as_str() {
        "--advertise-addr" => Fault::invalid("ADDRESS", fault.message)
            .cause(fault.cause)
            .hint("name an address or an interface"),
        _ => fault,
    };
    let old = known.advertise;
    let any = SocketAddr::from(([0, 0, 0, 0], old.port()));
    let mut new = resolve(any, advertise, data_path, interfaces).map_err(rename)?;
    new.advertise_name = name;
    let was_forwarded = !has(interfaces, old.ip())
        && known.data_path.is_automatic()
        && !known.data_path.is_at(old.ip());
    let is_forwarded =
        !has(interfaces, new.advertise.ip()) && (was_forwarded || new.advertise_name.is_some());
    if data_path.is_empty() && is_forwarded {
        new.path = behind_router(new.advertise, interfaces).unwrap_or(new.path);
    }
    let advertised = (!is_forwarded).then_some(("ADDRESS", new.advertise.ip()));
    for (field, address) in advertised.into_iter().chain([("--data-path-addr", new.path.address)]) {
        if !has(interfaces, address) {
            return Err(Fault::invalid(
                field,
                format!("this host does not have the address {address}"),
            ));
        }
    }
    new.listen = known.listen;
    if new.advertise.port() != old.port() {
        new.listen.set_port(new.advertise.port());
    }
    if is_forwarded {
        if !has(interfaces, new.listen.ip()) {
            new.listen.set_ip(unspecified(new.advertise));
        }
    } else if !new.listen.ip().is_unspecified() || new.listen.is_ipv4() && new.advertise.is_ipv6() {
        new.listen.set_ip(new.advertise.ip());
    }
    let is_separate = !was_forwarded
        && known.data_path.address != old.ip()
        && has(interfaces, known.data_path.now(interfaces, None));
    if data_path.is_empty() && is_separate {
        let source = std::mem::replace(&mut new.path, known.data_path.clone());
        new.advertise_from = (!source.is_fixed()).then_some(source.named);
    }
    Ok(MemberSettings {
        joined_by: known.joined_by.clone(),
        ..MemberSettings::new(new, known.remotes.clone())
    })
}

fn parse(
    field: &str,
    text: &str,
    port: u16,
    interfaces: &[Interface],
) -> Result<SocketAddr, Fault> {
    if let Some(address) = literal(text, port) {
        return Ok(address);
    }
    let (name, port) = match text.rsplit_once(':') {
        Some((name, number)) => (name, number.parse().map_err(|_| invalid_address(field, text))?),
        None => (text, port),
    };
    let candidates: Vec<&Interface> = interfaces
        .iter()
        .filter(|interface| interface.name == name && !is_link_local(interface.address))
        .collect();
    let v4: Vec<&&Interface> = candidates.iter().filter(|i| i.address.is_ipv4()).collect();
    match (v4.as_slice(), candidates.as_slice()) {
        ([item], _) => Ok(SocketAddr::new(item.address, port)),
        ([], [item]) => Ok(SocketAddr::new(item.address, port)),
        ([], []) => Err(invalid_address(field, text)),
        ([first, second, ..], _) => Err(ambiguous(field, first, second)),
        ([], [first, second, ..]) => Err(ambiguous(field, first, second)),
    }
}

/// Parses an address with an optional port. `None` means that it is an interface name.
fn literal(text: &str, port: u16) -> Option<SocketAddr> {
    let ip = || text.trim_matches(['[', ']']).parse().map(|ip| SocketAddr::new(ip, port));
    text.parse().or_else(|_| ip()).ok()
}

fn invalid_address(field: &str, text: &str) -> Fault {
    Fault::invalid(field, format!("`{text}` is neither an address nor an interface of this host"))
        .hint("use a value such as 192.168.1.10, 192.168.1.10:2377 or eth0")
}

/// The addresses at which other hosts may reach this one.
fn usable(interfaces: &[Interface]) -> impl Iterator<Item = &Interface> {
    interfaces.iter().filter(|interface| {
        !interface.address.is_loopback()
            && !is_link_local(interface.address)
            && !datapath::is_own_link(&interface.name)
            && !interface.name.starts_with("docker")
    })
}

/// Lists the addresses that this host could advertise, for a message.
pub(crate) fn describe_host() -> String {
    let all: Vec<String> =
        usable(&interfaces()).map(|it| format!("{} on {}", it.address, it.name)).collect();
    if all.is_empty() { "none".to_owned() } else { all.join(", ") }
}

fn only_address(interfaces: &[Interface]) -> Result<IpAddr, Fault> {
    let all: Vec<&Interface> = usable(interfaces).collect();
    let v4: Vec<&Interface> = all.iter().copied().filter(|i| i.address.is_ipv4()).collect();
    let candidates = if v4.is_empty() { all } else { v4 };
    match candidates.as_slice() {
        [] => Err(Fault::invalid("--advertise-addr", "this host has no address to advertise")
            .hint("specify one with --advertise-addr")),
        [item] => Ok(item.address),
        [first, second, ..] => Err(ambiguous("--advertise-addr", first, second)),
    }
}

fn ambiguous(field: &str, first: &Interface, second: &Interface) -> Fault {
    let place = match first.name == second.name {
        true => format!("on interface {} ({} and {})", first.name, first.address, second.address),
        false => format!(
            "on different interfaces ({} on {} and {} on {})",
            first.address, first.name, second.address, second.name
        ),
    };
    let message = format!(
        "could not choose an IP address to advertise since this system has multiple addresses \
         {place} - specify one with {field}"
    );
    Fault::invalid(field, message).cause(FaultCause::AmbiguousAddress)
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.segments()[0] & 0xffc0 == 0xfe80,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(list: &[(&str, &str)]) -> Vec<Interface> {
        let item = |(name, address): &(&str, &str)| Interface {
            name: (*name).to_owned(),
            address: address.parse().unwrap(),
        };
        list.iter().map(item).collect()
    }

    #[test]
    fn addresses_and_interfaces_are_read() {
        let host = host(&[("lo", "127.0.0.1"), ("eth0", "10.0.0.5"), ("eth0", "fe80::1")]);
        let any = listen("", &host).unwrap();
        assert_eq!(any.to_string(), "0.0.0.0:2377");
        assert_eq!(listen("eth0:99", &host).unwrap().to_string(), "10.0.0.5:99");
        assert_eq!(advertise("", any, &host).unwrap().to_string(), "10.0.0.5:2377");
        assert_eq!(advertise("10.9.9.9", any, &host).unwrap().to_string(), "10.9.9.9:2377");
        assert!(listen("eth7", &host).unwrap_err().message.contains("eth7"));
        assert!(advertise("0.0.0.0", any, &host).is_err());
    }

    #[test]
    fn an_address_that_was_not_given_follows_the_host() {
        let before = host(&[("lo", "127.0.0.1"), ("eth0", "10.0.0.5"), ("eth1", "10.1.0.5")]);
        let after = host(&[("lo", "127.0.0.1"), ("eth0", "10.0.0.6"), ("eth1", "10.1.0.6")]);
        let down = host(&[("lo", "127.0.0.1")]);
        let own: SocketAddr = "10.0.0.5:2377".parse().unwrap();
        for (text, advertised, followed) in [
            ("", "", "10.0.0.5"),
            ("", "eth0:2377", "10.0.0.6"),
            ("", "10.0.0.5:2377", "10.0.0.5"),
            ("", "10.0.0.5", "10.0.0.5"),
            ("eth1", "", "10.1.0.6"),
            ("10.1.0.5", "", "10.1.0.5"),
        ] {
            let path = data_path(text, (advertised, own), &before).unwrap();
            let first = path.now(&before, None);
            assert_eq!(path.now(&down, Some(first)), first, "{text} {advertised}");
            let next = path.now(&after, Some(first));
            assert_eq!(next.to_string(), followed, "{text} {advertised}");
        }
        let path = data_path("", ("", own), &before).unwrap();
        let moved = host(&[("eth0", "10.0.0.7")]);
        assert_eq!(path.now(&moved, None).to_string(), "10.0.0.7");
        let only_v6 = host(&[("eth0", "fd00::5")]);
        assert_eq!(path.now(&only_v6, None).to_string(), "10.0.0.5");
        assert_eq!(path.now(&moved, Some("fd00::5".parse().unwrap())).to_string(), "10.0.0.7");
        // An additional address doesn't affect it.
        let both = host(&[("eth0", "10.0.0.5"), ("eth0", "10.0.0.7")]);
        assert_eq!(path.now(&both, None).to_string(), "10.0.0.5");
        assert!(data_path("eth1:80", ("", own), &before).is_err());
    }

    fn settings(advertise: &str, data_path: &str, host: &[Interface]) -> MemberSettings {
        let addresses = resolve(listen("", host).unwrap(), advertise, data_path, host);
        MemberSettings::new(addresses.unwrap(), Vec::new())
    }

    #[test]
    fn the_advertised_address_only_follows_an_interface() {
        let before = host(&[("eth0", "10.0.0.5"), ("eth1", "10.1.0.5")]);
        let after = host(&[("eth0", "10.0.0.6"), ("eth1", "10.1.0.5")]);
        for (advertise, data_path, expected) in [
            ("eth0", "", Some("10.0.0.6:2377 10.0.0.6")),
            ("eth0:99", "10.1.0.5", Some("10.0.0.6:99 10.1.0.5")),
            ("eth1", "", None),
            ("10.0.0.5", "", None),
            ("10.0.0.5", "eth1", None),
        ] {
            let known = settings(advertise, data_path, &before);
            assert!(follow(&known, &before).is_none() && follow(&known, &[]).is_none());
            let moved = follow(&known, &after);
            let moved = moved.map(|it| format!("{} {}", it.advertise, it.data_path.address));
            assert_eq!(moved.as_deref(), expected, "{advertise} {data_path}");
        }
    }

    #[test]
    fn a_new_address_keeps_the_port_and_a_separate_data_path() {
        let before = host(&[("eth0", "10.0.0.5"), ("eth1", "10.1.0.5")]);
        let after = host(&[("eth0", "10.0.0.6"), ("eth1", "10.1.0.5")]);
        for (data_path, expected) in [("", "10.0.0.6"), ("10.1.0.5", "10.1.0.5")] {
            let known = settings("10.0.0.5:99", data_path, &before);
            let moved = change(&known, ("10.0.0.6", None), "", &after).unwrap();
            assert_eq!(moved.advertise.to_string(), "10.0.0.6:99");
            assert_eq!(moved.data_path.address.to_string(), expected);
            assert_eq!(
                change(&known, ("10.0.0.7", None), "", &after).err().unwrap().field,
                "ADDRESS"
            );
        }
    }

    #[test]
    fn several_candidate_addresses_are_an_error() {
        let host = host(&[("eth0", "10.0.0.5"), ("eth1", "10.1.0.5")]);
        let fault = advertise("", listen("", &host).unwrap(), &host).unwrap_err();
        assert!(fault.message.contains("10.0.0.5 on eth0 and 10.1.0.5 on eth1"), "{fault}");
    }

    #[test]
    fn a_name_only_moves_a_node_away_from_an_address_that_it_lacks_or_to_one_that_it_has() {
        let before = host(&[("eth0", "10.0.0.5")]);
        let after = host(&[("eth0", "10.0.0.6")]);
        let mut known = settings("10.0.0.5:99", "", &before);
        known.advertise_name = Some("m1.example.com".to_owned());
        assert_eq!(follow_name(&known, [203, 0, 113, 9].into(), &before), None);
        let moved = follow_name(&known, [10, 0, 0, 6].into(), &after).unwrap();
        assert_eq!(moved.advertise.to_string(), "10.0.0.6:99");
        assert!(moved.data_path.is_at([10, 0, 0, 6].into()));
        assert_eq!(moved.advertise_name, known.advertise_name);
    }
}
