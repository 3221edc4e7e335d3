//! Starts one node's tunnel process, either Shoal's or boringtun's, configures its peers, and reads
//! its resource usage.
//!
//! The process is stopped when its [`TunnelNode`] is dropped.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};
use tunnel::{
    DeviceLifetime, Offload, PeerConfig, PrivateKey, PublicKey, Tun, TunnelEngine, TunnelOptions,
    TunnelSocket,
};

use super::namespace::Namespace;
use super::wait_until;

/// Which implementation a node runs.
#[derive(Debug, Clone)]
pub(super) enum TunnelKind {
    Ours,
    Peer(PathBuf),
}

/// A running tunnel process.
pub(super) struct TunnelNode {
    child: Child,
    kind: TunnelKind,
    pub(super) link: String,
    number: u8,
    generation: u8,
    /// Derived from both numbers.
    key: PrivateKey,
}

impl TunnelNode {
    /// Starts the process in `host` with its device in `inside`, and routes all tunnel addresses to
    /// it. For boringtun the two must be the same namespace.
    pub(super) fn start(
        kind: &TunnelKind,
        host: &Namespace,
        inside: &Namespace,
        number: u8,
    ) -> Result<Self> {
        let node = Self::start_generation(kind, host, inside, number, 0)?;
        inside.run(&format!("ip addr add {}/32 dev lo", inner(number)))?;
        inside.run(&format!(
            "ip route add 10.99.0.0/24 dev {} src {}",
            node.link,
            inner(number)
        ))?;
        Ok(node)
    }

    /// Starts another process with a new key next to the existing one, without routing anything to
    /// it.
    pub(super) fn start_generation(
        kind: &TunnelKind,
        host: &Namespace,
        inside: &Namespace,
        number: u8,
        generation: u8,
    ) -> Result<Self> {
        let link = format!("tb{number}g{generation}x{}", std::process::id());
        let mut command = match kind {
            TunnelKind::Ours => {
                let mut command = Command::new(std::env::current_exe()?);
                let node = format!("{number},{generation},{link},{}", inside.path());
                command.args(["--tunnel-node", &node]);
                command.stdin(Stdio::piped()).stdout(Stdio::piped());
                command
            }
            TunnelKind::Peer(program) => {
                let mut command = Command::new(program);
                command.args(["--foreground", "--disable-drop-privileges", &link]);
                command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
                command
            }
        };
        let child = host.enter(move || command.spawn().context("a daemon did not start"))?;
        let key = key(number, generation);
        let mut node = Self { child, kind: kind.clone(), link, number, generation, key };
        match kind {
            TunnelKind::Ours => node.expect_line()?,
            TunnelKind::Peer(_) => {
                let path = node.control();
                wait_until("the peer's socket", || UnixStream::connect(&path).is_ok())?;
                let secret: String = node.key.to_bytes().iter().map(hex).collect();
                let port = port(generation);
                node.send_uapi(&format!("private_key={secret}\nlisten_port={port}\n"))?;
            }
        }
        inside.run(&format!("ip link set {} mtu {MTU} txqueuelen 10000 up", node.link))?;
        Ok(node)
    }

    /// Makes another node its only peer.
    pub(super) fn add_peer(&mut self, other: u8) -> Result<()> {
        let public = key(other, self.generation).public();
        let endpoint = SocketAddr::from(([192, 0, 2, other], port(self.generation)));
        if let TunnelKind::Peer(_) = self.kind {
            let public: String = public.as_bytes().iter().map(hex).collect();
            return self.send_uapi(&format!(
                "public_key={public}\nendpoint={endpoint}\nallowed_ip={}/32\n",
                inner(other)
            ));
        }
        self.send_commands(&format!("{public} {endpoint} {}\n\n", inner(other)))
    }

    /// Waits until all peers have a session. Only Shoal's tunnel supports this.
    pub(super) fn await_sessions(&mut self) -> Result<()> {
        self.send_commands("sessions\n")
    }

    /// Adds peers that have no known endpoint.
    pub(super) fn add_silent_peers(&mut self, count: usize) -> Result<()> {
        let line = |number: usize| {
            let mut key = [9; 32];
            // The lowest bits of the first byte are not used.
            key[1..9].copy_from_slice(&(number as u64).to_le_bytes());
            let public = PrivateKey::from_bytes(key).public();
            let address = Ipv4Addr::from_bits(u32::from(inner(0)) + 256 + number as u32);
            format!("{public} - {address}\n")
        };
        let lines: String = (0..count).map(line).collect();
        self.send_commands(&format!("{lines}\n"))
    }

