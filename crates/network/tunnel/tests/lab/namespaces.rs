//! Test fixtures: nodes in network namespaces on one link, and traffic between them.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use testkit::eventually;
use testkit::netns::path_of;

pub(crate) use testkit::netns::{Namespace, Wire};
use tunnel::{
    DeviceLifetime, Offload, PeerConfig, PeerStatus, PrivateKey, Tun, TunnelEngine, TunnelOptions,
    TunnelSocket, TunnelStatus,
};

/// A node: its host, the namespace of the tunnel, and an engine between them.
pub(crate) struct Node {
    pub(crate) number: u8,
    pub(crate) host: Namespace,
    pub(crate) inside: Namespace,
    pub(crate) key: PrivateKey,
    pub(crate) port: u16,
    pub(crate) engine: Option<TunnelEngine>,
    /// Keeps the wire alive for as long as the node.
    _wire: OwnedFd,
}

impl Node {
    /// Without an engine.
    pub(crate) fn new(wire: &Wire, number: u8) -> Self {
        let host = Namespace::from(wire.plug(number.into()).unwrap());
        let inside = Namespace::create();
        inside.run(&format!("ip addr add {}/32 dev lo", inner(number)));
        let key = PrivateKey::generate().unwrap();
        Self {
            number,
            host,
            inside,
            key,
            port: PORT,
            engine: None,
            _wire: wire.namespace().try_clone().unwrap(),
        }
    }

    pub(crate) fn started(wire: &Wire, number: u8) -> Self {
        let mut node = Self::new(wire, number);
        node.start(Offload::Tunnel);
        node
    }

    /// Creates two nodes that are each other's peer.
    pub(crate) fn pair(most: Offload) -> [Self; 2] {
        let wire = Wire::new().unwrap();
        let mut nodes = [Self::new(&wire, 1), Self::new(&wire, 2)];
        nodes.iter_mut().for_each(|node| node.start(most));
        nodes[0].set_peers(&[nodes[1].config()]);
        nodes[1].set_peers(&[nodes[0].config()]);
        nodes
    }

    pub(crate) fn start(&mut self, most: Offload) {
        self.start_with(most, DeviceLifetime::Temporary, 1000);
    }

    pub(crate) fn start_with(&mut self, most: Offload, lifetime: DeviceLifetime, handshakes: u32) {
        let tun = self.inside.enter(move || {
            let limit = Instant::now() + TIMEOUT;
            let tun = loop {
                match Tun::open("wg0", lifetime, most) {
                    // A killed process may not have released it yet.
                    Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                        assert!(Instant::now() < limit, "{error}");
                        std::thread::sleep(Duration::from_millis(2));
                    }
                    opened => break opened.unwrap(),
                }
            };
            tun.set_queue_length(10_000).unwrap();
            tun
        });
        // A persistent one has all this already.
        if testkit::netns::run_in(&self.inside, "ip route show 10.99.0.0/24").unwrap().is_empty() {
            self.inside.run(&format!("ip link set wg0 mtu {MTU} up"));
            let own = inner(self.number);
            self.inside.run(&format!("ip route add 10.99.0.0/24 dev wg0 src {own}"));
        }
        self.start_on(tun, handshakes);
    }

    pub(crate) fn start_on(&mut self, tun: Tun, handshakes: u32) {
        let port = self.port;
        let socket = self
            .host
            .enter(move || TunnelSocket::open((IpAddr::from([0_u16; 8]), port).into()).unwrap());
        let address = inner(self.number);
        let options = TunnelOptions { address, handshakes_per_second: handshakes };
        self.engine = Some(TunnelEngine::start(&self.key, tun, socket, options).unwrap());
    }

    pub(crate) fn stop(&mut self) {
        self.engine.take().unwrap().stop();
    }

    /// Returns the configuration that its peers need.
    pub(crate) fn config(&self) -> PeerConfig {
        PeerConfig {
            key: self.key.public(),
            endpoint: Some((outer(self.number), self.port).into()),
            address: inner(self.number),
            keepalive: None,
        }
    }

    pub(crate) fn set_peers(&self, peers: &[PeerConfig]) {
        self.engine.as_ref().unwrap().set_peers(peers).unwrap();
    }

    pub(crate) fn observe(&self) -> TunnelStatus {
        self.engine.as_ref().unwrap().status()
    }

    /// Returns the status of its only peer.
    pub(crate) fn peer(&self) -> PeerStatus {
        self.observe().peers[0].clone()
    }

    /// Waits for sessions with all peers.
    pub(crate) fn await_sessions(&self) {
        let all = || self.observe().peers.iter().all(|peer| peer.has_session);
        eventually("sessions with all peers", all);
    }
}

