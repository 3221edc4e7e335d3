//! Limits the bandwidth of a host's link, as a home router with a deep queue does.

use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use nix::sys::socket::{setsockopt, sockopt};

use crate::command::tool;
use crate::{Host, in_namespace};

/// A queue on the sender's own device never fills, because TCP sees it and holds back. So the
/// uplink's queue is one hop away, behind a bridge of its own.
const INSERT: &str = "
    ip -n $1 link add slow-$2 up type bridge
    ip -n $1 link add near-$2 up master slow-$2 type veth peer name far-$2
    ip -n $1 link set far-$2 master br0 up
    ip -n $1 link set $2 master slow-$2
    tc -n $1 qdisc add dev near-$2 root tbf rate $3 burst 4kb latency 1s
    tc -n $1 qdisc add dev far-$2 root tbf rate $4 burst 4kb latency 1s";
const REMOVE: &str = "
    ip -n $1 link set $2 master br0
    ip -n $1 link del near-$2
    ip -n $1 link del slow-$2";

/// Somebody else's transfer, which ends when this is dropped.
#[must_use]
pub struct CrossTraffic {
    is_over: Arc<AtomicBool>,
}

impl Host {
    /// Limits what the host sends and receives to rates such as `1mbit`. Each direction has a queue
    /// of one second.
    ///
    /// # Errors
    /// Fails if the link is already limited, or a rate is invalid.
    pub fn limit_link(&self, up: &str, down: &str) -> Result<()> {
        let (switch, port) = &self.port;
        tool("sh", &["-ec", INSERT, "sh", switch, port, up, down])?;
        // Many kernels default to an algorithm that fills every queue.
        self.inside("sysctl", &["-w", "net.ipv4.tcp_congestion_control=reno"])?.ok().map(drop)
    }

    /// Undoes [`Self::limit_link`].
    ///
    /// # Errors
    /// Fails if the link isn't limited.
    pub fn unlimit_link(&self) -> Result<()> {
        let (switch, port) = &self.port;
        tool("sh", &["-ec", REMOVE, "sh", switch, port]).map(drop)
    }

    /// Keeps the queue toward `receiver` full. One of the two hosts must have a limited link.
    ///
    /// # Errors
    /// Fails if the hosts can't connect.
    pub fn fill_queue_to(&self, receiver: &Self) -> Result<CrossTraffic> {
        let address = format!("{}:0", receiver.address());
        let listener = in_namespace(&receiver.netns(), || Ok(TcpListener::bind(address)?))?;
        let address = listener.local_addr()?;
        let mut sending = in_namespace(&self.netns(), move || Ok(TcpStream::connect(address)?))?;
        setsockopt(&sending, sockopt::TcpCongestion, &"reno".into())?;
        let (mut receiving, _) = listener.accept()?;

        let is_over = Arc::new(AtomicBool::new(false));
        let must_stop = Arc::clone(&is_over);
        std::thread::spawn(move || io::copy(&mut receiving, &mut io::sink()));
        std::thread::spawn(move || {
            while !must_stop.load(Ordering::Relaxed) && sending.write_all(&[0; 4_096]).is_ok() {}
        });
        Ok(CrossTraffic { is_over })
    }
}

impl Drop for CrossTraffic {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}
