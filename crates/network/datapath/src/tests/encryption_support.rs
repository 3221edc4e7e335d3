//! Test fixtures for encrypted networks: hosts that run real tunnel engines instead of netd, and a
//! packet capture on the link between them.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use interfaces::network::NodeNetworking;
use linux_net::netns::enter;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use tunnel::{
    DeviceLifetime, Offload, PeerConfig, PrivateKey, PublicKey, Tun, TunnelEngine, TunnelOptions,
};
use types::{NetworkId, NetworkKey, NetworkMapUpdate, PeerEncryption};

use super::lab::*;
use crate::state::DataPathState;
use crate::{
    DataPathOptions, EncryptionMode, PeerObservation, TunnelKey, TunnelObservation, UserSpaceTunnel,
};

/// The MTU of every encrypted network in these tests.
pub(super) const MTU: u32 = 1370;

/// One host's keys, and the engines that run its tunnels.
pub(super) struct TunnelRunner {
    dir: tempfile::TempDir,
    private: BTreeMap<u32, PrivateKey>,
    engines: BTreeMap<u32, (TunnelEngine, u64)>,
    /// No engine is running.
    pub(super) is_dead: bool,
}

impl TunnelRunner {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { dir, private: BTreeMap::new(), engines: BTreeMap::new(), is_dead: false }
    }

    /// Generates a key of the given generation.
    pub(super) fn generate_key(&mut self, generation: u32) {
        let key = PrivateKey::generate().unwrap();
        std::fs::write(self.path(generation), STANDARD.encode(*key.to_bytes())).unwrap();
        self.private.insert(generation, key);
    }

    pub(super) fn drop_key(&mut self, generation: u32) {
        self.private.remove(&generation);
        std::fs::remove_file(self.path(generation)).unwrap();
    }

    fn path(&self, generation: u32) -> PathBuf {
        self.dir.path().join(format!("network-key-{generation}"))
    }

    pub(super) fn keys(&self) -> BTreeMap<u32, TunnelKey> {
        let key = |(generation, key): (&u32, &PrivateKey)| {
            let public = NetworkKey(*key.public().as_bytes());
            (*generation, TunnelKey { public, private: self.path(*generation) })
        };
        self.private.iter().map(key).collect()
    }

    fn public(&self) -> BTreeMap<u32, NetworkKey> {
        self.keys().into_iter().map(|(generation, key)| (generation, key.public)).collect()
    }

    /// Runs the requested tunnels, and reports their state.
    pub(super) async fn serve(&mut self, host: &Host) {
        let wanted = host.path.tunnels().borrow().clone();
        self.engines.retain(|generation, (_, inode)| {
            let same =
                |t: &&UserSpaceTunnel| t.generation == *generation && t.netns_inode == *inode;
            wanted.iter().any(|tunnel| same(&tunnel))
        });
        if self.is_dead {
            self.engines.clear();
            return;
        }
        let broken = |engine: &TunnelEngine| engine.status().failure.is_some();
        self.engines.retain(|_, (engine, _)| !broken(engine));
        for tunnel in &wanted {
            let (engine, _) = self.engines.entry(tunnel.generation).or_insert_with(|| {
                (start(host, tunnel, &self.private[&tunnel.generation]), tunnel.netns_inode)
            });
            let peers: Vec<PeerConfig> = tunnel
                .peers
                .iter()
                .map(|peer| PeerConfig {
                    key: PublicKey::from_bytes(peer.key.0),
                    endpoint: peer.endpoint,
                    address: peer.address,
                    keepalive: None,
                })
                .collect();
            engine.set_peers(&peers).unwrap();
        }
        let seen =
            self.engines.iter().map(|(generation, (engine, _))| observation(*generation, engine));
        host.path.report_tunnels(seen.collect()).await.unwrap();
        // Kernel encryption has its own tests.
        host.path
            .with_node("look", |node: &mut DataPathState| node.poll_tunnel(true))
            .await
            .unwrap();
    }
}

