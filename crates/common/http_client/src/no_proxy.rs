//! Matches servers against `NO_PROXY` as Docker does, with the rules of Go's `httpproxy` package.
//!
//! reqwest's own matcher knows neither `*.example.com` nor ports.

use std::net::IpAddr;

use ipnet::IpNet;
use reqwest::Url;

/// The servers that are reached without a proxy. Loopback always is.
#[derive(Debug)]
pub(crate) struct NoProxy(Vec<(Hosts, Option<u16>)>);

#[derive(Debug)]
enum Hosts {
    All,
    Addresses(IpNet),
    /// A name and its subdomains.
    Domain(String),
    Subdomains(String),
}

impl NoProxy {
    /// Parses a comma-separated list. Like Go, it ignores malformed entries.
    pub(crate) fn parse(list: &str) -> Self {
        Self(list.split(',').filter_map(|entry| parse_entry(entry.trim())).collect())
    }

    /// Names are never resolved, so an address or a subnet only matches a URL with an address.
    pub(crate) fn matches(&self, url: &Url) -> bool {
        let name = url.domain().unwrap_or_default();
        let address = url.host_str().and_then(parse_address);
        if name == "localhost" || address.is_some_and(|address| address.is_loopback()) {
            return true;
        }
        let is_below = |domain: &str| name.strip_suffix(domain).is_some_and(|it| it.ends_with('.'));
        self.0.iter().any(|(hosts, port)| {
            let has_host = match hosts {
                Hosts::All => true,
                Hosts::Addresses(subnet) => address.is_some_and(|it| subnet.contains(&it)),
                Hosts::Domain(domain) => name == domain || is_below(domain),
                Hosts::Subdomains(domain) => is_below(domain),
            };
            has_host && (port.is_none() || *port == url.port_or_known_default())
        })
    }
}

fn parse_entry(entry: &str) -> Option<(Hosts, Option<u16>)> {
    if entry == "*" {
        return Some((Hosts::All, None));
    }
    if let Some(subnet) = entry.parse().ok().or_else(|| parse_address(entry).map(IpNet::from)) {
        return Some((Hosts::Addresses(subnet), None));
    }
    let (host, port) = match entry.rsplit_once(':') {
        Some((host, "")) => (host, None),
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (entry, None),
    };
    let hosts = match (parse_address(host), host.strip_prefix("*.").or(host.strip_prefix('.'))) {
        (Some(address), _) => Hosts::Addresses(address.into()),
        (None, Some(domain)) => Hosts::Subdomains(parse_domain(domain)?),
        (None, None) => Hosts::Domain(parse_domain(host)?),
    };
    Some((hosts, port))
}

fn parse_address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Spells a name as URLs do: in lowercase, and with Punycode for other scripts.
fn parse_domain(name: &str) -> Option<String> {
    let url = Url::parse(&format!("http://{name}")).ok();
    url.filter(|_| !name.contains(['/', '@']))?.domain().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_match_as_in_go() {
        for (list, direct, proxied) in [
            ("", "localhost:1 127.1.2.3 [::1] [::ffff:127.0.0.1]", "a.test a.localhost"),
            ("a.test, *", "b.test 10.0.0.1", ""),
            ("corp.test", "corp.test a.b.corp.test:5000", "xcorp.test corp.test.org"),
            (".corp.test", "a.corp.test", "corp.test"),
            (" *.CORP.test ,,", "A.corp.test:5000", "corp.test xcorp.test"),
            ("corp.test:5000", "corp.test:5000 a.corp.test:5000", "corp.test corp.test:500"),
            ("*.corp.test:443", "a.corp.test", "a.corp.test:80"),
            ("10.0.0.1,10.0.0.2:80", "10.0.0.1:1 10.0.0.2:80", "10.0.0.2 110.0.0.1"),
            ("10.1.2.3/16,fd00::/8", "10.1.9.9 [fd00::1]:1", "10.2.0.1 [fe80::1] a.test"),
            ("fd00::1,[fd00::2]:80", "[fd00:0::1] [fd00::2]:80", "[fd00::2]"),
            ("bücher.test", "xn--bcher-kva.test", "bucher.test"),
            (":443,.,*.,a.test:x,*a.test,http://a.test,a.test/8", "", "a.test 10.0.0.1"),
        ] {
            let parsed = NoProxy::parse(list);
            let matches = |host| parsed.matches(&format!("https://{host}").parse().unwrap());
            assert!(direct.split_whitespace().all(matches), "{list}");
            assert!(!proxied.split_whitespace().any(matches), "{list}");
        }
    }
}
