//! Calls `echo_server` from a guest that can't run the test harness.
//!
//! Usage: `echo_client SOURCE HOST:PORT...`
//!
//! It prints each destination and protocol with the server that responded, and whether that server
//! saw the caller's own address. It prints nothing for a call without a response.

use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, socket};

/// One lost packet must not look like a closed path.
const ROUNDS: usize = 3;
/// Emulation is slow.
const TIMEOUT: Duration = Duration::from_secs(8);

/// A server's response, and the address that the call was made from.
struct Exchange {
    response: String,
    local: SocketAddr,
}

type Call = fn(SocketAddr, SocketAddr) -> Result<Exchange>;

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let source: IpAddr = arguments.next().context("the source address is missing")?.parse()?;
    let destinations: Vec<String> = arguments.collect();

    std::thread::scope(|scope| {
        for to in &destinations {
            for (protocol, call) in [("tcp", call_tcp as Call), ("udp", call_udp)] {
                scope.spawn(move || {
                    for _ in 0..ROUNDS {
                        if let Ok(outcome) = describe(call, source, to) {
                            println!("{to} {protocol} {outcome}");
                        }
                    }
                });
            }
        }
    });
    Ok(())
}

fn describe(call: Call, source: IpAddr, to: &str) -> Result<String> {
    let address = to.to_socket_addrs()?.next().context("the name has no address")?;
    let Exchange { response, local } = call(SocketAddr::new(source, 0), address)?;

    let (server, seen) = response.trim_end().split_once(' ').context("a field is missing")?;
    let is_kept = seen.parse::<IpAddr>()? == local.ip();
    Ok(format!("{server} {}", if is_kept { "kept" } else { "translated" }))
}

fn call_tcp(source: SocketAddr, to: SocketAddr) -> Result<Exchange> {
    let fd = socket(AddressFamily::Inet, SockType::Stream, SockFlag::empty(), None)?;
    let mut stream = TcpStream::from(fd);
    stream.set_read_timeout(Some(TIMEOUT))?;
    // This limits `connect` too.
    stream.set_write_timeout(Some(TIMEOUT))?;
    bind(stream.as_raw_fd(), &SockaddrStorage::from(source))?;
    connect(stream.as_raw_fd(), &SockaddrStorage::from(to))?;

    stream.write_all(b"\n")?;
    let response = BufReader::new(&stream).lines().next().context("it was closed")??;
    Ok(Exchange { response, local: stream.local_addr()? })
}

fn call_udp(source: SocketAddr, to: SocketAddr) -> Result<Exchange> {
    let socket = UdpSocket::bind(source)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(to)?;

    socket.send(b" ")?;
    let mut buffer = [0; 200];
    let length = socket.recv(&mut buffer)?;
    let response = std::str::from_utf8(&buffer[..length])?.to_owned();
    Ok(Exchange { response, local: socket.local_addr()? })
}
