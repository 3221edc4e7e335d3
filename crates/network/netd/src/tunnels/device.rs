//! Opens the key file, UDP socket and device of a tunnel.
//!
//! A key that other users can read is not used, and no key ever appears in an error message.

use std::fs::OpenOptions;
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, setsockopt, socket, sockopt,
};
use tunnel::{DeviceLifetime, Offload, PrivateKey, Tun, TunnelError, TunnelSocket};
use zeroize::Zeroizing;

use crate::netns::NamespaceRunner;

/// Why a tunnel cannot run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TunnelSetupError {
    /// The key file is missing or unreadable.
    #[error("the key file {path} cannot be read")]
    KeyFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Other users may be able to read the key.
    #[error(
        "the key file {path} has mode {mode:04o} and owner {owner}: it must belong to this \
         process's user and have mode 0600"
    )]
    KeyAccess { path: PathBuf, mode: u32, owner: u32 },
    /// The file does not contain a key.
    #[error("the key file {path} contains no key")]
    KeyText {
        path: PathBuf,
        #[source]
        source: TunnelError,
    },
    /// Another process, possibly an older netd, has the port.
    #[error("cannot bind UDP port {port}")]
    Socket {
        port: u16,
        #[source]
        source: io::Error,
    },
    /// The namespace is gone, or another netd still has the device.
    #[error("cannot open device {device} in {netns}")]
    Device {
        device: String,
        netns: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Two peers are indistinguishable, or a thread could not be started.
    #[error("cannot start the tunnel")]
    Engine(#[source] TunnelError),
    /// A helper thread has died.
    #[error("cannot start the tunnel")]
    Thread,
}

/// Reads a private key from a file.
pub(crate) fn read_key(path: &Path) -> Result<PrivateKey, TunnelSetupError> {
    let fault = |source| TunnelSetupError::KeyFile { path: path.to_owned(), source };
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let mut file =
        OpenOptions::new().read(true).custom_flags(flags.bits()).open(path).map_err(fault)?;
    let meta = file.metadata().map_err(fault)?;
    if !meta.is_file() {
        return Err(fault(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")));
    }
    let mode = meta.mode() & 0o7777;
    let owner = meta.uid();
    if mode & 0o077 != 0 || owner != nix::unistd::geteuid().as_raw() {
        return Err(TunnelSetupError::KeyAccess { path: path.to_owned(), mode, owner });
    }
    let mut bytes = Zeroizing::new([0; KEY_BYTES_MAX]);
    let mut length = 0;
    while length < bytes.len() {
        match file.read(&mut bytes[length..]).map_err(fault)? {
            0 => break,
            count => length += count,
        }
    }
    // A file that is not UTF-8 is not a valid key either.
    let text = std::str::from_utf8(&bytes[..length]).unwrap_or_default();
    PrivateKey::from_text(text)
        .map_err(|source| TunnelSetupError::KeyText { path: path.to_owned(), source })
}

/// Binds the port, for both families if the host has both.
pub(crate) fn open_socket(port: u16) -> Result<TunnelSocket, TunnelSetupError> {
    let opened = match bound(AddressFamily::Inet6, (Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => {
            bound(AddressFamily::Inet, (Ipv4Addr::UNSPECIFIED, port).into())
        }
        opened => opened,
    };
    opened
        .map_err(io::Error::from)
        .and_then(TunnelSocket::adopt)
        .map_err(|source| TunnelSetupError::Socket { port, source })
}

fn bound(family: AddressFamily, address: SocketAddr) -> nix::Result<std::net::UdpSocket> {
    let fd = socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    if family == AddressFamily::Inet6 {
        // Don't depend on the host's default.
        setsockopt(&fd, sockopt::Ipv6V6Only, &false)?;
    }
    bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;
    Ok(fd.into())
}

/// Opens the device, and creates it if necessary.
pub(crate) async fn open_device(
    namespaces: &NamespaceRunner,
    netns: &Path,
    device: &str,
    mtu: u32,
) -> Result<Tun, TunnelSetupError> {
    let name = device.to_owned();
    let opened = namespaces.run(netns, move || {
        let tun = Tun::open(&name, DeviceLifetime::Persistent, Offload::Tunnel)?;
        tun.set_queue_length(QUEUE_PACKETS)?;
        tun.set_mtu(mtu)?;
        tun.set_up()?;
        Ok(tun)
    });
    opened.await.map_err(|source| TunnelSetupError::Device {
        device: device.to_owned(),
        netns: netns.to_owned(),
        source,
    })
}

/// A key has 44 characters.
const KEY_BYTES_MAX: usize = 64;
/// The kernel splits a container's 64 KiB packet into more than forty before they are read.
const QUEUE_PACKETS: u32 = 10_000;
