//! Carries out one order: probes for the address, adds it, and keeps announcing it.
//!
//! Every announcement carries the order's generation. If two nodes hold an address after a
//! partition, the older one therefore gives it up within a second, even without a manager.

use std::cell::RefCell;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use linux_net::floating::{LIFETIME, LOOPBACK_LINK};
use linux_net::neighbor_frames::{self, FRAME_BYTES_MAX, NeighborFrame, NeighborFrameKind};
use linux_net::route::RouteSocket;
use process_setup::log_line;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, timeout_at};
use types::floating_ip::{FloatingOrder, FloatingReport, FloatingState};

/// An address is free if this many probes in a row get no response.
const PROBES: usize = 3;
const PROBE_WAIT: Duration = Duration::from_millis(100);
const RETRY_PERIOD: Duration = Duration::from_millis(500);
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(1);
/// Limits the announcements that other hosts can trigger.
const ANNOUNCE_GAP: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
enum HoldError {
    #[error("the address is not a host address on the subnet of any connected interface")]
    NoInterface,
    #[error("the interface on the address's subnet has changed")]
    InterfaceChanged,
    #[error("cannot configure the address: {0}")]
    Io(#[from] io::Error),
    #[error("IPv6 is disabled on the node; set net.ipv6.conf.all.disable_ipv6=0")]
    Ipv6Disabled,
}

impl HoldError {
    /// The kernel returns `EACCES` for `disable_ipv6`, and `EPERM` for a missing capability.
    fn of_adding(address: IpAddr, error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(nix::libc::EACCES) if address.is_ipv6() => Self::Ipv6Disabled,
            _ => Self::Io(error),
        }
    }
}

/// Another host that has the address. A later variant outranks an earlier one, because a node's
/// kernel also responds to probes, and does so like any other host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rival {
    Unrelated([u8; 6]),
    OlderOwner,
    NewerOwner,
}

struct Holder {
    order: FloatingOrder,
    route: RouteSocket,
    link: u32,
    mac: [u8; 6],
    socket: UdpSocket,
}

/// Runs until a newer owner appears.
pub(super) async fn run(order: FloatingOrder, report: Rc<RefCell<FloatingReport>>) {
    loop {
        let (state, detail) = match attempt(order, &report).await {
            Ok(Rival::NewerOwner) => (FloatingState::Yielded, String::new()),
            Ok(Rival::OlderOwner) => (FloatingState::Waiting, String::new()),
            Ok(Rival::Unrelated(mac)) => {
                (FloatingState::Conflict, mac.map(|byte| format!("{byte:02x}")).join(":"))
            }
            Err(error) => (FloatingState::Failed, error.to_string()),
        };

        release(order.address);
        report.replace(order.report(state, detail));
        if state == FloatingState::Yielded {
            return;
        }
        sleep(RETRY_PERIOD).await;
    }
}

/// If this fails, the address expires.
pub(super) fn release(address: IpAddr) {
    if let Err(error) = RouteSocket::open().and_then(|mut route| route.remove_floating(address)) {
        log_line!("shoal netd: cannot remove the floating IP {address}: {error}");
    }
}

/// Takes the address and holds it. Returns the rival that has prevented or ended that.
async fn attempt(
    order: FloatingOrder,
    report: &RefCell<FloatingReport>,
) -> Result<Rival, HoldError> {
    let mut route = RouteSocket::open()?;
    let (link, mac) = find_link(&mut route, order)?;
    let socket = UdpSocket::from_std(neighbor_frames::open(link, order.address)?)?;
    let mut holder = Holder { order, route, link, mac, socket };

    // A cloud's gateway responds for every address.
    if !order.is_routed && !holder.is_present()? {
        if holder.is_static()? {
            return Ok(Rival::Unrelated(mac));
        }
        match holder.probe().await? {
            Some(Rival::OlderOwner) if order.displaces => {}
            Some(rival) => return Ok(rival),
            None => {}
        }
    }

    holder.renew()?;
    report.replace(order.report(FloatingState::Held, String::new()));
    holder.hold().await
}

fn find_link(route: &mut RouteSocket, order: FloatingOrder) -> Result<(u32, [u8; 6]), HoldError> {
    match route.link_on_subnet(order.address)? {
        Some(link) => Ok((link.index, link.mac)),
        None if order.is_routed => Ok((LOOPBACK_LINK, [0; 6])),
        None => Err(HoldError::NoInterface),
    }
}

impl Holder {
    fn is_present(&mut self) -> io::Result<bool> {
        Ok(self.route.floating_addresses()?.contains(&(self.link, self.order.address)))
    }

    /// Returns `true` if somebody else has configured the address on this host.
    fn is_static(&mut self) -> io::Result<bool> {
        Ok(self.route.addresses()?.iter().any(|(_, net)| net.addr() == self.order.address))
    }

    fn renew(&mut self) -> Result<(), HoldError> {
        if find_link(&mut self.route, self.order)? != (self.link, self.mac) {
            return Err(HoldError::InterfaceChanged);
        }
        if !self.is_static()? {
            let added = self.route.add_floating(self.link, self.order.address);
            added.map_err(|error| HoldError::of_adding(self.order.address, error))?;
        }
        Ok(())
    }

