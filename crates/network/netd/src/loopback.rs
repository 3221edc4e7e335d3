//! Forwards IPv6 connections and datagrams for a published port to the same port on 127.0.0.1.
//!
//! This serves the traffic that the host's firewall can't translate: the kernel never routes
//! packets from ::1 off the host, and a container on a bridge may have no IPv6 address. The number
//! of connections and senders is bounded.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use nix::libc::{in6_addr, in6_pktinfo};
use nix::sys::socket::{
    Backlog, ControlMessage, ControlMessageOwned, MsgFlags, Shutdown, SockaddrIn6, listen, recvmsg,
    sendmsg, setsockopt, shutdown, sockopt,
};
use supervision::Restarts;
use tokio::io::{Interest, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::{JoinHandle, JoinSet, spawn_local};
use tokio::time::timeout;
use types::PortProtocol;

use crate::counters::increment;
use crate::resolver::Shared;

/// One forwarded port.
#[derive(Debug)]
pub(crate) struct Forwarder {
    task: JoinHandle<()>,
    /// Kept so that it can be made to stop listening.
    socket: OwnedFd,
    protocol: PortProtocol,
}

impl Forwarder {
    /// Starts forwarding from a bound socket.
    pub(crate) fn start(
        shared: &Rc<Shared>,
        protocol: PortProtocol,
        port: u16,
        fd: OwnedFd,
    ) -> io::Result<Self> {
        let socket = fd.try_clone()?;
        let shared = shared.clone();
        let restarts = Restarts::new("loopback", format_args!("port {port}"));
        let task = match protocol {
            PortProtocol::Tcp => {
                // Connections inherit this, so closed ones don't block the port's next user.
                setsockopt(&fd, sockopt::ReuseAddr, &true)?;
                listen(&fd, Backlog::new(BACKLOG)?)?;
                let listener = Rc::new(TcpListener::from_std(fd.into())?);
                let forward = move || forward_streams(shared.clone(), listener.clone(), port);
                spawn_local(restarts.run(forward))
            }
            PortProtocol::Udp => {
                setsockopt(&fd, sockopt::Ipv6RecvPacketInfo, &true)?;
                setsockopt(&fd, sockopt::RcvBuf, &RECEIVE_BYTES)?;
                let socket = Rc::new(UdpSocket::from_std(fd.into())?);
                let forward = move || forward_datagrams(shared.clone(), socket.clone(), port);
                spawn_local(restarts.run(forward))
            }
            PortProtocol::Sctp => return Err(io::ErrorKind::Unsupported.into()),
        };
        Ok(Self { task, socket, protocol })
    }

    /// Stops, and returns once the socket is bound but no longer listening.
    pub(crate) async fn stop(self) {
        self.task.abort();
        // It was aborted, which is what this waits for.
        let _ = self.task.await;
        match self.protocol {
            // A bound socket that stops listening stays bound.
            PortProtocol::Tcp => {
                let _ = setsockopt(&self.socket, sockopt::ReuseAddr, &false);
                let _ = shutdown(self.socket.as_raw_fd(), Shutdown::Both);
            }
            _ => drop(setsockopt(&self.socket, sockopt::RcvBuf, &0)),
        }
    }
}

thread_local! {
    /// The connections and senders of all ports: first this host's, then those of other hosts.
    static ACTIVE: [Cell<usize>; 2] = const { [Cell::new(0), Cell::new(0)] };
}

/// A share of a limit. Other hosts have their own, so that they can't lock out local clients.
struct ConnectionPermit {
    is_remote: bool,
}

impl ConnectionPermit {
    /// `own` is the address that the client used. A failure is counted.
    fn take(shared: &Shared, own: IpAddr) -> Option<Self> {
        let is_remote = !own.is_loopback();
        let max = if is_remote { REMOTE_MAX } else { ACTIVE_MAX };
        ACTIVE.with(|active| {
            let taken = &active[usize::from(is_remote)];
            if taken.get() >= max {
                increment(&shared.counting.loopback_refused);
                return None;
            }
            taken.set(taken.get() + 1);
            Some(Self { is_remote })
        })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        ACTIVE.with(|active| active[usize::from(self.is_remote)].update(|taken| taken - 1));
    }
}

async fn forward_streams(shared: Rc<Shared>, listener: Rc<TcpListener>, port: u16) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let Ok((mut stream, _)) = accepted else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let Ok(own) = stream.local_addr() else { continue };
        // A client that vanishes must give its share back.
        let _ = setsockopt(&stream, sockopt::KeepAlive, &true);
        let _ = setsockopt(&stream, sockopt::TcpKeepIdle, &KEEPALIVE_SECONDS);
        let Some(place) = ConnectionPermit::take(&shared, own.ip()) else {
            reset(&stream);
            continue;
        };
        connections.spawn_local(async move {
            let _place = place;
            let to = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let Ok(Ok(mut onward)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await else {
                return reset(&stream);
            };
            // Either end may disconnect at any time.
            let _ = copy_bidirectional(&mut stream, &mut onward).await;
        });
    }
}

