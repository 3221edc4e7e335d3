//! Sends a steady stream of numbered datagrams between two containers, and counts which ones
//! arrive. A duplicate counts only once.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use nix::sys::socket::{setsockopt, sockopt};

use crate::traffic::in_namespace;

/// A running stream.
pub struct DatagramStream {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
    sender: JoinHandle<Result<()>>,
    receiver: JoinHandle<Result<DeliveryStats>>,
}

/// Delivery statistics of a stream of datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryStats {
    pub sent: u64,
    pub received: u64,
    /// The longest gap between datagrams.
    pub gap: Duration,
}

impl DatagramStream {
    /// Begins to send `rate` datagrams of `bytes` bytes a second from the namespace `from` to `to`,
    /// an address in the namespace `at`.
    ///
    /// # Errors
    /// Fails if a socket cannot be opened.
    pub fn start(from: &Path, at: &Path, to: SocketAddr, rate: u32, bytes: usize) -> Result<Self> {
        let ear = in_namespace(at, move || Ok(UdpSocket::bind(to)?))?;
        ear.set_read_timeout(Some(QUIET))?;
        setsockopt(&ear, sockopt::RcvBufForce, &BUFFER)?;
        let mouth = in_namespace(from, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        mouth.connect(to)?;
        let stop = Arc::new(AtomicBool::new(false));
        let sent = Arc::new(AtomicU64::new(0));
        let ended = Arc::clone(&stop);
        let count = Arc::clone(&sent);
        let sender = std::thread::spawn(move || send(&mouth, rate, bytes, &ended, &count));
        let ended = Arc::clone(&stop);
        let receiver = std::thread::spawn(move || receive(&ear, &ended));
        Ok(Self { stop, sent, sender, receiver })
    }

    /// How many were sent by now.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Stops sending, and waits for the datagrams in flight.
    ///
    /// # Errors
    /// Fails if a socket failed.
    pub fn finish(self) -> Result<DeliveryStats> {
        self.stop.store(true, Ordering::Relaxed);
        self.sender.join().map_err(|_| anyhow!("the sender panicked"))??;
        let arrived = self.receiver.join().map_err(|_| anyhow!("the receiver panicked"))??;
        Ok(DeliveryStats { sent: self.sent.load(Ordering::Relaxed), ..arrived })
    }
}

fn send(
    socket: &UdpSocket,
    rate: u32,
    bytes: usize,
    stop: &AtomicBool,
    sent: &AtomicU64,
) -> Result<()> {
    let started = Instant::now();
    let mut packet = vec![0; bytes.max(8)];
    let mut number = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        let due = (started.elapsed().as_secs_f64() * f64::from(rate)) as u64;
        while number < due {
            packet[..8].copy_from_slice(&number.to_be_bytes());
            // An ICMP error for the previous datagram is reported here.
            match socket.send(&packet) {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => continue,
                result => drop(result?),
            }
            number += 1;
            sent.store(number, Ordering::Relaxed);
        }
        std::thread::sleep(TICK);
    }
    Ok(())
}

fn receive(socket: &UdpSocket, stop: &AtomicBool) -> Result<DeliveryStats> {
    let mut seen: Vec<u64> = Vec::new();
    let mut received: u64 = 0;
    let mut last = None::<Instant>;
    let mut gap = Duration::ZERO;
    let mut buffer = [0; 2_048];
    loop {
        match socket.recv(&mut buffer) {
            Ok(count) if count >= 8 => {
                let now = Instant::now();
                gap = gap.max(last.replace(now).map_or(Duration::ZERO, |last| now - last));
                let mut number = [0; 8];
                number.copy_from_slice(&buffer[..8]);
                received += u64::from(mark(&mut seen, u64::from_be_bytes(number)));
            }
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                if stop.load(Ordering::Relaxed) {
                    return Ok(DeliveryStats { sent: 0, received, gap });
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Marks a number as seen and returns `true` if it is new.
fn mark(seen: &mut Vec<u64>, number: u64) -> bool {
    let word = (number / 64) as usize;
    let bit = 1 << (number % 64);
    if seen.len() <= word {
        seen.resize(word + 1, 0);
    }
    let is_new = seen[word] & bit == 0;
    seen[word] |= bit;
    is_new
}

const TICK: Duration = Duration::from_millis(1);
/// How long to wait for the last datagrams.
const QUIET: Duration = Duration::from_millis(500);
const BUFFER: usize = 16 << 20;
