//! Binds TCP listeners. `0.0.0.0` means all addresses of both families, and works on hosts that
//! lack either.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket};

/// Connections that wait to be accepted, as the standard library has it.
const BACKLOG: u32 = 1_024;

/// Listens on `address`. As in Go programs such as Docker, `0.0.0.0` includes IPv6 (see
/// `favoriteAddrFamily` in net/ipsock_posix.go).
///
/// # Errors
/// When the address is not this host's, or somebody listens there.
pub async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if address.is_ipv4() && address.ip().is_unspecified() {
        match listen_dual_stack(address.port()) {
            // The kernel has no IPv6, or it is switched off.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {}
            done => return done,
        }
    }
    TcpListener::bind(address).await
}

fn listen_dual_stack(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    socket.set_reuseaddr(true)?;
    setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    socket.bind(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn the_wildcard_address_is_dual_stack() {
        let any = listen("0.0.0.0:0".parse().unwrap()).await.unwrap();
        let port = any.local_addr().unwrap().port();
        TcpStream::connect(("127.0.0.1", port)).unwrap();
        if any.local_addr().unwrap().is_ipv6() {
            TcpStream::connect(("::1", port)).unwrap();
        }
        let taken = listen(SocketAddr::from(([0, 0, 0, 0], port))).await.unwrap_err();
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        let item = listen("127.0.0.1:0".parse().unwrap()).await.unwrap();
        assert!(item.local_addr().unwrap().is_ipv4());
    }
}
