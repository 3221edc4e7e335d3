//! Opens and configures the TCP connections between nodes.

use std::io;
#[cfg(target_os = "linux")]
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::limits::KEEP_ALIVE_PERIOD;

const KEEP_ALIVE_PROBES: u32 = 4;
/// A quarter of a second at 1 Mbit/s. Without a limit, the kernel takes megabytes, which a
/// heartbeat on the same connection has to wait for, and which hide a transfer's progress.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 32 * 1024;
/// The least time for which the kernel repeats a packet of an urgent connection.
#[cfg(target_os = "linux")]
const RETRANSMISSION_TIME: Duration = Duration::from_secs(3);

/// Makes the kernel notice a dead peer. A followed log or a shell sends nothing while it waits.
pub fn keep_alive(tcp: &TcpStream) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(KEEP_ALIVE_PERIOD * 2)
        .with_interval(KEEP_ALIVE_PERIOD)
        .with_retries(KEEP_ALIVE_PROBES);
    SockRef::from(tcp).set_tcp_keepalive(&probes)
}

/// Both ends of every connection between nodes need these options.
pub fn configure(tcp: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        SockRef::from(tcp).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        // CUBIC sends until a router's queue overflows, which delays the heartbeats and leases on
        // all other connections by the length of that queue.
        static IS_BBR_MISSING: AtomicBool = AtomicBool::new(false);
        unless_missing(&IS_BBR_MISSING, || SockRef::from(tcp).set_tcp_congestion(b"bbr"));
    }
    tcp.set_nodelay(true)?;
    keep_alive(tcp)
}

/// Each request for an algorithm that the kernel lacks runs `modprobe` and blocks the thread, so
/// this only tries once.
#[cfg(target_os = "linux")]
fn unless_missing(is_missing: &AtomicBool, select: impl FnOnce() -> io::Result<()>) {
    if !is_missing.load(Ordering::Relaxed)
        && select().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    {
        is_missing.store(true, Ordering::Relaxed);
    }
}

/// Gives up soon on a path that has stopped working, instead of retransmitting at growing
/// intervals. It also ends a connection whose reader pauses, so it only suits protocols that always
/// read.
pub(crate) fn make_urgent(tcp: &TcpStream, patience: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    SockRef::from(tcp).set_tcp_user_timeout(Some(patience.max(RETRANSMISSION_TIME)))?;
    #[cfg(not(target_os = "linux"))]
    let _ = (tcp, patience);
    Ok(())
}

/// Starts another attempt after each `period`, and keeps the earlier ones. A path that has just
/// returned is then used at once, and one with a long round trip still connects. The caller must
/// set a timeout.
pub(crate) async fn connect_repeatedly(address: &str, period: Duration) -> io::Result<TcpStream> {
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(TcpStream::connect(address));
        tokio::select! {
            biased;
            Some(result) = attempts.next() => return result,
            () = sleep(period) => {}
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_missing_congestion_algorithm_is_requested_once() {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
        let socket = socket.unwrap();
        let is_missing = AtomicBool::new(false);
        let mut requests = 0;
        for name in ["reno", "reno", "absent", "absent"] {
            unless_missing(&is_missing, || {
                requests += 1;
                socket.set_tcp_congestion(name.as_bytes())
            });
        }
        assert_eq!(requests, 3);
    }
}