/// The address inside the tunnel.
pub(crate) fn inner(number: u8) -> Ipv4Addr {
    [10, 99, 0, number].into()
}

pub(crate) fn outer(number: u8) -> IpAddr {
    [192, 0, 2, number].into()
}

/// Sends this many bytes over a connection and back, and returns how long that took.
pub(crate) fn echo_tcp(
    from: &Namespace,
    to: &Namespace,
    address: IpAddr,
    bytes: usize,
) -> Duration {
    let listener = to.enter(move || TcpListener::bind((address, 0)).unwrap());
    let there = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut all = vec![0; bytes];
        stream.read_exact(&mut all).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(&all).unwrap();
    });
    let took = from.enter(move || {
        let started = Instant::now();
        let mut stream = TcpStream::connect_timeout(&there, TIMEOUT).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        let sent: Vec<u8> = (0..bytes).map(|at| (at * 7 + at / 251) as u8).collect();
        stream.write_all(&sent).unwrap();
        let mut back = vec![0; bytes];
        stream.read_exact(&mut back).unwrap();
        assert!(sent == back, "what came back is not what went");
        started.elapsed()
    });
    server.join().unwrap();
    took
}

/// Answers every datagram, until it is dropped.
pub(crate) struct Echo {
    pub(crate) address: SocketAddr,
    _stop: std::sync::mpsc::SyncSender<()>,
}

impl Echo {
    pub(crate) fn start(namespace: &Namespace, address: IpAddr) -> Self {
        let socket = namespace.enter(move || UdpSocket::bind((address, 0)).unwrap());
        let address = socket.local_addr().unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let (stop, stopped) = std::sync::mpsc::sync_channel::<()>(1);
        std::thread::spawn(move || {
            let mut buffer = [0; 2048];
            while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                if let Ok((length, from)) = socket.recv_from(&mut buffer) {
                    let _ = socket.send_to(&buffer[..length], from);
                }
            }
        });
        Self { address, _stop: stop }
    }
}

/// Sends datagrams until one is answered, and returns how long that took.
pub(crate) fn ping(
    from: &Namespace,
    source: IpAddr,
    to: SocketAddr,
    limit: Duration,
) -> Option<Duration> {
    from.enter(move || {
        let socket = UdpSocket::bind((source, 0)).unwrap();
        socket.connect(to).unwrap();
        let started = Instant::now();
        for wait in (1..).map(|n| Duration::from_millis(10).min(limit / n)) {
            socket.set_read_timeout(Some(wait.max(Duration::from_millis(1)))).unwrap();
            let _ = socket.send(&[7; 1200]);
            let mut buffer = [0; 2048];
            match socket.recv(&mut buffer) {
                Ok(length) => {
                    assert_eq!(buffer[..length], [7; 1200]);
                    return Some(started.elapsed());
                }
                Err(error) => assert!(is_silence(&error), "{error}"),
            }
            if started.elapsed() > limit {
                return None;
            }
        }
        None
    })
}

fn is_silence(error: &io::Error) -> bool {
    let kinds = [io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut];
    kinds.contains(&error.kind()) || error.raw_os_error() == Some(libc::ECONNREFUSED)
}

/// Creates a container on a VXLAN over the tunnel. The device is created in the tunnel's namespace,
/// and then moved.
pub(crate) fn container(inside: &Namespace, own: u8, remote: u8) -> Namespace {
    let namespace = Namespace::create();
    let local = inner(own);
    let far = inner(remote);
    inside.run(&format!(
        "ip link add vx type vxlan id 4097 local {local} remote {far} dstport 4789 \
         nolearning noudpcsum"
    ));
    inside.run(&format!("ip link set vx netns {}", path_of(&namespace)));
    namespace.run(&format!("ip addr add 10.77.0.{own}/24 dev vx"));
    namespace.run(&format!("ip link set vx mtu {} up", MTU - 50));
    namespace
}

pub(crate) const PORT: u16 = 51_900;
/// Less than the 5 s after which WireGuard retries a handshake, which shows that nothing was lost.
pub(crate) const BEFORE_RETRY: Duration = Duration::from_secs(4);
pub(crate) const MTU: u16 = 1420;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
