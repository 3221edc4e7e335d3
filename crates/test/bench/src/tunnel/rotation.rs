//! Rotates both nodes' keys while datagrams flow in each direction, and counts the datagrams that
//! are lost.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use integration::DatagramStream;

use super::Underlay;
use super::namespace::Namespace;
use super::node::{TunnelKind, TunnelNode, inner};
use super::topology::Hosts;

/// Number of datagrams that were sent, and of those that were lost.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DatagramCounts {
    pub(super) sent: u64,
    pub(super) lost: u64,
}

/// Starts a second key generation next to the first, switches each node to it in turn, and stops
/// the first.
pub(super) fn rotate_keys() -> Result<DatagramCounts> {
    let Hosts { spaces, nodes: old } = Hosts::set_up(&TunnelKind::Ours, Underlay::Segments)?;
    let there = begin(&spaces[0], &spaces[1], 2)?;
    let back = begin(&spaces[1], &spaces[0], 1)?;
    std::thread::sleep(BEFORE);
    let start = |at: usize| {
        TunnelNode::start_generation(&TunnelKind::Ours, &spaces[at], &spaces[at], at as u8 + 1, 1)
    };
    let mut new = [start(0)?, start(1)?];
    new[0].add_peer(2)?;
    new[1].add_peer(1)?;
    for node in &mut new {
        node.await_sessions()?;
    }
    for (number, node) in (1..).zip(&new) {
        let own = inner(number);
        let other = inner(3 - number);
        let space = &spaces[usize::from(number) - 1];
        space.run(&format!("ip route add {other}/32 dev {} src {own}", node.link))?;
        std::thread::sleep(SKEW);
    }
    drop(old);
    std::thread::sleep(AFTER);
    let there = there.finish()?;
    let back = back.finish()?;
    let sent = there.sent + back.sent;
    Ok(DatagramCounts { sent, lost: sent - there.received - back.received })
}

fn begin(from: &Namespace, to: &Namespace, other: u8) -> Result<DatagramStream> {
    let target = SocketAddr::from((inner(other), TARGET_PORT));
    DatagramStream::start(from.path().as_ref(), to.path().as_ref(), target, RATE, BYTES)
}

const BYTES: usize = 1300;
/// Datagrams a second, one way: 100 Mb/s.
const RATE: u32 = 100_000_000 / 8 / BYTES as u32;
const TARGET_PORT: u16 = 7777;
const BEFORE: Duration = Duration::from_millis(500);
/// The delay between the two nodes' switches. The first generation stops after the same delay
/// again.
const SKEW: Duration = Duration::from_millis(300);
const AFTER: Duration = Duration::from_millis(500);
