//! Reserves loopback ports for servers that start later, or that stop and start again.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, sockopt};
use parking_lot::Mutex;

/// These sockets are bound but never listen, which keeps the kernel from handing out their ports.
static RESERVED: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// Returns a TCP address that no other test gets until this process exits. Connections are refused
/// until a server listens there. It must set `SO_REUSEADDR`, as std, tokio, Go and nginx do.
///
/// # Errors
/// Fails if no port or file descriptor is left.
pub fn reserve() -> std::io::Result<SocketAddr> {
    let holder =
        socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    socket::setsockopt(&holder, sockopt::ReuseAddr, &true)?;
    socket::bind(holder.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0))?;
    let bound: SockaddrIn = socket::getsockname(holder.as_raw_fd())?;

    RESERVED.lock().push(holder);
    Ok(SocketAddr::from((bound.ip(), bound.port())))
}
