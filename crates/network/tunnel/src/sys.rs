//! Wraps the system calls that the standard library lacks: polling, wake-ups, thread priority and
//! raw socket addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// Wakes up the threads that wait for I/O.
#[derive(Debug)]
pub(crate) struct StopSignal(OwnedFd);

impl StopSignal {
    pub(crate) fn new() -> io::Result<Self> {
        // SAFETY: the call takes no pointers, and returns a new descriptor that we own.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        check(fd)?;
        // SAFETY: the descriptor is new, and nothing else owns it.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    /// The signal is never consumed, so every thread sees it.
    pub(crate) fn wake(&self) {
        let item = 1_u64;
        // SAFETY: eight bytes of a value on the stack.
        let _ = unsafe { libc::write(self.0.as_raw_fd(), (&raw const item).cast(), 8) };
    }

    /// Waits until a descriptor is readable or the signal is set, and returns which are readable.
    pub(crate) fn wait<const N: usize>(&self, fds: [BorrowedFd<'_>; N]) -> io::Result<[bool; N]> {
        let entry = |fd: RawFd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        let own = entry(self.0.as_raw_fd());
        let mut entries = [own; WAITED_MAX + 1];
        const { assert!(N <= WAITED_MAX) };
        for (entry, fd) in entries[1..].iter_mut().zip(fds) {
            entry.fd = fd.as_raw_fd();
        }
        loop {
            // SAFETY: the first entries of an array on the stack.
            let count = unsafe { libc::poll(entries.as_mut_ptr(), 1 + N as libc::nfds_t, -1) };
            match check(count) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
                // A pending error also counts as readable.
                Ok(_) => return Ok(std::array::from_fn(|at| entries[1 + at].revents != 0)),
            }
        }
    }
}

/// Raises the calling thread's priority above that of the processes whose packets it carries, as
/// the kernel's own network stack has. It only ever does the work that they give it, and if it runs
/// late, another CPU sits idle. Nothing changes on a single CPU, where a flood should leave others
/// a fair share, or without `CAP_SYS_NICE`.
pub(crate) fn raise_priority() {
    if std::thread::available_parallelism().is_ok_and(|processors| processors.get() > 1) {
        // SAFETY: no pointers; 0 is the calling thread.
        unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
    }
}

/// Nine times the weight of an ordinary thread.
const NICENESS: libc::c_int = -10;
/// The device and the socket.
const WAITED_MAX: usize = 2;

pub(crate) fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

pub(crate) fn check_size(result: libc::ssize_t) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Space for a socket address of either family.
pub(crate) type RawAddress = libc::sockaddr_in6;

pub(crate) const NO_ADDRESS: RawAddress = RawAddress {
    sin6_family: 0,
    sin6_port: 0,
    sin6_flowinfo: 0,
    sin6_addr: libc::in6_addr { s6_addr: [0; 16] },
    sin6_scope_id: 0,
};

/// Encodes an address for a socket of the given family, with IPv4 mapped into IPv6 if necessary.
/// Returns `None` for an IPv6 address on an IPv4 socket.
pub(crate) fn encode(to: SocketAddr, v6: bool) -> Option<(RawAddress, libc::socklen_t)> {
    let mut raw = NO_ADDRESS;
    raw.sin6_port = to.port().to_be();
    if v6 {
        raw.sin6_family = libc::AF_INET6 as u16;
        raw.sin6_addr.s6_addr = match to.ip() {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        };
        if let SocketAddr::V6(address) = to {
            raw.sin6_scope_id = address.scope_id();
        }
        return Some((raw, size_of::<libc::sockaddr_in6>() as libc::socklen_t));
    }
    let IpAddr::V4(address) = to.ip() else { return None };
    raw.sin6_family = libc::AF_INET as u16;
    // `sockaddr_in` has its address where `sockaddr_in6` has the flow label.
    raw.sin6_flowinfo = u32::from_ne_bytes(address.octets());
    Some((raw, size_of::<libc::sockaddr_in>() as libc::socklen_t))
}

/// Decodes the source of a datagram, and unmaps IPv4 addresses.
pub(crate) fn decode(raw: &RawAddress) -> SocketAddr {
    let port = u16::from_be(raw.sin6_port);
    if i32::from(raw.sin6_family) == libc::AF_INET {
        return (Ipv4Addr::from(raw.sin6_flowinfo.to_ne_bytes()), port).into();
    }
    let address = Ipv6Addr::from(raw.sin6_addr.s6_addr);
    match address.to_ipv4_mapped() {
        Some(address) => (address, port).into(),
        None => SocketAddrV6::new(address, port, 0, raw.sin6_scope_id).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_survive_a_round_trip() {
        for text in ["192.0.2.1:51820", "[2001:db8::1]:1", "[fe80::1%3]:2"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(decode(&encode(address, true).unwrap().0), address);
            match encode(address, false) {
                Some((raw, _)) => assert_eq!(decode(&raw), address),
                None => assert!(address.is_ipv6()),
            }
        }
    }

    #[test]
    fn priority_is_raised_only_with_several_cpus() {
        // SAFETY: no pointers; 0 is the calling thread.
        let niceness = || unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
        std::thread::scope(|scope| {
            let before = niceness();
            let raised = scope.spawn(move || {
                raise_priority();
                niceness()
            });
            let several = std::thread::available_parallelism().unwrap().get() > 1;
            assert_eq!(raised.join().unwrap(), if several { NICENESS } else { before });
            assert_eq!(niceness(), before, "it is the thread's own");
        });
    }

    #[test]
    fn every_waiter_sees_the_stop_signal() {
        let wake = StopSignal::new().unwrap();
        let (quiet, _other) = std::os::unix::net::UnixStream::pair().unwrap();
        wake.wake();
        for _ in 0..2 {
            assert_eq!(wake.wait([std::os::fd::AsFd::as_fd(&quiet)]).unwrap(), [false]);
        }
    }
}
