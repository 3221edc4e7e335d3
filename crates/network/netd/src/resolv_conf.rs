//! Generates a container's `resolv.conf`, and chooses the upstream servers of its resolver.
//!
//! Both start from the host's file, and are changed by `--dns`, `--dns-search` and `--dns-option`.
//! Unless the container is on the host's network, its only name server is netd.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use nix::net::if_::if_nametoindex;
use types::DnsConfig;

use crate::{Forwarding, QueryOrigin, UpstreamServer};

/// The address that containers send their queries to.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The port that the resolver listens on, unless the container uses it. It is above the kernel's
/// ephemeral range, and unassigned (RFC 6335, section 6).
pub const RESOLVER_PORT: u16 = 61_053;

/// Generates a container's `resolv.conf` from the host's.
#[must_use]
pub fn resolv_conf(host: &str, dns: &DnsConfig) -> String {
    resolv_conf_with(&[RESOLVER], host, dns)
}

/// The same, with a choice of the resolver's addresses.
#[must_use]
pub fn resolv_conf_with(servers: &[Ipv4Addr], host: &str, dns: &DnsConfig) -> String {
    let lines: Vec<String> =
        servers.iter().map(|server| format!("nameserver {server}\n")).collect();
    let mut text = lines.concat();
    let search = search_list(host, dns);
    if !search.is_empty() {
        text.push_str(&format!("search {}\n", search.join(" ")));
    }
    let mut options: Vec<&str> = dns.options.iter().map(String::as_str).collect();
    if !sets_ndots(dns) {
        options.push("ndots:0");
    }
    text.push_str(&format!("options {}\n", options.join(" ")));
    text
}

/// The same for a container on the host's network, which queries the servers directly.
#[must_use]
pub fn direct_resolv_conf(host: &str, dns: &DnsConfig) -> String {
    let or_hosts = |given: &[String], directive: &str| -> Vec<String> {
        let lines = directives(host).filter(|(word, _)| given.is_empty() && *word == directive);
        lines.flat_map(|(_, rest)| rest).map(str::to_owned).chain(given.iter().cloned()).collect()
    };
    let servers = or_hosts(&dns.nameservers, "nameserver").into_iter();
    let lines = servers.map(|server| ("nameserver", server)).chain([
        ("search", search_list(host, dns).join(" ")),
        ("options", or_hosts(&dns.options, "options").join(" ")),
    ]);
    let lines = lines.filter(|(_, rest)| !rest.is_empty());
    lines.map(|(word, rest)| [word, " ", &rest, "\n"].concat()).collect()
}

/// Returns the domains in which the resolver itself looks for single-label names. That is the whole
/// search list if the container's C library may skip it.
#[must_use]
pub fn search_domains(host: &str, dns: &DnsConfig) -> Vec<String> {
    let search = if sets_ndots(dns) { Vec::new() } else { search_list(host, dns) };
    search.into_iter().take(DOMAINS_MAX).map(str::to_owned).collect()
}

fn sets_ndots(dns: &DnsConfig) -> bool {
    dns.options.iter().any(|option| option.starts_with("ndots:"))
}

/// As in resolv.conf(5), the last line wins, and `domain` is a search list with one entry.
fn search_list<'a>(host: &'a str, dns: &'a DnsConfig) -> Vec<&'a str> {
    let mut search: Vec<&str> = dns.search.iter().map(String::as_str).collect();
    if search.is_empty() {
        let lines = directives(host).filter_map(|(word, rest)| match word {
            "search" => Some(rest),
            "domain" => Some(rest.into_iter().take(1).collect()),
            _ => None,
        });
        search = lines.last().unwrap_or_default();
    }
    // Docker uses `.` to mean no search domains.
    search.retain(|domain| *domain != ".");
    search
}

impl Forwarding {
    /// Uses the servers of `--dns`, or else those of the host's `resolv.conf`. If that lists none,
    /// the server is on the host itself (resolv.conf(5)).
    ///
    /// An address is queried from the network whose configuration names it. For example, the host's
    /// server 10.0.1.53 is queried from the host, because an overlay may have that subnet too.
    #[must_use]
    pub fn choose(host: &str, dns: &DnsConfig) -> Self {
        let requested = dns.nameservers.iter().filter_map(|text| parse_server(text));
        let mut upstreams: Vec<UpstreamServer> = requested
            .map(|address| UpstreamServer { address, from: QueryOrigin::Container })
            .collect();
        if upstreams.is_empty() {
            let words = directives(host).filter(|(word, _)| *word == "nameserver");
            let servers = words.filter_map(|(_, rest)| parse_server(rest.first()?));
            let from = QueryOrigin::Host;
            upstreams.extend(servers.map(|address| UpstreamServer { address, from }));
        }
        if upstreams.is_empty() {
            let address = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), DNS_PORT);
            upstreams.push(UpstreamServer { address, from: QueryOrigin::Host });
        }
        upstreams.truncate(SERVERS_MAX);
        Self::Servers(upstreams)
    }
}

