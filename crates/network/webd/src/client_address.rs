//! Finds the address of the client behind any trusted proxies.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;

use crate::request::FORWARDED_FOR;
use crate::table::Table;

/// `peer` is the connection's address, after the PROXY protocol and a worker's passthrough.
///
/// Each proxy appends its own peer to `X-Forwarded-For`, so the list is read from the right, up to
/// the first address that isn't trusted. Returns `None` if that entry is no address, since the
/// client must not get the proxy's permissions.
pub(crate) fn real_client(table: &Table, peer: IpAddr, headers: &HeaderMap) -> Option<IpAddr> {
    let lines = headers.get_all(FORWARDED_FOR).into_iter().rev();
    let mut hops = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));

    let mut client = peer;
    while table.trusts(client)
        && let Some(hop) = hops.next()
    {
        client = parse_hop(hop)?;
    }
    Some(client)
}

/// Reads one entry of `X-Forwarded-For`.
pub(crate) fn parse_hop(hop: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(hop).ok()?.trim();
    let with_port = || text.parse::<SocketAddr>().ok().map(|it| it.ip());
    Some(text.parse::<IpAddr>().ok().or_else(with_port)?.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trusted_proxies_can_name_the_client() {
        let table =
            Table { trusted_proxies: vec!["10.0.0.0/8".parse().unwrap()], ..Table::default() };
        for (peer, lines, expected) in [
            ("192.0.2.1", "10.0.0.2", "192.0.2.1"),
            ("10.0.0.1", "", "10.0.0.1"),
            ("10.0.0.1", "junk, 10.0.0.3, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
            ("10.0.0.1", "192.0.2.9\n[2001:db8::1]:80", "2001:db8::1"),
            ("10.0.0.1", "10.0.0.2, unknown", ""),
        ] {
            let mut headers = HeaderMap::new();
            for line in lines.lines() {
                headers.append(FORWARDED_FOR, line.parse().unwrap());
            }
            assert_eq!(real_client(&table, peer.parse().unwrap(), &headers), expected.parse().ok());
        }
    }
}
