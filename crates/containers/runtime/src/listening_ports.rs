//! Waits until a container listens on given TCP ports.
//!
//! It polls the kernel for listening sockets only, however many connections there are.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use interfaces::runtime_errors::blocking;
use linux_net::{netns, sock_diag};
use supervision::Backoff;
use tokio::time::{Instant, sleep};

use crate::container::{Container, Phase};

/// The polling period grows from this to the maximum.
const POLL_PERIOD_MIN: Duration = Duration::from_millis(2);
const POLL_PERIOD_MAX: Duration = Duration::from_millis(100);
/// A container that has not listened after this long may never do so, and is polled rarely.
const PATIENCE: Duration = Duration::from_secs(10);
const LATE_POLL_PERIOD: Duration = Duration::from_secs(3);
/// `TCP_LISTEN` of the kernel's `tcp_states.h`, as the tables print it.
const LISTEN: &str = "0A";

/// Waits until one of these ports has a listener, and returns those that have none. It does not
/// return while the container is not running.
pub(crate) async fn wait_for_listeners(container: &Container, ports: &[u16]) -> Vec<u16> {
    let wanted: BTreeSet<u16> = ports.iter().copied().collect();
    let mut period = Backoff::new(POLL_PERIOD_MIN, POLL_PERIOD_MAX);
    let started = Instant::now();
    while let Phase::Running { pid, .. } = container.phase() {
        let found = blocking("cannot list the container's listening ports", move || {
            Ok(listening_ports(pid))
        })
        .await;
        if let Some(found) = found.ok().filter(|found| !wanted.is_disjoint(found)) {
            return wanted.difference(&found).copied().collect();
        }
        sleep(period.delay()).await;
        if started.elapsed() > PATIENCE {
            period.set_max(LATE_POLL_PERIOD);
        }
        period.grow();
    }
    std::future::pending().await
}

/// Returns nothing if the process is gone.
fn listening_ports(pid: u32) -> BTreeSet<u16> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"));
    let listed = namespace.and_then(|it| netns::enter(&it.into(), sock_diag::listeners));
    reachable_ports(listed.unwrap_or_else(|_| listeners_in_proc(pid)))
}

/// No client outside the container can reach a listener on its loopback interface.
fn reachable_ports(listeners: impl IntoIterator<Item = SocketAddr>) -> BTreeSet<u16> {
    let reachable = listeners.into_iter().filter(|it| !it.ip().to_canonical().is_loopback());
    reachable.map(|it| it.port()).collect()
}

/// For kernels without sock_diag. Each read walks the connection table of the whole host.
fn listeners_in_proc(pid: u32) -> Vec<SocketAddr> {
    let tables = ["tcp", "tcp6"].map(|table| File::open(format!("/proc/{pid}/net/{table}")));
    tables.into_iter().flatten().flat_map(|file| parse_table(BufReader::new(file))).collect()
}

/// The kernel prints a header, then all listeners, then the connections (`tcp_seq_next` in
/// `net/ipv4/tcp_ipv4.c`).
fn parse_table(table: impl BufRead) -> impl Iterator<Item = SocketAddr> {
    table.lines().skip(1).map_while(io::Result::ok).map_while(|line| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let local = fields.next()?;
        let state = fields.nth(1)?;
        let (address, port) = local.rsplit_once(':').filter(|_| state == LISTEN)?;
        Some(SocketAddr::new(parse_address(address)?, u16::from_str_radix(port, 16).ok()?))
    })
}

/// The kernel prints each 32-bit word of an address in the host's byte order.
fn parse_address(text: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for at in (0..text.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(text.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }

    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_come_before_connections() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when
   0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000
   1: 0200000A:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000
   2: 0100007F:01BB 0100007F:D431 01 00000000:00000000 00:00000000 00000000
   3: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000
";
        assert_eq!(reachable_ports(parse_table(table.as_bytes())), [80, 8080].into());
        let v6 = "title
   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 0:0
";
        assert_eq!(reachable_ports(parse_table(v6.as_bytes())), [80].into());
        assert_eq!(parse_table(&b"title\n garbage \xff\n"[..]).count(), 0);
    }

    #[test]
    fn loopback_listeners_do_not_count() {
        let table = "title
   0: 0100007F:0050 0:0 0A
   1: 00000000000000000000000001000000:0051 0:0 0A
   2: 0000000000000000FFFF00000100007F:0052 0:0 0A
   3: 00000000:0053 0:0 0A
";
        assert_eq!(reachable_ports(parse_table(table.as_bytes())), [83].into());
    }

    #[test]
    fn a_process_sees_its_own_listener() {
        let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(listening_ports(std::process::id()).contains(&port));
        assert!(reachable_ports(listeners_in_proc(std::process::id())).contains(&port));
        drop(listener);
        assert!(!listening_ports(std::process::id()).contains(&port));
    }
}
