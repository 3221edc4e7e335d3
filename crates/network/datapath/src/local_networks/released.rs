//! Remembers the addresses that stopped standalone containers had on local networks, and deletes
//! their links in the background.
//!
//! A link is deleted even if another container keeps its namespace alive, and always before its
//! address is used on the bridge again.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use linux_net::netns::enter;
use linux_net::route::RouteSocket;
use netplan::{LocalContainer, LocalLink};
use types::NetworkId;

use super::LocalDevices;

/// The limit for remembered addresses and for queued links. A bridge has this many ports.
const RELEASED_MAX: usize = 1_024;
/// How long links are collected, since the kernel deletes many as fast as one.
const BATCH_DELAY: Duration = Duration::from_millis(5);

#[derive(Debug, Default)]
pub(crate) struct ReleasedAddresses {
    leases: BTreeMap<(NetworkId, IpAddr), Lease>,
    count: u64,
    /// The thread exits when this is dropped.
    deleter: Option<SyncSender<u32>>,
}

#[derive(Debug)]
struct Lease {
    container: String,
    link: String,
    number: u64,
}

impl ReleasedAddresses {
    pub(crate) fn contains(&self, network: NetworkId, address: IpAddr) -> bool {
        self.leases.contains_key(&(network, address))
    }

    /// Returns the addresses that a container with this name was the last to use.
    pub(crate) fn last_of(&self, network: NetworkId, container: &str) -> LocalLink {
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

    /// Forgets the previous users of a new link's addresses, and returns the names of their links.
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
        while self.leases.len() > RELEASED_MAX
            && let Some((&oldest, _)) = self.leases.iter().min_by_key(|(_, lease)| lease.number)
        {
            self.leases.remove(&oldest);
        }
    }
}

impl LocalDevices<'_> {
    /// Remembers a detached container's addresses, and queues its links for deletion.
    pub(crate) fn release_addresses(&mut self, container: &LocalContainer) -> io::Result<()> {
        let name = container.names.first().map_or("", String::as_str);
        for end in &container.links {
            let Some(network) = end.network.filter(|id| self.local.contains(id)) else {
                continue;
            };
            self.local.released.remember(network, name, end);
            if let Some(index) = self.host.links().get(&end.link).copied()
                && self.deleter()?.try_send(index).is_err()
            {
                self.host.route.delete_links(&[index], self.names.group)?;
            }
        }
        Ok(())
    }

    fn deleter(&mut self) -> io::Result<SyncSender<u32>> {
        if let Some(deleter) = &self.local.released.deleter {
            return Ok(deleter.clone());
        }
        let socket = enter(self.namespace, RouteSocket::open)?;
        let group = self.names.group;
        let (deleter, links) = sync_channel(RELEASED_MAX);
        let thread = std::thread::Builder::new().name("unlink".into());
        thread.spawn(move || delete_links(socket, group, &links))?;
        Ok(self.local.released.deleter.insert(deleter).clone())
    }
}

fn delete_links(mut socket: RouteSocket, group: u32, links: &Receiver<u32>) {
    while let Ok(first) = links.recv() {
        std::thread::sleep(BATCH_DELAY);
        let all: Vec<u32> = links.try_iter().take(RELEASED_MAX).chain([first]).collect();
        if let Err(error) = socket.delete_links(&all, group) {
            tracing::warn!(
                %error,
                "cannot delete the interfaces of stopped containers; they will go away with their \
                 namespaces"
            );
        }
    }
}