    async fn probe(&self) -> io::Result<Option<Rival>> {
        let mut strongest = None;
        for _ in 0..PROBES {
            self.send(NeighborFrameKind::Probe).await?;
            let until = Instant::now() + PROBE_WAIT;
            while let Some(frame) = self.receive(until).await? {
                strongest = strongest.max(rival(self.order, &frame));
                if strongest >= Some(Rival::OlderOwner) {
                    return Ok(strongest);
                }
            }
        }
        Ok(strongest)
    }

    async fn hold(&mut self) -> Result<Rival, HoldError> {
        let mut renewed = Instant::now();
        loop {
            // A full transmit queue is no reason to give the address up.
            let _ = self.send(NeighborFrameKind::Claim).await;
            let announced = Instant::now();

            let mut next = announced + ANNOUNCE_PERIOD;
            while let Some(frame) = self.receive(next).await? {
                match rival(self.order, &frame) {
                    Some(Rival::NewerOwner) => return Ok(Rival::NewerOwner),
                    // A host that defends its address too would make this an endless exchange.
                    Some(Rival::Unrelated(_)) => {}
                    // An older owner has just misdirected the neighbors, and a probing successor
                    // needs to know that the address is on a node.
                    Some(Rival::OlderOwner) | None => next = announced + ANNOUNCE_GAP,
                }
            }

            if renewed.elapsed() >= LIFETIME / 4 || !self.is_present()? {
                self.renew()?;
                renewed = Instant::now();
            }
        }
    }

    async fn send(&self, kind: NeighborFrameKind) -> io::Result<()> {
        let frame = NeighborFrame {
            kind,
            sender: self.mac,
            address: self.order.address,
            tag: tag(self.order),
        };
        tokio::time::timeout(PROBE_WAIT, self.socket.send(&frame.encode())).await?.map(drop)
    }

    /// Returns the next frame about the address from another host, or `None` at the deadline.
    async fn receive(&self, until: Instant) -> io::Result<Option<NeighborFrame>> {
        let mut buffer = [0; FRAME_BYTES_MAX];
        while Instant::now() < until {
            let Ok(length) = timeout_at(until, self.socket.recv(&mut buffer)).await else { break };
            let frame = NeighborFrame::parse(&buffer[..length?]);
            if frame.is_some_and(|it| it.address == self.order.address && it.sender != self.mac) {
                return Ok(frame);
            }
        }
        Ok(None)
    }
}

/// Two bytes for the cluster, and four for the generation. The fixed bits make it a locally
/// administered MAC address, unlike the zeros or ones that other programs send in its place.
fn tag(order: FloatingOrder) -> [u8; 6] {
    let [high, low] = order.cluster_tag.to_be_bytes();
    let [a, b, c, d] = order.generation.to_be_bytes();
    [(high & 0xfc) | 0x02, low, a, b, c, d]
}

fn rival(order: FloatingOrder, frame: &NeighborFrame) -> Option<Rival> {
    let own = tag(order);
    match frame.kind {
        NeighborFrameKind::Probe => None,
        NeighborFrameKind::Claim if frame.tag[..2] != own[..2] => {
            Some(Rival::Unrelated(frame.sender))
        }
        NeighborFrameKind::Claim if frame.tag > own => Some(Rival::NewerOwner),
        NeighborFrameKind::Claim => Some(Rival::OlderOwner),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabled_ipv6_is_told_from_missing_privileges() {
        let address = "fd00::50".parse().unwrap();
        let error = |code| HoldError::of_adding(address, io::Error::from_raw_os_error(code));
        assert!(matches!(error(nix::libc::EACCES), HoldError::Ipv6Disabled));
        assert!(matches!(error(nix::libc::EPERM), HoldError::Io(_)));
    }

    #[test]
    fn of_two_owners_exactly_the_older_one_yields() {
        let mut random = base::IdGenerator::new(1);
        for address in ["10.0.0.50", "fd00::50"].repeat(200) {
            let older = FloatingOrder {
                address: address.parse().unwrap(),
                generation: random.random_below(1 << 31) as u32,
                cluster_tag: random.random_below(1 << 16) as u16,
                displaces: true,
                is_routed: false,
            };
            let generation = older.generation + 1 + random.random_below(1_000) as u32;
            let newer = FloatingOrder { generation, ..older };
            let foreign = FloatingOrder { cluster_tag: !older.cluster_tag, ..newer };

            let sent = |order: FloatingOrder, kind| {
                let frame =
                    NeighborFrame { kind, sender: [2; 6], address: order.address, tag: tag(order) };
                assert_eq!(NeighborFrame::parse(&frame.encode()), Some(frame));
                frame
            };
            let claim = |order| sent(order, NeighborFrameKind::Claim);
            assert_eq!(rival(older, &claim(newer)), Some(Rival::NewerOwner));
            assert_eq!(rival(newer, &claim(older)), Some(Rival::OlderOwner));
            assert_eq!(rival(older, &claim(foreign)), Some(Rival::Unrelated([2; 6])));
            assert_eq!(rival(older, &sent(newer, NeighborFrameKind::Probe)), None);
        }
    }
}
