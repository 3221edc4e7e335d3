//! Resolves names for the HTTP clients, and puts an address that responds first.
//!
//! reqwest's connector can't be replaced. It races IPv4 against IPv6, but tries the addresses of
//! one family in turn, and waits seconds for each silent one. So if a family has several, the
//! resolver races them itself, at the cost of one more TCP handshake.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

#[derive(Debug, Default)]
pub(crate) struct RacingResolver {
    /// A name, and the only addresses that may be used for it.
    pinned: Option<(String, Vec<IpAddr>)>,
    /// The hosts and ports of the latest connections, because reqwest only passes on a name.
    expected: Mutex<VecDeque<(String, u16)>>,
}

impl RacingResolver {
    /// Uses `addresses` instead of resolving `name`, unless there are none.
    pub(crate) fn pinned(name: &str, addresses: &[IpAddr]) -> Self {
        let pinned = (!addresses.is_empty()).then(|| (name.to_owned(), addresses.to_vec()));
        Self { pinned, ..Self::default() }
    }

    /// Notes that the client is about to connect to this server or proxy.
    pub(crate) fn expect(&self, url: &Url) {
        let (Some(name), Some(port)) = (url.domain(), url.port_or_known_default()) else { return };
        let mut expected = self.expected.lock();
        expected.retain(|(known, _)| known != name);
        expected.push_front((name.to_owned(), port));
        expected.truncate(EXPECTED_MAX);
    }
}

impl Resolve for RacingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let name = name.as_str().to_owned();
        let pinned = self.pinned.clone().filter(|(own, _)| own.eq_ignore_ascii_case(&name));
        let port = self.expected.lock().iter().find(|it| it.0 == name).map(|(_, port)| *port);
        Box::pin(async move {
            // reqwest replaces port 0 with that of the URL.
            let mut addresses: Vec<SocketAddr> = match pinned {
                Some((_, addresses)) => addresses.into_iter().map(|ip| (ip, 0).into()).collect(),
                None => tokio::net::lookup_host((name, 0)).await?.collect(),
            };
            let ipv4_count = addresses.iter().filter(|address| address.is_ipv4()).count();
            if let Some(port) = port
                && ipv4_count.max(addresses.len() - ipv4_count) > 1
            {
                let mut targets = addresses.clone();
                targets.iter_mut().for_each(|target| target.set_port(port));
                let winner = streams::dial(&targets[..]).await?.peer_addr()?.ip();
                addresses.sort_by_key(|address| address.ip() != winner);
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// A client talks to a server, its token server and its storage. A name that has dropped out is
/// still resolved, only without the race.
const EXPECTED_MAX: usize = 16;