/// Splits each line into words, without comments.
fn directives(text: &str) -> impl Iterator<Item = (&str, Vec<&str>)> {
    text.lines().filter_map(|line| {
        let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
        Some((words.next()?, words.collect()))
    })
}

/// Parses an address, with its zone if it is link-local.
fn parse_server(text: &str) -> Option<SocketAddr> {
    if let Some((address, zone)) = text.split_once('%') {
        let address: Ipv6Addr = address.parse().ok()?;
        let index = zone.parse().ok().or_else(|| if_nametoindex(zone).ok())?;
        return Some(SocketAddrV6::new(address, DNS_PORT, 0, index).into());
    }
    Some(SocketAddr::new(text.parse().ok()?, DNS_PORT))
}

const DNS_PORT: u16 = 53;
/// The C library's limit.
const SERVERS_MAX: usize = 3;
/// The limit of musl, and of glibc before 2.26.
const DOMAINS_MAX: usize = 6;

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "# a comment\nnameserver 127.0.0.53 ; stub\nnameserver 192.0.2.7\n\
                        search old.example\nsearch a.example b.example\noptions edns0 ndots:3\n";

    fn dns(nameservers: &[&str], search: &[&str], options: &[&str]) -> DnsConfig {
        let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
        DnsConfig {
            nameservers: texts(nameservers),
            search: texts(search),
            options: texts(options),
        }
    }

    #[test]
    fn the_hosts_search_list_is_kept_unless_another_is_asked_for() {
        for (dns, text) in [
            (dns(&[], &[], &[]), "search a.example b.example\noptions ndots:0\n"),
            (dns(&["192.0.2.1"], &["c.example"], &[]), "search c.example\noptions ndots:0\n"),
            (dns(&[], &["."], &["timeout:1"]), "options timeout:1 ndots:0\n"),
            (dns(&[], &["."], &["ndots:2"]), "options ndots:2\n"),
        ] {
            assert_eq!(resolv_conf(HOST, &dns), format!("nameserver 127.0.0.11\n{text}"));
        }
        assert_eq!(
            resolv_conf("", &dns(&[], &[], &[])),
            "nameserver 127.0.0.11\noptions ndots:0\n"
        );
    }

    #[test]
    fn only_the_hosts_own_servers_are_queried_from_the_host() {
        let upstream = |text: &str, from| UpstreamServer { address: text.parse().unwrap(), from };
        assert_eq!(
            Forwarding::choose(HOST, &dns(&[], &[], &[])),
            Forwarding::Servers(vec![
                upstream("127.0.0.53:53", QueryOrigin::Host),
                upstream("192.0.2.7:53", QueryOrigin::Host),
            ])
        );
        assert_eq!(
            Forwarding::choose(HOST, &dns(&["2001:db8::1", "127.0.0.1", "nonsense"], &[], &[])),
            Forwarding::Servers(vec![
                upstream("[2001:db8::1]:53", QueryOrigin::Container),
                upstream("127.0.0.1:53", QueryOrigin::Container),
            ])
        );
        for host in ["", "search a.example\n", "nameserver nonsense\n"] {
            let local = Forwarding::Servers(vec![upstream("127.0.0.1:53", QueryOrigin::Host)]);
            assert_eq!(Forwarding::choose(host, &dns(&[], &[], &[])), local, "{host}");
        }
    }

    #[test]
    fn the_last_search_or_domain_line_wins() {
        let none = dns(&[], &[], &[]);
        for (host, domains) in [
            ("domain a.example\n", vec!["a.example"]),
            ("search a.example b.example\ndomain c.example d.example\n", vec!["c.example"]),
            ("domain c.example\nsearch a.example b.example\n", vec!["a.example", "b.example"]),
            ("domain\n", vec![]),
        ] {
            assert_eq!(search_domains(host, &none), domains);
            let line = format!("search {}\n", domains.join(" "));
            assert_eq!(resolv_conf(host, &none).contains(&line), !domains.is_empty(), "{host}");
        }
        // An explicit `ndots` option is respected.
        assert_eq!(search_domains(HOST, &dns(&[], &[], &["ndots:1"])), Vec::<String>::new());
    }
}