/// Call this before the host has anything to encrypt.
pub(super) async fn force_user_space(host: &mut Host) {
    let options = host_options(host.dir.path(), &format!("h{}", host.number), Some(host.address));
    let options = DataPathOptions { encryption: EncryptionMode::UserSpace, ..options };
    host.path = open_in(&host.namespace, options).await;
}

fn start(host: &Host, tunnel: &UserSpaceTunnel, key: &PrivateKey) -> TunnelEngine {
    let name = tunnel.device.clone();
    let address = tunnel.address;
    let namespace = namespace_of(&tunnel.netns);
    // As in netd, the device is up before the first handshake, after which the peer may send.
    let open = || {
        let tun = Tun::open(&name, DeviceLifetime::Persistent, Offload::Tunnel)?;
        tun.set_mtu(tunnel.mtu)?;
        tun.set_up()?;
        Ok(tun)
    };
    let tun = enter(&namespace, open).unwrap();
    let v6 = host.address.is_ipv6();
    let any: SocketAddr = if v6 { "[::]:0" } else { "0.0.0.0:0" }.parse().unwrap();
    let at = SocketAddr::new(any.ip(), tunnel.port);
    let socket = enter(&host.namespace, move || open_socket(at)).unwrap();
    let options = TunnelOptions { address, handshakes_per_second: 100 };
    TunnelEngine::start(key, tun, socket, options).unwrap()
}

/// The port may be held briefly by a process that another test spawns. Between its fork and its
/// exec, it has a copy of every descriptor, including that of an engine that has just stopped.
fn open_socket(at: SocketAddr) -> std::io::Result<tunnel::TunnelSocket> {
    let limit = Instant::now() + Duration::from_secs(5);
    loop {
        match tunnel::TunnelSocket::open(at) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < limit => {
                std::thread::sleep(Duration::from_millis(5));
            }
            opened => return opened,
        }
    }
}

fn observation(generation: u32, engine: &TunnelEngine) -> TunnelObservation {
    let observed = engine.status();
    let drops = |drops: tunnel::DropCounters| {
        drops.iter().map(|(cause, count)| (cause.name().to_owned(), count)).collect()
    };
    let peer = |peer: tunnel::PeerStatus| PeerObservation {
        key: NetworkKey(*peer.key.as_bytes()),
        endpoint: peer.endpoint,
        handshake_age: peer.handshake_age,
        sent_bytes: peer.traffic.sent_bytes,
        received_bytes: peer.traffic.received_bytes,
        drops: drops(peer.drops),
    };
    TunnelObservation {
        generation,
        peers: observed.peers.into_iter().map(peer).collect(),
        drops: drops(observed.drops),
        failure: observed.failure,
    }
}

/// A network that is encrypted.
pub(super) fn add_encrypted(lab: &mut Lab, number: u8) -> NetworkId {
    let network = lab.add_network(number);
    let part = lab.network_map.networks.last_mut().unwrap();
    part.encrypted = true;
    part.mtu = MTU;
    network
}

/// Returns the update for one host, with everyone's keys.
pub(super) fn update_for(lab: &Lab, runners: &[TunnelRunner], host: usize) -> NetworkMapUpdate {
    let mut update = lab.update_for(host);
    for peer in &mut update.peers {
        let index = lab.hosts.iter().position(|host| host.number == peer.number).unwrap();
        let sends_with = lab.hosts[index].path.rotation().borrow().sends_with;
        peer.encryption =
            Some(PeerEncryption { keys: runners[index].public(), sends_with, is_down: false });
    }
    update
}

/// Updates all hosts, runs their tunnels, and waits until each knows the others.
pub(super) async fn settle(lab: &Lab, runners: &mut [TunnelRunner]) {
    for (index, host) in lab.hosts.iter().enumerate() {
        host.path.set_keys(runners[index].keys()).await.unwrap();
    }
    for (index, host) in lab.hosts.iter().enumerate() {
        host.path.update(update_for(lab, runners, index)).await.unwrap();
    }
    connect_all(lab, runners).await;
}

