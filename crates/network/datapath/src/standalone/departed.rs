//! Addresses and links that standalone containers left behind on the node's own networks.
//!
//! Owns: who had which address last, and the thread that deletes their links.
//! Does not know: which addresses are free. Invariant: a link goes even when another container
//! keeps its namespace alive, and before its address is on the bridge again.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use netplan::{LocalContainer, LocalLink};
use types::NetworkId;

use crate::kernel::route::RouteSocket;
use crate::namespace::persistent::enter;
use crate::node::Node;

/// Addresses that are remembered, and links that wait: as many as a bridge has ports.
const DEPARTED_MAX: usize = 1_024;
/// Links are gathered this long: deleting many takes the kernel as long as deleting one.
const GATHERING: Duration = Duration::from_millis(5);

#[derive(Debug, Default)]
pub(crate) struct Departed {
    leases: BTreeMap<(NetworkId, IpAddr), Lease>,
    count: u64,
    /// The thread ends when this is dropped.
    deleter: Option<SyncSender<u32>>,
}

#[derive(Debug)]
struct Lease {
    container: String,
    link: String,
    number: u64,
}

impl Departed {
    pub(crate) fn had(&self, network: NetworkId, address: IpAddr) -> bool {
        self.leases.contains_key(&(network, address))
    }

    /// Addresses that a container of this name had last, and nobody since.
    pub(super) fn last_of(&self, network: NetworkId, container: &str) -> LocalLink {
        let own = self
            .leases
            .iter()
            .filter(|(key, lease)| key.0 == network && lease.container == container);
        let mut last = LocalLink::default();
        for ((_, address), _) in own {
            match *address {
                IpAddr::V4(v4) => last.v4 = Some(v4),
                IpAddr::V6(v6) => last.v6 = Some(v6),
            }
        }
        last
    }

    /// Forgets the last holders of a new link's addresses; returns the names of their links.
    pub(crate) fn take_over(&mut self, end: &LocalLink) -> Vec<String> {
        let leases =
            end.addresses().filter_map(|address| self.leases.remove(&(end.network?, address)));
        leases.map(|lease| lease.link).filter(|link| !link.is_empty()).collect()
    }

    fn remember(&mut self, network: NetworkId, container: &str, end: &LocalLink) {
        for address in end.addresses() {
            self.count += 1;
            let lease = Lease {
                container: container.to_owned(),
                link: end.link.clone(),
                number: self.count,
            };
            self.leases.insert((network, address), lease);
        }
        while self.leases.len() > DEPARTED_MAX
            && let Some((&oldest, _)) = self.leases.iter().min_by_key(|(_, lease)| lease.number)
        {
            self.leases.remove(&oldest);
        }
    }
}

impl Node {
    /// Remembers the addresses of a container that was detached, and has its links deleted.
    pub(super) fn note_departure(&mut self, container: &LocalContainer) -> io::Result<()> {
        let name = container.names.first().map_or("", String::as_str);
        for end in &container.links {
            let Some(network) = end.network.filter(|id| self.local.contains_key(id)) else {
                continue;
            };
            self.departed.remember(network, name, end);
            if let Some(index) = self.host.links().get(&end.link).copied()
                && self.deleter()?.try_send(index).is_err()
            {
                self.host.route.delete_links(&[index], self.names.group)?;
            }
        }
        Ok(())
    }

    fn deleter(&mut self) -> io::Result<SyncSender<u32>> {
        if let Some(deleter) = &self.departed.deleter {
            return Ok(deleter.clone());
        }
        let (socket, group) = (enter(&self.namespace, RouteSocket::open)?, self.names.group);
        let (deleter, links) = sync_channel(DEPARTED_MAX);
        let thread = std::thread::Builder::new().name("unlink".into());
        thread.spawn(move || delete_links(socket, group, &links))?;
        Ok(self.departed.deleter.insert(deleter).clone())
    }
}

fn delete_links(mut socket: RouteSocket, group: u32, links: &Receiver<u32>) {
    while let Ok(first) = links.recv() {
        std::thread::sleep(GATHERING);
        let all: Vec<u32> = links.try_iter().take(DEPARTED_MAX).chain([first]).collect();
        if let Err(error) = socket.delete_links(&all, group) {
            tracing::warn!(%error, "links of stopped containers stay until their namespaces end");
        }
    }
}
