//! Saves each container's network attachments in a small text file in the run directory, for the
//! next daemon.
//!
//! Files are replaced atomically. An unreadable one counts as missing, and its container is
//! connected again on request.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use netplan::{AttachedBy, HostPortPlan, LinkOptions, LocalContainer, LocalLink};
use types::PortProtocol;

/// The directory of all records.
#[derive(Clone, Debug)]
pub(crate) struct AttachmentRecords {
    dir: PathBuf,
    /// The containers whose records were written or removed since the last call of `take_changed`.
    changed: Vec<String>,
}

impl AttachmentRecords {
    pub(crate) fn open(dir: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        Ok(Self { dir, changed: Vec::new() })
    }

    pub(crate) fn take_changed(&mut self) -> Vec<String> {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn read_all(&self) -> io::Result<Vec<(String, LocalContainer)>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.dir)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let text = fs::read_to_string(entry.path()).unwrap_or_default();
            match parse(&text) {
                Some(container) => all.push((name, container)),
                None => {
                    tracing::warn!(container.id = name, "cannot read a container's network record");
                    let _ = fs::remove_file(entry.path());
                }
            }
        }
        Ok(all)
    }

    pub(crate) fn write(&mut self, id: &str, container: &LocalContainer) -> io::Result<()> {
        self.changed.push(id.to_owned());
        safefs::write_volatile(&self.dir.join(id), encode(container).as_bytes())
    }

    pub(crate) fn remove(&mut self, id: &str) -> io::Result<()> {
        self.changed.push(id.to_owned());
        match fs::remove_file(self.dir.join(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "no container can write here")]
    pub(crate) fn remove_all(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

fn encode(container: &LocalContainer) -> String {
    let mut text = format!("{FORMAT}\noutward {}\n", container.outward);
    for link in &container.links {
        let network = link.network.map_or("-".to_owned(), |network| network.to_string());
        let hardware = hex::encode(link.hardware);
        let by = asked_by(link.asked_by);
        let end = text_or_none(&link.link);
        let v4 = or_none(link.v4);
        let v6 = or_none(link.v6);
        text += &format!("link {network} {by} {} {end} {v4} {v6} {hardware}", link.interface);
        for alias in &link.aliases {
            text += &format!(" {alias}");
        }
        text += "\n";
    }
    for name in &container.names {
        text += &format!("name {name}\n");
    }
    for server in &container.nameservers {
        text += &format!("nameserver {server}\n");
    }
    for port in &container.host_ports {
        let host = text_or_none(&port.host);
        let protocol = port.protocol.name();
        text += &format!("port {protocol} {} {} {host}\n", port.published, port.target);
    }
    text += "end\n";
    // Released daemons stop reading here, so newer fields go after this point.
    for domain in &container.search {
        text += &format!("search {domain}\n");
    }
    for option in &container.dns_options {
        text += &format!("option {option}\n");
    }
    if !container.host_ports.is_empty() {
        text += &format!("access {}\n", serde_json::json!(container.access));
    }
    if container.standalone {
        text += "standalone\n";
    }
    if let Some(network) = container.linkless {
        text += &format!("linkless {network}\n");
    }
    for (number, link) in container.links.iter().enumerate() {
        for line in encode_options(&link.options) {
            text += &format!("on {number} {line}\n");
        }
    }
    text
}

fn encode_options(options: &LinkOptions) -> Vec<String> {
    let LinkOptions {
        network_name,
        gateway_priority,
        link_local,
        peer_aliases,
        sysctls,
        has_ports,
        plugin,
    } = options;
    let mut lines = Vec::new();
    lines.extend((!network_name.is_empty()).then(|| format!("network {network_name}")));
    lines.extend((*gateway_priority != 0).then(|| format!("priority {gateway_priority}")));
    lines.extend(link_local.iter().map(|address| format!("address {address}")));
    lines.extend(peer_aliases.iter().map(|(name, alias)| format!("peer {name} {alias}")));
    lines.extend(sysctls.iter().map(|(path, value)| format!("sysctl {path} {value}")));
    lines.extend(has_ports.then(|| "ports".to_owned()));
    if let Some(link) = plugin {
        lines.push(format!("plugin {}", link.host_name));
        lines.extend(link.addresses.iter().map(|net| format!("plugin-address {net}")));
        lines.extend(
            link.routes.iter().map(|(net, via)| format!("plugin-route {net} {}", or_none(*via))),
        );
    }
    lines
}

fn parse_option(words: &[&str], options: &mut LinkOptions) -> Option<()> {
    match *words {
        ["network", ref name @ ..] => options.network_name = name.join(" "),
        ["ports"] => options.has_ports = true,
        ["plugin", name] => name.clone_into(&mut options.plugin.get_or_insert_default().host_name),
        ["plugin-address", net] => options.plugin.as_mut()?.addresses.push(net.parse().ok()?),
        ["plugin-route", net, via] => {
            options.plugin.as_mut()?.routes.push((net.parse().ok()?, optional(via)?))
        }
        ["priority", number] => options.gateway_priority = number.parse().ok()?,
        ["address", address] => options.link_local.push(address.parse().ok()?),
        ["peer", name, alias] => options.peer_aliases.push((name.into(), alias.into())),
        ["sysctl", path, value] => options.sysctls.push((path.into(), value.into())),
        _ => {}
    }
    Some(())
}

fn text_or_none(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

fn or_none<T: ToString>(value: Option<T>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

fn parse(text: &str) -> Option<LocalContainer> {
    let mut container = LocalContainer::default();
    let mut lines = text.lines();
    let mut is_whole = false;
    if lines.next() != Some(FORMAT) {
        return None;
    }
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            ["outward", word] => container.outward = word.parse().ok()?,
            ["link", network, by, interface, link, v4, v6, hardware, aliases @ ..] => {
                container.links.push(LocalLink {
                    network: optional(network)?,
                    asked_by: parse_asked_by(by)?,
                    interface: (*interface).to_owned(),
                    link: optional(link)?.unwrap_or_default(),
                    v4: optional::<Ipv4Addr>(v4)?,
                    v6: optional::<Ipv6Addr>(v6)?,
                    hardware: parse_mac(hardware)?,
                    aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
                    options: LinkOptions::default(),
                });
            }
            ["name", name] => container.names.push((*name).to_owned()),
            ["nameserver", server] => container.nameservers.push((*server).to_owned()),
            ["port", protocol, published, target, host] => {
                container.host_ports.push(HostPortPlan {
                    protocol: PortProtocol::from_name(protocol)?,
                    published: published.parse().ok()?,
                    target: target.parse().ok()?,
                    host: if *host == "-" { String::new() } else { (*host).to_owned() },
                });
            }
            ["end"] => is_whole = true,
            ["search", domain] if is_whole => container.search.push((*domain).to_owned()),
            ["option", option] if is_whole => container.dns_options.push((*option).to_owned()),
            ["access", json] => container.access = serde_json::from_str(json).ok()?,
            ["standalone"] => container.standalone = true,
            ["linkless", network] => container.linkless = optional(network)?,
            ["on", number, words @ ..] => {
                let link = container.links.get_mut(number.parse::<usize>().ok()?)?;
                parse_option(words, &mut link.options)?;
            }
            _ if is_whole => {}
            _ => return None,
        }
    }
    is_whole.then_some(container)
}

/// Returns the outer `None` for a word that is neither `-` nor a valid value.
fn optional<T: std::str::FromStr>(word: &str) -> Option<Option<T>> {
    match word {
        "-" => Some(None),
        word => word.parse().ok().map(Some),
    }
}

fn asked_by(by: AttachedBy) -> &'static str {
    match by {
        AttachedBy::Service => "service",
        AttachedBy::Managers => "managers",
        AttachedBy::Node => "node",
    }
}

fn parse_asked_by(word: &str) -> Option<AttachedBy> {
    let all = [AttachedBy::Service, AttachedBy::Managers, AttachedBy::Node];
    all.into_iter().find(|by| asked_by(*by) == word)
}

fn parse_mac(word: &str) -> Option<[u8; 6]> {
    let mut bytes = [0; 6];
    if word.len() != 12 || !word.is_ascii() {
        return None;
    }
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&word[index * 2..index * 2 + 2], 16).ok()?;
    }
    Some(bytes)
}