    /// Sends lines to Shoal's tunnel process, and waits until it has applied them.
    fn send_commands(&mut self, lines: &str) -> Result<()> {
        let input = self.child.stdin.as_mut().context("the daemon has no input")?;
        input.write_all(lines.as_bytes())?;
        self.expect_line()
    }

    fn expect_line(&mut self) -> Result<()> {
        let output = self.child.stdout.as_mut().context("the daemon has no output")?;
        let mut line = String::new();
        BufReader::with_capacity(1, output).read_line(&mut line)?;
        if line.trim() != "done" {
            bail!("the daemon of node {} answered `{line}`", self.number);
        }
        Ok(())
    }

    fn control(&self) -> String {
        format!("/var/run/wireguard/{}.sock", self.link)
    }

    /// Uses WireGuard's cross-platform configuration protocol.
    fn send_uapi(&self, lines: &str) -> Result<()> {
        let mut stream = UnixStream::connect(self.control())?;
        stream.write_all(format!("set=1\n{lines}\n").as_bytes())?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        if answer.trim() != "errno=0" {
            bail!("the peer's daemon refuses its configuration: {answer}");
        }
        Ok(())
    }

    /// User and system time.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        Ok(crate::cpu::cpu_ms(self.child.id())? / 1e3)
    }

    pub(super) fn memory_kib(&self) -> Result<f64> {
        let text = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let number = line.and_then(|line| line.trim().strip_suffix(" kB"));
        number.and_then(|text| text.trim().parse().ok()).context("no resident memory")
    }
}

impl Drop for TunnelNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_file(self.control());
    }
}

/// Runs a node's daemon, given `NUMBER,GENERATION,LINK,NAMESPACE`. On stdin, `KEY ENDPOINT ADDRESS`
/// adds a peer, an empty line applies the peers added since the last one, and `sessions` waits for
/// their sessions.
pub fn run(arguments: &str) -> Result<()> {
    let mut words = arguments.splitn(4, ',');
    let mut word = || words.next().context("NUMBER,GENERATION,LINK,NAMESPACE");
    let number = word()?.parse()?;
    let generation = word()?.parse()?;
    let link = word()?.to_owned();
    let space = word()?.to_owned();
    let open = || Tun::open(&link, DeviceLifetime::Temporary, Offload::Tunnel);
    let tun = testkit::netns::enter(std::fs::File::open(space)?, open)??;
    let socket = TunnelSocket::open(([0, 0, 0, 0], port(generation)).into())?;
    let options = TunnelOptions { address: inner(number), handshakes_per_second: 2000 };
    let engine = TunnelEngine::start(&key(number, generation), tun, socket, options)?;
    println!("done");
    let mut peers = Vec::new();
    for line in std::io::stdin().lock().lines() {
        let line = line?;
        if line.is_empty() {
            engine.set_peers(&peers)?;
            println!("done");
            peers.clear();
            continue;
        }
        if line == "sessions" {
            let have_sessions = || engine.status().peers.iter().all(|peer| peer.has_session);
            wait_until("sessions with all peers", have_sessions)?;
            println!("done");
            continue;
        }
        peers.push(parse_peer(&line).with_context(|| format!("not a peer: `{line}`"))?);
    }
    Ok(())
}

fn parse_peer(line: &str) -> Option<PeerConfig> {
    let mut words = line.split(' ');
    let key: PublicKey = words.next()?.parse().ok()?;
    let endpoint = words.next()?.parse().ok();
    Some(PeerConfig { key, endpoint, address: words.next()?.parse().ok()?, keepalive: None })
}

fn key(number: u8, generation: u8) -> PrivateKey {
    let mut bytes = [number; 32];
    bytes[1] = generation;
    PrivateKey::from_bytes(bytes)
}

fn port(generation: u8) -> u16 {
    PORT + u16::from(generation)
}

fn hex(byte: &u8) -> String {
    format!("{byte:02x}")
}

/// A node's address inside the tunnel.
pub(super) fn inner(number: u8) -> Ipv4Addr {
    [10, 99, 0, number].into()
}

const PORT: u16 = 51_900;
pub(super) const MTU: u16 = 1440;
