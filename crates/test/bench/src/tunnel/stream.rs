//! Sends one TCP stream through a tunnel, and measures its throughput and the tunnel processes' CPU
//! time over the same period.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::socket::{setsockopt, sockopt};

use super::namespace::Namespace;
use super::node::TunnelNode;
use super::{TIMEOUT, in_path};

/// Throughput of one stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flow {
    /// Gb/s.
    pub(super) rate: f64,
    /// Gb for each second of CPU time of the sender's daemon.
    pub(super) per_core_sent: f64,
    pub(super) per_core_received: f64,
}

/// Program that sends the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamSender {
    /// A built-in loop that uses cubic. A pacing congestion control would charge its timers to
    /// whichever process is running, and distort the result.
    Builtin,
    /// iperf3, with this host's congestion control.
    Iperf,
}

impl StreamSender {
    /// The senders that are available on this machine.
    pub(super) fn all() -> Vec<Self> {
        let mut all = vec![Self::Builtin];
        if in_path(IPERF).is_some() {
            all.push(Self::Iperf);
        } else {
            println!("tunnel: skipping the {IPERF} stream: it is not installed");
        }
        all
    }

    pub(super) fn name(self) -> String {
        match self {
            Self::Builtin => DEFAULT_CONGESTION_CONTROL.to_owned(),
            Self::Iperf => format!("{IPERF}, {}", hosts_congestion_control()),
        }
    }

    /// One stream from the first to the second.
    pub(super) fn flow(
        self,
        spaces: &[Namespace; 2],
        to: IpAddr,
        nodes: &[TunnelNode; 2],
    ) -> Result<Flow> {
        match self {
            Self::Builtin => builtin_flow(spaces, to, nodes),
            Self::Iperf => iperf_flow(spaces, to, nodes),
        }
    }
}

/// Returns the congestion control that new namespaces inherit.
fn hosts_congestion_control() -> String {
    let read = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control");
    read.map_or_else(|_| "unknown".to_owned(), |text| text.trim().to_owned())
}

/// Measures after a warm-up.
fn builtin_flow(spaces: &[Namespace; 2], to: IpAddr, nodes: &[TunnelNode; 2]) -> Result<Flow> {
    let listener = spaces[1].enter(move || Ok(TcpListener::bind((to, 0))?))?;
    let there = listener.local_addr()?;
    let (measure, measured) = std::sync::mpsc::sync_channel(0);
    let sender = spaces[0].try_clone()?;
    let sending = std::thread::spawn(move || {
        sender.enter(move || {
            let mut stream = TcpStream::connect_timeout(&there, TIMEOUT)?;
            setsockopt(
                &stream,
                sockopt::TcpCongestion,
                &OsString::from(DEFAULT_CONGESTION_CONTROL),
            )?;
            let chunk = vec![7; 1 << 20];
            // Write until the receiver disconnects.
            while stream.write_all(&chunk).is_ok() {}
            Ok(())
        })
    });
    let receiving = std::thread::spawn(move || -> Result<(f64, f64)> {
        let (mut stream, _) = listener.accept()?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut buffer = vec![0; 1 << 20];
        let mut read = |limit: Duration| -> Result<(f64, f64)> {
            let started = Instant::now();
            let mut bytes = 0;
            while started.elapsed() < limit {
                bytes += stream.read(&mut buffer)?;
            }
            Ok((bytes as f64 * BITS / GIGA, started.elapsed().as_secs_f64()))
        };
        read(WARM)?;
        measure.send(())?;
        let measured = read(TIME)?;
        measure.send(())?;
        Ok(measured)
    });
    let ended = "the stream ended early";
    measured.recv().context(ended)?;
    let before = times(nodes)?;
    measured.recv().context(ended)?;
    let after = times(nodes)?;
    let joined = receiving.join().map_err(|_| anyhow::anyhow!("the receiver panicked"))?;
    let (gigabits, seconds) = joined?;
    sending.join().map_err(|_| anyhow::anyhow!("the sender panicked"))??;
    Ok(flow(gigabits, seconds, before, after))
}

/// Includes the warm-up.
fn iperf_flow(spaces: &[Namespace; 2], to: IpAddr, nodes: &[TunnelNode; 2]) -> Result<Flow> {
    let to = to.to_string();
    let mut server = Command::new(IPERF);
    server.args(["-s", "-1", "-B", &to, "--forceflush"]);
    server.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let server = spaces[1].enter(move || Ok(Server(server.spawn()?)));
    let mut server = server.context("cannot start iperf3")?;
    server.await_readiness()?;
    let before = times(nodes)?;
    let mut client = Command::new(IPERF);
    client.args(["-c", &to, "-J", "-t", &TIME.as_secs().to_string()]);
    let output = spaces[0].enter(move || Ok(client.stdin(Stdio::null()).output()?))?;
    let after = times(nodes)?;
    let message: serde_json::Value =
        serde_json::from_slice(&output.stdout).context("iperf3 printed no JSON")?;
    if let Some(error) = message["error"].as_str() {
        bail!("iperf3: {error}");
    }
    let received = &message["end"]["sum_received"];
    let number = |name: &str| received[name].as_f64().with_context(|| format!("no {name}"));
    Ok(flow(number("bytes")? * BITS / GIGA, number("seconds")?, before, after))
}

/// The server is stopped on drop.
struct Server(Child);

impl Server {
    fn await_readiness(&mut self) -> Result<()> {
        let output = self.0.stdout.as_mut().context("iperf3 has no output")?;
        let mut message = Vec::new();
        while !message.windows(READY.len()).any(|part| part == READY.as_bytes()) {
            let mut part = [0; 256];
            let count = output.read(&mut part)?;
            if count == 0 {
                bail!("iperf3 exited immediately");
            }
            message.extend_from_slice(&part[..count]);
        }
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn times(nodes: &[TunnelNode; 2]) -> Result<[f64; 2]> {
    Ok([nodes[0].cpu_seconds()?, nodes[1].cpu_seconds()?])
}

fn flow(gigabits: f64, seconds: f64, before: [f64; 2], after: [f64; 2]) -> Flow {
    Flow {
        rate: gigabits / seconds,
        per_core_sent: gigabits / (after[0] - before[0]),
        per_core_received: gigabits / (after[1] - before[1]),
    }
}

const DEFAULT_CONGESTION_CONTROL: &str = "cubic";
const IPERF: &str = "iperf3";
/// Output of the iperf3 server when it takes connections.
const READY: &str = "Server listening";
const TIME: Duration = Duration::from_secs(3);
/// The time for the TCP window to grow.
const WARM: Duration = Duration::from_millis(500);
const BITS: f64 = 8.0;
const GIGA: f64 = 1e9;
