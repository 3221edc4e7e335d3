//! Network namespaces for the two ends of a tunnel. Each is destroyed with its last file descriptor
//! and its last process.

use std::fs::File;

use anyhow::Result;

use super::Underlay;
use crate::network::rig;

/// A network namespace.
pub(super) struct Namespace(File);

impl Namespace {
    pub(super) fn new() -> Result<Self> {
        rig::new_namespace().map(Self)
    }

    pub(super) fn try_clone(&self) -> Result<Self> {
        Ok(Self(self.0.try_clone()?))
    }

    /// A path by which other programs can open the namespace while this process lives.
    pub(super) fn path(&self) -> String {
        rig::path_of(&self.0)
    }

    pub(super) fn run(&self, line: &str) -> Result<()> {
        rig::run_in(&self.0, line)
    }

    /// Runs a closure in the namespace, on its own thread.
    pub(super) fn enter<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        rig::enter(&self.0, work)
    }
}

/// Two hosts joined by a veth pair, 192.0.2.1 and 192.0.2.2.
pub(super) fn linked_hosts(wire: Underlay) -> Result<[Namespace; 2]> {
    let hosts = [Namespace::new()?, Namespace::new()?];
    hosts[0]
        .run(&format!("ip link add eth0 type veth peer name eth0 netns {}", hosts[1].path()))?;
    for (host, number) in hosts.iter().zip(1..) {
        host.run(&format!("ip addr add 192.0.2.{number}/24 dev eth0"))?;
        if wire == Underlay::Packets {
            host.run("ethtool -K eth0 tso off gso off tx-udp-segmentation off gro on")?;
        }
        host.run("ip link set eth0 up")?;
    }
    Ok(hosts)
}
