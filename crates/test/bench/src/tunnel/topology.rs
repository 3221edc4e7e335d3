//! Connects hosts and containers through tunnels, and measures round trips between them.
//!
//! Each path carries a packet before it is measured, so that the handshake doesn't count.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::namespace::{Namespace, linked_hosts};
use super::node::{MTU, TunnelKind, TunnelNode, inner};
use super::stream::{Flow, StreamSender};
use super::{Underlay, wait_until};

/// Two hosts with a tunnel between them.
pub(super) struct Hosts {
    pub(super) spaces: [Namespace; 2],
    pub(super) nodes: [TunnelNode; 2],
}

impl Hosts {
    pub(super) fn set_up(kind: &TunnelKind, wire: Underlay) -> Result<Self> {
        let spaces = linked_hosts(wire)?;
        let start = |at: usize| TunnelNode::start(kind, &spaces[at], &spaces[at], at as u8 + 1);
        let mut nodes = [start(0)?, start(1)?];
        nodes[0].add_peer(2)?;
        nodes[1].add_peer(1)?;
        let hosts = Self { spaces, nodes };
        let answers = || round_trips(&hosts.spaces, inner(2).into(), 1).is_ok();
        wait_until("the tunnel answers", answers)?;
        Ok(hosts)
    }

    pub(super) fn stream(&self, sender: StreamSender) -> Result<Flow> {
        sender.flow(&self.spaces, inner(2).into(), &self.nodes)
    }

    /// The average milliseconds that the tunnel adds to a round trip.
    pub(super) fn added_round_trip(&self) -> Result<f64> {
        let through = round_trips(&self.spaces, inner(2).into(), ROUND_TRIPS)?;
        let beside = round_trips(&self.spaces, [192, 0, 2, 2].into(), ROUND_TRIPS)?;
        Ok(through - beside)
    }

    /// Milliseconds from the order to add a peer, known to the other side already, to an answer.
    pub(super) fn first_packet() -> Result<f64> {
        let spaces = linked_hosts(Underlay::Segments)?;
        let start = |at: usize| {
            TunnelNode::start(&TunnelKind::Ours, &spaces[at], &spaces[at], at as u8 + 1)
        };
        let mut nodes = [start(0)?, start(1)?];
        // Leave out the first packet on the underlying link.
        round_trips(&spaces, [192, 0, 2, 2].into(), 1)?;
        nodes[1].add_peer(1)?;
        let (echo, client) = echo(&spaces, inner(2).into())?;
        let started = Instant::now();
        nodes[0].add_peer(2)?;
        trip(&client)?;
        let took = started.elapsed();
        drop(client);
        drop(echo);
        Ok(took.as_secs_f64() * 1e3)
    }
}

/// Two containers on a network over a tunnel: a link to the network's namespace on each node, which
/// routes to VXLAN, which was made beside the tunnel.
pub(super) struct Containers {
    containers: [Namespace; 2],
    nodes: [TunnelNode; 2],
    _spaces: Vec<Namespace>,
}

impl Containers {
    pub(super) fn set_up(wire: Underlay) -> Result<Self> {
        let hosts = linked_hosts(wire)?;
        let insides = [Namespace::new()?, Namespace::new()?];
        let start = |at: usize| {
            TunnelNode::start(&TunnelKind::Ours, &hosts[at], &insides[at], at as u8 + 1)
        };
        let mut nodes = [start(0)?, start(1)?];
        nodes[0].add_peer(2)?;
        nodes[1].add_peer(1)?;
        let sandboxes = [sandbox(&insides[0], 1)?, sandbox(&insides[1], 2)?];
        let containers = [container(&sandboxes[0], 1)?, container(&sandboxes[1], 2)?];
        let answers = || round_trips(&containers, [10, 77, 2, 2].into(), 1).is_ok();
        wait_until("the network answers", answers)?;
        let spaces = hosts.into_iter().chain(insides).chain(sandboxes).collect();
        Ok(Self { containers, nodes, _spaces: spaces })
    }

    pub(super) fn stream(&self, sender: StreamSender) -> Result<Flow> {
        sender.flow(&self.containers, [10, 77, 2, 2].into(), &self.nodes)
    }
}

fn sandbox(inside: &Namespace, own: u8) -> Result<Namespace> {
    let space = Namespace::new()?;
    let other = 3 - own;
    inside.run(&format!(
        "ip link add vx address 02:00:00:00:00:0{own} mtu {mtu} type vxlan id 4097 local {local} \
         dstport 4789 nolearning noudpcsum",
        local = inner(own),
        mtu = MTU - 50,
    ))?;
    inside.run(&format!("ip link set vx netns {}", space.path()))?;
    space.run("ip link set vx up")?;
    let far = format!("02:00:00:00:00:0{other}");
    space.run(&format!("bridge fdb append {far} dev vx dst {}", inner(other)))?;
    space.run(&format!("ip neigh add 169.254.0.{other} lladdr {far} dev vx nud permanent"))?;
    space.run(&format!("ip route add 10.77.{other}.0/24 via 169.254.0.{other} dev vx onlink"))?;
    space.enter(|| Ok(std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?))?;
    Ok(space)
}

fn container(sandbox: &Namespace, own: u8) -> Result<Namespace> {
    let space = Namespace::new()?;
    let mtu = MTU - 50;
    sandbox.run(&format!(
        "ip link add c0 mtu {mtu} type veth peer name eth0 mtu {mtu} netns {}",
        space.path()
    ))?;
    sandbox.run(&format!("ip addr add 10.77.{own}.1/24 dev c0"))?;
    sandbox.run("ip link set c0 up")?;
    space.run(&format!("ip addr add 10.77.{own}.2/24 dev eth0"))?;
    space.run("ip link set eth0 up")?;
    space.run(&format!("ip route add default via 10.77.{own}.1"))?;
    Ok(space)
}

/// Returns the average round-trip time in milliseconds.
fn round_trips(spaces: &[Namespace; 2], to: IpAddr, count: u32) -> Result<f64> {
    let (_echo, client) = echo(spaces, to)?;
    trip(&client)?;
    let started = Instant::now();
    for _ in 0..count {
        trip(&client)?;
    }
    Ok(started.elapsed().as_secs_f64() * 1e3 / f64::from(count))
}

fn trip(client: &UdpSocket) -> Result<()> {
    client.send(&[7; 64])?;
    client.recv(&mut [0; 64]).context("no response")?;
    Ok(())
}

/// Stops the echo server when it is dropped.
struct EchoGuard(UdpSocket, SocketAddr);

impl Drop for EchoGuard {
    fn drop(&mut self) {
        let _ = self.0.send_to(b"", self.1);
    }
}

/// A server that answers, and a client that asks it.
fn echo(spaces: &[Namespace; 2], to: IpAddr) -> Result<(EchoGuard, UdpSocket)> {
    let server = spaces[1].enter(move || Ok(UdpSocket::bind((to, 0))?))?;
    let address = server.local_addr()?;
    let ending = spaces[1].enter(move || Ok(UdpSocket::bind((to, 0))?))?;
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((length @ 1.., from)) = server.recv_from(&mut buffer) {
            let _ = server.send_to(&buffer[..length], from);
        }
    });
    let client = spaces[0].enter(move || {
        let client = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        client.connect(address)?;
        client.set_read_timeout(Some(Duration::from_secs(1)))?;
        Ok(client)
    })?;
    Ok((EchoGuard(ending, address), client))
}

const ROUND_TRIPS: u32 = 2000;
