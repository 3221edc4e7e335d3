//! Counts the open inbound TCP connections of a namespace, using sock_diag(7).
//!
//! Connections that the namespace's processes opened themselves do not count.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use crate::kernel::netlink::{Message, NetlinkSocket, attribute};
use crate::kernel::route::{V4, V6, parse_ip};

/// A TCP socket, or a connection request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    /// The kernel's number for the TCP state.
    state: u8,
    local: IpAddr,
    port: u16,
    /// A process has it open.
    owned: bool,
    /// The bytes that are unsent or unacknowledged.
    unsent: u32,
    /// The time since the last packet.
    idle_ms: u32,
}

impl Entry {
    /// Returns `true` if either side may still send, or sent data is outstanding.
    fn is_open(&self) -> bool {
        match self.state {
            LISTEN => false,
            FIN_WAIT_2 => self.owned,
            // A process that forgets to close keeps such a socket forever.
            CLOSE_WAIT => self.unsent > 0 || self.idle_ms < CLOSE_WAIT_MILLIS,
            _ => true,
        }
    }
}

/// Counts the open connections to these addresses on listening ports, in the calling thread's
/// namespace.
pub(crate) fn open_to(addresses: &BTreeSet<IpAddr>) -> io::Result<usize> {
    let mut socket = NetlinkSocket::open(libc::NETLINK_SOCK_DIAG)?;
    let mut all = Vec::new();
    for family in [V4, V6] {
        let answers = socket.dump(Message::new(BY_FAMILY, 0, &request(family)))?;
        all.extend(answers.iter().filter_map(|response| parse(response)));
    }
    Ok(open_among(&all, addresses))
}

fn open_among(all: &[Entry], addresses: &BTreeSet<IpAddr>) -> usize {
    let served: BTreeSet<u16> =
        all.iter().filter(|entry| entry.state == LISTEN).map(|entry| entry.port).collect();
    let is_one = |entry: &&Entry| {
        served.contains(&entry.port) && addresses.contains(&entry.local) && entry.is_open()
    };
    all.iter().filter(is_one).count()
}

/// Builds a `struct inet_diag_req_v2` for all sockets in the relevant states.
fn request(family: u8) -> [u8; 56] {
    let mut bytes = [0; 56];
    bytes[..3].copy_from_slice(&[family, libc::IPPROTO_TCP as u8, WITH_INFO]);
    bytes[4..8].copy_from_slice(&STATES.to_ne_bytes());
    bytes
}

/// Parses a `struct inet_diag_msg`, and the `struct tcp_info` after it.
fn parse(response: &[u8]) -> Option<Entry> {
    let family = *response.first()?;
    let state = *response.get(1)?;
    let address = response.get(8..24)?;
    let address = if family == V4 { &address[..4] } else { address };
    let port = u16::from_be_bytes(*response.get(4..)?.first_chunk()?);
    let number = |at: usize| Some(u32::from_ne_bytes(*response.get(at..)?.first_chunk()?));
    let info = response.get(72..).and_then(|rest| attribute(rest, INFO)).unwrap_or_default();
    let silent = |at: usize| {
        let bytes = info.get(at..).and_then(|bytes| bytes.first_chunk().copied());
        bytes.map_or(0, u32::from_ne_bytes)
    };
    Some(Entry {
        state,
        // An IPv6 socket also accepts IPv4 connections.
        local: parse_ip(address)?.to_canonical(),
        port,
        owned: number(68)? != 0,
        unsent: number(60)?,
        idle_ms: silent(LAST_DATA_SENT).min(silent(LAST_ACK_RECEIVED)),
    })
}

const BY_FAMILY: u16 = 20;
const INFO: u16 = 2;
const WITH_INFO: u8 = 1 << (INFO - 1);
const LAST_DATA_SENT: usize = 44;
const LAST_ACK_RECEIVED: usize = 56;

const ESTABLISHED: u8 = 1;
const SYN_RECEIVED: u8 = 3;
const FIN_WAIT_1: u8 = 4;
const FIN_WAIT_2: u8 = 5;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const LISTEN: u8 = 10;
const CLOSING: u8 = 11;
const STATES: u32 = 1 << ESTABLISHED
    | 1 << SYN_RECEIVED
    | 1 << FIN_WAIT_1
    | 1 << FIN_WAIT_2
    | 1 << CLOSE_WAIT
    | 1 << LAST_ACK
    | 1 << LISTEN
    | 1 << CLOSING;

/// As long as conntrack keeps a connection that only the client has closed.
const CLOSE_WAIT_MILLIS: u32 = 60_000;

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;
    use crate::kernel::route::{RouteSocket, set_up};
    use crate::namespace::persistent::in_new;

    fn entry(state: u8, port: u16) -> Entry {
        let local = [10, 0, 0, 1].into();
        Entry { state, local, port, owned: true, unsent: 0, idle_ms: 0 }
    }

    #[test]
    fn a_finished_connection_is_not_open() {
        let open = |entries: &[Entry]| open_among(entries, &[[10, 0, 0, 1].into()].into());
        assert_eq!(open(&[entry(LISTEN, 80), entry(ESTABLISHED, 80), entry(LAST_ACK, 80)]), 2);
        assert_eq!(open(&[entry(LISTEN, 80), entry(ESTABLISHED, 4000)]), 0, "its own");
        let elsewhere = Entry { local: [10, 0, 0, 2].into(), ..entry(ESTABLISHED, 80) };
        assert_eq!(open(&[entry(LISTEN, 80), elsewhere]), 0);
        let silent = |unsent| Entry { unsent, idle_ms: CLOSE_WAIT_MILLIS, ..entry(CLOSE_WAIT, 80) };
        assert_eq!(open(&[entry(LISTEN, 80), entry(CLOSE_WAIT, 80), silent(1)]), 2);
        assert_eq!(open(&[entry(LISTEN, 80), silent(0)]), 0, "forgotten");
        let left = Entry { owned: false, ..entry(FIN_WAIT_2, 80) };
        assert_eq!(open(&[entry(LISTEN, 80), entry(FIN_WAIT_2, 80), left]), 1);
    }

    #[test]
    fn both_families_are_queried() {
        in_new(|| {
            RouteSocket::open()?.request(set_up(1))?;
            let loopback = |text: &str| BTreeSet::from([text.parse::<IpAddr>().unwrap()]);
            // It listens for both families.
            let server = TcpListener::bind("[::]:80")?;
            assert_eq!(open_to(&loopback("127.0.0.1"))?, 0);
            let mut over_v4 = TcpStream::connect("127.0.0.1:80")?;
            let (mut taken, _) = server.accept()?;
            let _over_v6 = TcpStream::connect("[::1]:80")?;
            let _both = server.accept()?;
            assert_eq!(open_to(&loopback("127.0.0.1"))?, 1);
            assert_eq!(open_to(&loopback("::1"))?, 1);
            // Only one side has closed, so the response may still come.
            over_v4.write_all(b"question")?;
            over_v4.shutdown(Shutdown::Write)?;
            assert_eq!(open_to(&loopback("127.0.0.1"))?, 1);
            taken.write_all(b"answer")?;
            drop(taken);
            drop(over_v4);
            assert_eq!(open_to(&loopback("127.0.0.1"))?, 0);
            Ok(())
        })
        .unwrap();
    }
}