/// The first line of a record. A different one means another build wrote it.
const FORMAT: &str = "shoal container network 2";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_records_round_trip_and_truncated_ones_are_harmless() {
        let mut ids = base::IdGenerator::new(30);
        for _ in 0..200 {
            let mut container = LocalContainer { standalone: true, ..LocalContainer::default() };
            for number in 0..ids.random_below(4) {
                let pair = (ids.generate().to_string(), ids.generate().to_string());
                let plugin = netplan::PluginLink {
                    host_name: ids.generate().to_string(),
                    addresses: vec!["10.1.0.2/24".parse().unwrap(); ids.random_below(3) as usize],
                    routes: vec![
                        ("0.0.0.0/0".parse().unwrap(), Some([10, 1, 0, 1].into())),
                        ("fd00::/64".parse().unwrap(), None),
                    ],
                };
                let options = LinkOptions {
                    network_name: format!("my {}", ids.generate()),
                    has_ports: ids.random_below(2) == 0,
                    gateway_priority: ids.random_below(5) as i64 - 2,
                    link_local: vec![[169, 254, 0, 1].into(); ids.random_below(3) as usize],
                    peer_aliases: vec![pair.clone(); ids.random_below(3) as usize],
                    sysctls: vec![pair; ids.random_below(3) as usize],
                    plugin: (ids.random_below(2) == 0).then(|| Box::new(plugin)),
                };
                let interface = format!("eth{number}");
                container.links.push(LocalLink { interface, options, ..LocalLink::default() });
            }
            container.linkless = container.links.is_empty().then_some(types::NetworkId::HOST);
            let text = encode(&container);
            let cut = parse(&text[..ids.random_below(text.len() as u64) as usize]);
            assert!(cut.is_none_or(|cut| cut.links.len() == container.links.len()), "{text}");
            assert_eq!(parse(&text), Some(container));
        }
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let container = LocalContainer {
            links: vec![
                LocalLink {
                    network: Some(types::NetworkId::NONE),
                    interface: "eth0".into(),
                    link: "t1".into(),
                    v4: "10.0.0.2".parse().ok(),
                    hardware: [2, 0x42, 10, 0, 0, 2],
                    ..LocalLink::default()
                },
                LocalLink {
                    interface: "eth1".into(),
                    link: "t2".into(),
                    v6: "fd00::7".parse().ok(),
                    hardware: [0xff; 6],
                    ..LocalLink::default()
                },
                LocalLink {
                    network: Some(types::NetworkId::BRIDGE),
                    asked_by: AttachedBy::Node,
                    interface: "eth7".into(),
                    aliases: vec!["db".into(), "store".into()],
                    ..LocalLink::default()
                },
            ],
            outward: true,
            names: vec!["web.1.x".into(), "web.1".into()],
            nameservers: vec!["192.0.2.53".into()],
            search: vec!["a.example".into(), "b.example".into()],
            dns_options: vec!["timeout:1".into()],
            host_ports: vec![HostPortPlan {
                protocol: PortProtocol::Udp,
                published: 53,
                target: 5353,
                host: "lo".into(),
            }],
            ..LocalContainer::default()
        };
        let text = encode(&container);
        assert_eq!(parse(&text), Some(container.clone()));
        // As a released daemon wrote it, and what a later one may add.
        let old = &text[..text.find("search").unwrap()];
        let plain = LocalContainer { search: vec![], dns_options: vec![], ..container };
        assert_eq!(parse(old), Some(plain.clone()));
        assert_eq!(parse(&format!("{old}colour blue\n")), Some(plain));
        let half = &text[..text.find("end\n").unwrap()];
        for bad in ["", "shoal", half, &text.replace("true", "maybe"), &text.replace("t1 ", "")] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