/// Serves until each host has had a handshake with each of its peers.
pub(super) async fn connect_all(lab: &Lab, runners: &mut [TunnelRunner]) {
    let limit = Instant::now() + Duration::from_secs(20);
    loop {
        let mut connected = true;
        for (host, runner) in lab.hosts.iter().zip(runners.iter_mut()) {
            // Run twice, because the first pass may only tell it about its device.
            runner.serve(host).await;
            runner.serve(host).await;
            let tunnels = host.path.observe_encryption().tunnels;
            let shaken = |tunnel: &TunnelObservation| {
                tunnel.peers.iter().all(|peer| peer.handshake_age.is_some())
            };
            connected &= runner.is_dead || (!tunnels.is_empty() && tunnels.iter().all(shaken));
        }
        if connected {
            return;
        }
        // The responder counts a handshake only with the first packet after it. If that is lost,
        // another packet has to confirm it, as path probes do in a real cluster.
        if limit.saturating_duration_since(Instant::now()) < Duration::from_secs(15) {
            for host in &lab.hosts {
                let _ = host.path.diagnose(network(1)).await;
            }
        }
        let seen =
            || lab.hosts.iter().map(|host| host.path.observe_encryption()).collect::<Vec<_>>();
        assert!(Instant::now() < limit, "no handshakes within 20 s: {:?}", seen());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub(super) fn tunnel_runners(lab: &Lab) -> Vec<TunnelRunner> {
    let runner = |_| {
        let mut runner = TunnelRunner::new();
        runner.generate_key(1);
        runner
    };
    lab.hosts.iter().map(runner).collect()
}

/// Captures all traffic on the link until it is dropped.
pub(super) struct Capture {
    stop: Arc<AtomicBool>,
    heard: Arc<Mutex<CapturedTraffic>>,
    thread: Option<JoinHandle<()>>,
}

/// Capture of the traffic on the wire: counts of frames, and their bytes.
#[derive(Clone, Debug, Default)]
pub(super) struct CapturedTraffic {
    pub(super) frames: usize,
    /// Datagrams to ports of encrypted networks.
    pub(super) encrypted: usize,
    /// The unencrypted VXLAN packets, by VNI.
    pub(super) clear: BTreeMap<u32, usize>,
    /// All bytes, to search for a word in.
    bytes: Vec<u8>,
}

impl CapturedTraffic {
    pub(super) fn contains(&self, word: &str) -> bool {
        self.bytes.windows(word.len()).any(|window| window == word.as_bytes())
    }

    fn take(&mut self, frame: &[u8]) {
        self.frames += 1;
        self.bytes.extend_from_slice(frame);
        let (protocol, transport) = match frame.get(12..14) {
            Some([8, 0]) => (frame.get(23), 14 + 20),
            Some([0x86, 0xdd]) => (frame.get(20), 14 + 40),
            _ => return,
        };
        let (Some(17), Some(udp)) = (protocol, frame.get(transport..transport + 20)) else {
            return;
        };
        match u16::from_be_bytes([udp[2], udp[3]]) {
            4789 => {
                let vni = u32::from_be_bytes([0, udp[12], udp[13], udp[14]]);
                *self.clear.entry(vni).or_default() += 1;
            }
            4793 | 4794 => self.encrypted += 1,
            _ => {}
        }
    }
}

impl Capture {
    /// Captures on every link of a namespace.
    pub(super) fn start(namespace: &OwnedFd) -> Self {
        let socket = enter(namespace, || {
            let all = (libc::ETH_P_ALL as u16).to_be();
            let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC;
            // SAFETY: the call takes no pointers, and returns a new descriptor that we own.
            let fd = unsafe { libc::socket(libc::AF_PACKET, kind, i32::from(all)) };
            if fd < 0 {
                return Err(std::io::Error::last_os_error());
            }
            // SAFETY: the descriptor is new, and nothing else owns it.
            let socket = unsafe { OwnedFd::from_raw_fd(fd) };
            let limit = libc::timeval { tv_sec: 0, tv_usec: 20_000 };
            linux_net::netlink::set_option(&socket, libc::SOL_SOCKET, libc::SO_RCVTIMEO, &limit)?;
            let size: libc::c_int = 16 << 20;
            linux_net::netlink::set_option(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &size)?;
            Ok(socket)
        })
        .unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let received = Arc::<Mutex<CapturedTraffic>>::default();
        let stopped = Arc::clone(&stop);
        let into = Arc::clone(&received);
        let thread = std::thread::spawn(move || {
            let mut buffer = vec![0; 70_000];
            while !stopped.load(Ordering::Relaxed) {
                // SAFETY: the buffer is live and has the given length.
                let count = unsafe {
                    let place = buffer.as_mut_ptr().cast();
                    libc::recv(socket.as_raw_fd(), place, buffer.len(), 0)
                };
                if let Some(frame) = usize::try_from(count).ok().and_then(|n| buffer.get(..n)) {
                    into.lock().take(frame);
                }
            }
        });
        Self { stop, heard: received, thread: Some(thread) }
    }

    /// Returns the capture so far, after waiting for frames in flight.
    pub(super) fn heard(&self) -> CapturedTraffic {
        let frames = || self.heard.lock().frames;
        let mut before = frames();
        loop {
            std::thread::sleep(Duration::from_millis(60));
            let now = frames();
            if now == before {
                return self.heard.lock().clone();
            }
            before = now;
        }
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

pub(super) const WORD: &str = "quite-secret";
pub(super) const PLAIN_WORD: &str = "for-all-to-see";

pub(super) fn sandbox(lab: &Lab, host: usize, name: &str) -> OwnedFd {
    namespace_of(&lab.hosts[host].dir.path().join("sandboxes").join(name))
}

pub(super) fn network(number: u8) -> NetworkId {
    id(1000 + u128::from(number))
}

pub(super) fn vni(number: u8) -> u32 {
    4096 + u32::from(number)
}

/// Two hosts with an encrypted network, 1, and a plain one, 2; a client on both and a server on
/// each.
pub(super) struct Pair {
    pub(super) client: OwnedFd,
    pub(super) far: std::path::PathBuf,
    _servers: Vec<Server>,
}

pub(super) async fn pair(lab: &mut Lab, runners: &mut [TunnelRunner]) -> Pair {
    add_encrypted(lab, 1);
    lab.add_network(2);
    for (network, host, number) in [(1, 0, 10), (2, 0, 10), (1, 1, 12), (2, 1, 13)] {
        lab.add_task(network, host, number, None);
    }
    settle(lab, runners).await;
    let client = lab.attach(0, &wanted("client", &[1, 2], 10)).await;
    let far = lab.attach(1, &wanted("far", &[1], 12)).await;
    let plain = lab.attach(1, &wanted("plain", &[2], 13)).await;
    let servers =
        vec![Server::start(&far.netns, WORD, 80), Server::start(&plain.netns, PLAIN_WORD, 80)];
    Pair { client: namespace_of(&client.netns), far: far.netns, _servers: servers }
}

impl Pair {
    pub(super) fn passes(&self) -> bool {
        let answer = request(&self.client, (v4(1, 12), 80));
        answer.as_deref().ok() == Some(&format!("{WORD} 10.0.1.10"))
    }

    pub(super) fn plain_passes(&self) -> bool {
        let answer = request(&self.client, (v4(2, 13), 80));
        answer.as_deref().ok() == Some(&format!("{PLAIN_WORD} 10.0.2.10"))
    }

    /// Checks that nothing arrives during several attempts.
    pub(super) fn nothing_passes(&self) -> bool {
        (0..3).all(|_| {
            let from = self.client.try_clone().unwrap();
            let received = enter(&from, || {
                let socket = UdpSocket::bind("0.0.0.0:0")?;
                socket.set_read_timeout(Some(Duration::from_millis(200)))?;
                let sent = socket.send_to(WORD.as_bytes(), (v4(1, 12), 80));
                Ok(sent.is_ok() && socket.recv(&mut [0; 64]).is_ok())
            });
            !received.unwrap()
        })
    }
}

pub(super) fn assert_silence(capture: &Capture, number: u8) {
    let received = capture.heard();
    assert_eq!(received.clear.get(&vni(number)), None, "in clear");
    assert!(!received.contains(WORD), "in clear");
}

/// Numbered datagrams from one container to another.
pub(super) struct Flow {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicUsize>,
    received: Arc<AtomicUsize>,
    receiver: JoinHandle<()>,
}

impl Flow {
    pub(super) fn start(from: &OwnedFd, to: &Path, at: IpAddr) -> Self {
        let [sent, received] = [0; 2].map(|_| Arc::new(AtomicUsize::new(0)));
        let stop = Arc::new(AtomicBool::new(false));
        let capture = enter(&namespace_of(to), || UdpSocket::bind("0.0.0.0:7777")).unwrap();
        capture.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        // The default buffer overflows if the receiver gets no CPU for about 50 ms.
        setsockopt(&capture, sockopt::RcvBufForce, &(16_usize << 20)).unwrap();
        let mouth = enter(from, || UdpSocket::bind("0.0.0.0:0")).unwrap();
        let count = Arc::clone(&sent);
        let ended = Arc::clone(&stop);
        let sender = std::thread::spawn(move || {
            while !ended.load(Ordering::Relaxed) {
                mouth.send_to(&[7; 1000], (at, 7777)).unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_micros(500));
            }
        });
        let count = Arc::clone(&received);
        let expected = Arc::clone(&sent);
        let receiver = std::thread::spawn(move || {
            let mut stopped_at = None;
            loop {
                if capture.recv(&mut [0; 2000]).is_ok() {
                    count.fetch_add(1, Ordering::Relaxed);
                } else if sender.is_finished() {
                    // The last datagrams may still be queued in a tunnel.
                    let waited = stopped_at.get_or_insert_with(Instant::now).elapsed();
                    let has_all = count.load(Ordering::Relaxed) >= expected.load(Ordering::Relaxed);
                    if has_all || waited > Duration::from_secs(20) {
                        break;
                    }
                }
            }
            sender.join().unwrap();
        });
        Self { stop, sent, received, receiver }
    }

    pub(super) fn received(&self) -> usize {
        self.received.load(Ordering::Relaxed)
    }

    /// Returns how many datagrams were sent and received.
    pub(super) fn finish(self) -> (usize, usize) {
        self.stop.store(true, Ordering::Relaxed);
        self.receiver.join().unwrap();
        (self.sent.load(Ordering::Relaxed), self.received.load(Ordering::Relaxed))
    }
}

/// Gives the new keys to one host after another, and then drops old keys as soon as that is
/// allowed.
pub(super) async fn rotate(lab: &Lab, runners: &mut [TunnelRunner], skew: Duration) {
    for index in 0..runners.len() {
        runners[index].generate_key(2);
        lab.hosts[index].path.set_keys(runners[index].keys()).await.unwrap();
        // The key is published before any peer has it.
        for host in 0..runners.len() {
            lab.hosts[host].path.update(update_for(lab, runners, host)).await.unwrap();
        }
        let until = Instant::now() + skew;
        while Instant::now() < until {
            for (host, runner) in lab.hosts.iter().zip(runners.iter_mut()) {
                runner.serve(host).await;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    connect_all(lab, runners).await;
    let limit = Instant::now() + Duration::from_secs(20);
    while runners.iter().any(|runner| runner.keys().len() > 1) {
        assert!(Instant::now() < limit, "the old keys stay");
        for index in 0..runners.len() {
            runners[index].serve(&lab.hosts[index]).await;
            lab.hosts[index].path.update(update_for(lab, runners, index)).await.unwrap();
            let rotation = lab.hosts[index].path.rotation().borrow().clone();
            if rotation.droppable.contains(&1) {
                assert_eq!(rotation.sends_with, 2);
                runners[index].drop_key(1);
                lab.hosts[index].path.set_keys(runners[index].keys()).await.unwrap();
            }
        }
    }
}
