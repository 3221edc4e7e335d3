//! Reserves published ports, so that no other process on the host can bind them.
//!
//! Each reservation is a socket that is bound exclusively but does not listen. Only the IPv6 socket
//! of a forwarded port listens, for the traffic that no firewall rule has translated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;

use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, setsockopt, socket,
    sockopt,
};
use types::{PortBinding, PortProtocol};

use crate::loopback::Forwarder;
use crate::proto::LOOPBACK6_ADDRESS;
use crate::resolver::Shared;

/// A protocol and a port number.
pub(crate) type Port = (PortProtocol, u16);

/// The reserved ports, and which of them are forwarded.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    wanted: BTreeSet<PortBinding>,
    held: BTreeMap<PortBinding, HeldSockets>,
    wanted_loopback: BTreeSet<Port>,
    forwarders: BTreeMap<Port, (SocketOwner, Forwarder)>,
}

/// The sockets of one binding. There is none for a protocol or family that the kernel lacks.
#[derive(Debug)]
struct HeldSockets {
    _v4: Option<OwnedFd>,
    v6: Option<OwnedFd>,
}

/// Who owns the socket that a forwarder listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketOwner {
    Reservation,
    Own,
}

impl Reservations {
    pub(crate) fn wanted(&self) -> impl Iterator<Item = &PortBinding> {
        self.wanted.iter()
    }

    pub(crate) fn wanted_loopback(&self) -> Vec<Port> {
        self.wanted_loopback.iter().copied().collect()
    }

    /// Reserves exactly these ports, and returns those that are taken. Call it again to retry them.
    pub(crate) async fn reserve(
        &mut self,
        shared: &Rc<Shared>,
        wanted: BTreeSet<PortBinding>,
    ) -> Vec<PortBinding> {
        self.wanted = wanted;
        let wanted = &self.wanted;
        let gone: Vec<Port> = self.forwarders.keys().copied().collect();
        for port in gone {
            let everywhere = binding_of(port);
            let source = self.forwarders.get(&port).map(|(source, _)| *source);
            let stays = match source {
                Some(SocketOwner::Reservation) => wanted.contains(&everywhere),
                _ => !wanted.contains(&everywhere),
            };
            if !stays && let Some((_, forwarder)) = self.forwarders.remove(&port) {
                forwarder.stop().await;
            }
        }
        self.held.retain(|binding, _| wanted.contains(binding));
        let mut missing = Vec::new();
        for binding in wanted {
            if self.held.contains_key(binding) {
                continue;
            }
            match HeldSockets::bind(binding) {
                Ok(held) => drop(self.held.insert(*binding, held)),
                Err(_) => missing.push(*binding),
            }
        }
        self.sync_forwarders(shared).await;
        missing
    }

    /// Forwards exactly these ports from ::1.
    pub(crate) async fn forward(&mut self, shared: &Rc<Shared>, wanted: BTreeSet<Port>) {
        self.wanted_loopback = wanted;
        self.sync_forwarders(shared).await;
    }

    /// Closes all sockets. The state file still lists the ports.
    pub(crate) async fn release_all(mut self) -> Self {
        while let Some((_, (_, forwarder))) = self.forwarders.pop_first() {
            forwarder.stop().await;
        }
        Self::default()
    }

    /// Starts the missing forwarders, and stops those that are no longer wanted.
    async fn sync_forwarders(&mut self, shared: &Rc<Shared>) {
        let running: Vec<Port> = self.forwarders.keys().copied().collect();
        for port in running.into_iter().filter(|port| !self.wanted_loopback.contains(port)) {
            if let Some((_, forwarder)) = self.forwarders.remove(&port) {
                forwarder.stop().await;
            }
        }
        for port in &self.wanted_loopback {
            if self.forwarders.contains_key(port) {
                continue;
            }
            let (source, fd) = match self.held.get(&binding_of(*port)) {
                Some(held) => {
                    let Some(v6) = &held.v6 else { continue };
                    (SocketOwner::Reservation, v6.try_clone())
                }
                None => (SocketOwner::Own, open(port.0, (LOOPBACK6_ADDRESS, port.1).into())),
            };
            // A host process that has that port then serves ::1.
            let Ok(fd) = fd else { continue };
            if let Ok(forwarder) = Forwarder::start(shared, port.0, port.1, fd) {
                self.forwarders.insert(*port, (source, forwarder));
            }
        }
    }
}

/// Tries to reserve a port for a moment, to find out why that has failed.
///
/// # Errors
/// The kernel's reason.
pub fn try_reserve(binding: &PortBinding) -> io::Result<()> {
    HeldSockets::bind(binding).map(drop)
}

fn binding_of((protocol, port): Port) -> PortBinding {
    PortBinding { protocol, port, address: None }
}

impl HeldSockets {
    fn bind(binding: &PortBinding) -> io::Result<Self> {
        let open = |ip: IpAddr| match open(binding.protocol, SocketAddr::new(ip, binding.port)) {
            Ok(fd) => Ok(Some(fd)),
            // If the protocol or family is unsupported, no other process can take the port either.
            Err(error) if is_unsupported(&error) => Ok(None),
            Err(error) => Err(error),
        };
        Ok(match binding.address {
            None => Self {
                _v4: open(Ipv4Addr::UNSPECIFIED.into())?,
                v6: open(Ipv6Addr::UNSPECIFIED.into())?,
            },
            Some(ip @ IpAddr::V4(_)) => Self { _v4: open(ip)?, v6: None },
            Some(ip @ IpAddr::V6(_)) => Self { _v4: None, v6: open(ip)? },
        })
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    let codes = [libc_code(nix::Error::EPROTONOSUPPORT), libc_code(nix::Error::EAFNOSUPPORT)];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

fn libc_code(error: nix::Error) -> i32 {
    error as i32
}

/// Returns a socket that is bound exclusively and does not listen.
fn open(protocol: PortProtocol, address: SocketAddr) -> io::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let (kind, number) = match protocol {
        PortProtocol::Tcp => (SockType::Stream, SockProtocol::Tcp),
        PortProtocol::Udp => (SockType::Datagram, SockProtocol::Udp),
        PortProtocol::Sctp => (SockType::Stream, SockProtocol::Sctp),
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(family, kind, flags, number)?;
    if family == AddressFamily::Inet6 {
        setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }
    if !address.ip().is_unspecified() {
        // An address that the host does not have yet is reserved too.
        setsockopt(&fd, sockopt::IpFreebind, &true)?;
    }
    if protocol == PortProtocol::Udp {
        // The socket is never read, so limit the memory used by packets that no rule redirects.
        setsockopt(&fd, sockopt::RcvBuf, &0)?;
    }
    let address = SockaddrStorage::from(address);
    match bind(fd.as_raw_fd(), &address) {
        // The previous user's closed connections linger for a minute. A live listener still
        // conflicts.
        Err(nix::Error::EADDRINUSE) if protocol == PortProtocol::Tcp => {
            setsockopt(&fd, sockopt::ReuseAddr, &true)?;
            bind(fd.as_raw_fd(), &address)?;
            setsockopt(&fd, sockopt::ReuseAddr, &false)?;
        }
        bound => bound?,
    }
    Ok(fd)
}