/// Resets the connection, as a port without a listener would.
fn reset(stream: &TcpStream) {
    let linger = nix::libc::linger { l_onoff: 1, l_linger: 0 };
    let _ = setsockopt(stream, sockopt::Linger, &linger);
}

/// A client, and the address of the host that it sends to.
type Flow = (SocketAddrV6, Ipv6Addr);
type Senders = Rc<RefCell<HashMap<Flow, Rc<UdpSocket>>>>;

async fn forward_datagrams(shared: Rc<Shared>, socket: Rc<UdpSocket>, port: u16) {
    let senders = Senders::default();
    let mut answers = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let received = socket.async_io(Interest::READABLE, || receive(&socket, &mut buffer)).await;
        while answers.try_join_next().is_some() {}
        let Ok((length, from, to)) = received else {
            tokio::task::yield_now().await;
            continue;
        };
        let Some(to) = to.filter(|to| !to.is_multicast()) else { continue };
        let flow = (from, to);
        let known = senders.borrow().get(&flow).cloned();
        let onward = match known {
            Some(onward) => onward,
            None => {
                let Some(place) = ConnectionPermit::take(&shared, to.into()) else { continue };
                let Ok(onward) = backend_socket(port).await else { continue };
                let onward = Rc::new(onward);
                senders.borrow_mut().insert(flow, onward.clone());
                let answering = forward_replies(socket.clone(), onward.clone(), flow);
                let senders = senders.clone();
                answers.spawn_local(async move {
                    let _place = place;
                    answering.await;
                    senders.borrow_mut().remove(&flow);
                });
                onward
            }
        };
        // A full queue drops datagrams, like any other queue on the path.
        let _ = onward.try_send(&buffer[..length]);
    }
}

async fn backend_socket(port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    socket.connect((Ipv4Addr::LOCALHOST, port)).await?;
    // Sending fails until Tokio has seen that the socket is writable.
    socket.writable().await?;
    Ok(socket)
}

/// Forwards replies until none has arrived for a while.
async fn forward_replies(socket: Rc<UdpSocket>, onward: Rc<UdpSocket>, flow: Flow) {
    let mut buffer = Vec::new();
    while let Ok(Ok(())) = timeout(UDP_IDLE_TIMEOUT, onward.readable()).await {
        buffer.clear();
        buffer.reserve(DATAGRAM_BYTES_MAX);
        // Refused by the other end, or nothing to read after all.
        if onward.try_recv_buf(&mut buffer).is_ok() {
            let _ = socket.async_io(Interest::WRITABLE, || reply(&socket, &buffer, flow)).await;
        }
        // An idle sender holds no buffer.
        buffer = Vec::new();
    }
}

/// Sends a datagram from the address that the client used, or the client would discard it.
fn reply(socket: &UdpSocket, datagram: &[u8], (client, own): Flow) -> io::Result<usize> {
    let source = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: own.octets() }, ipi6_ifindex: 0 };
    Ok(sendmsg(
        socket.as_raw_fd(),
        &[IoSlice::new(datagram)],
        &[ControlMessage::Ipv6PacketInfo(&source)],
        MsgFlags::MSG_DONTWAIT,
        Some(&SockaddrIn6::from(client)),
    )?)
}

/// Receives one datagram, and returns its length, source and destination.
fn receive(
    socket: &UdpSocket,
    buffer: &mut [u8],
) -> io::Result<(usize, SocketAddrV6, Option<Ipv6Addr>)> {
    let mut space = nix::cmsg_space!(in6_pktinfo);
    let mut slices = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrIn6>(
        socket.as_raw_fd(),
        &mut slices,
        Some(&mut space),
        MsgFlags::MSG_DONTWAIT,
    )?;
    let from = message.address.ok_or(io::ErrorKind::InvalidData)?;
    let to = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(Ipv6Addr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    });
    let from = SocketAddrV6::new(from.ip(), from.port(), 0, from.scope_id());
    Ok((message.bytes, from, to))
}

const BACKLOG: i32 = 128;
/// Each takes two sockets and 16 KiB.
const ACTIVE_MAX: usize = 1_024;
const REMOTE_MAX: usize = 8_192;
const KEEPALIVE_SECONDS: u32 = 60;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The same as the kernel's timeout for a UDP flow.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const RECEIVE_BYTES: usize = 256 * 1024;
const DATAGRAM_BYTES_MAX: usize = 65_535;
