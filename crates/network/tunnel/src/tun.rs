//! Opens and configures the tunnel's network device, and negotiates its offloads.
//!
//! Reads and writes never block, and each frame starts with a virtio header of a fixed size.
//!
//! To the kernel it is a TAP device without ARP, because only an Ethernet device accepts
//! super-packets inside VXLAN. To the rest of this crate it carries IP packets.

use std::fs::File;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use crate::sys::check;
use crate::virtio_header::{OffloadHeader, PLAIN_BYTES, TUNNEL_BYTES};

/// How much segmentation the kernel leaves to the tunnel. Higher levels mean fewer and larger
/// frames, and are faster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Offload {
    /// Single packets with complete checksums.
    None,
    /// TCP super-packets of up to 64 KiB.
    Tcp,
    /// Also UDP. Needs Linux 6.2.
    Udp,
    /// Also TCP and UDP inside VXLAN. Needs Linux 6.17.
    Tunnel,
}

impl Offload {
    /// Returns the size of the virtio header.
    pub(crate) fn header_size(self) -> usize {
        if self == Self::Tunnel { TUNNEL_BYTES } else { PLAIN_BYTES }
    }
}

/// What happens to the device when its last descriptor is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceLifetime {
    /// It stays, with its addresses and routes, and can be opened again.
    Persistent,
    /// It is deleted.
    Temporary,
}

/// An open TUN device.
#[derive(Debug)]
pub struct Tun {
    file: File,
    name: String,
    offload: Offload,
    /// The Ethernet header that is put before each written packet.
    link: [u8; ETHERNET],
}

impl Tun {
    /// Creates a device in the calling thread's network namespace, or opens an existing persistent
    /// one. It enables the highest offload level that the kernel supports, up to `most`.
    pub fn open(name: &str, lifetime: DeviceLifetime, max_offload: Offload) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open("/dev/net/tun")?;
        let mut request = InterfaceRequest::named(name)?;
        request.value[..2].copy_from_slice(&FLAGS.to_ne_bytes());
        ioctl_ptr(&file, libc::TUNSETIFF, &raw mut request)?;
        set_lifetime(&file, lifetime)?;
        disable_arp(&request.name())?;
        Self::negotiate(file, request.name(), max_offload)
    }

    /// Takes over the descriptor of a device that another process opened in the same way.
    pub fn adopt(fd: OwnedFd, max_offload: Offload) -> io::Result<Self> {
        let file = File::from(fd);
        let mut request = InterfaceRequest::named("")?;
        ioctl_ptr(&file, libc::TUNGETIFF, &raw mut request)?;
        let flags = u16::from_ne_bytes([request.value[0], request.value[1]]);
        if flags & FLAGS != FLAGS {
            let problem = "the file descriptor is not a TAP device with virtio headers";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        Self::negotiate(file, request.name(), max_offload)
    }

    /// Lowers the offload level until the kernel accepts it.
    fn negotiate(file: File, name: String, max_offload: Offload) -> io::Result<Self> {
        set_nonblocking(&file)?;
        let mut request = InterfaceRequest::named("")?;
        // Query the descriptor itself, which works in whichever namespace the link is.
        ioctl_ptr(&file, libc::SIOCGIFHWADDR as libc::Ioctl, &raw mut request)?;
        let mut link = [0; ETHERNET];
        // The address follows the family field.
        link[..6].copy_from_slice(&request.value[2..8]);
        link[6..12].copy_from_slice(&request.value[2..8]);
        let rungs = [Offload::Tunnel, Offload::Udp, Offload::Tcp, Offload::None];
        let mut rejected = None;
        for offload in rungs.into_iter().filter(|rung| *rung <= max_offload) {
            match try_offload(&file, offload) {
                Ok(()) => return Ok(Self { file, name, offload, link }),
                Err(error) => rejected = Some(error),
            }
        }
        Err(rejected.unwrap_or_else(|| io::Error::other("no offload mode was tried")))
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn offload(&self) -> Offload {
        self.offload
    }

    /// Duplicates the descriptor, to pass it to a successor process.
    pub fn try_clone_fd(&self) -> io::Result<OwnedFd> {
        Ok(self.file.try_clone()?.into())
    }

    /// This works from any namespace.
    pub fn set_lifetime(&self, lifetime: DeviceLifetime) -> io::Result<()> {
        set_lifetime(&self.file, lifetime)
    }

    /// Call this in the device's namespace.
    pub fn set_mtu(&self, bytes: u32) -> io::Result<()> {
        let mut request = InterfaceRequest::named(&self.name)?;
        let bytes = i32::try_from(bytes).unwrap_or(i32::MAX);
        request.value[..4].copy_from_slice(&bytes.to_ne_bytes());
        ioctl_ptr(&control_socket()?, libc::SIOCSIFMTU as libc::Ioctl, &raw mut request)
    }

    /// Brings the device up. Call this in the device's namespace.
    pub fn set_up(&self) -> io::Result<()> {
        add_flags(&self.name, libc::IFF_UP)
    }

    /// Sets how many packets may wait to be read. The kernel's default of 500 overflows within a
    /// millisecond. Call this in the device's namespace.
    pub fn set_queue_length(&self, packets: u32) -> io::Result<()> {
        let socket = control_socket()?;
        let mut request = InterfaceRequest::named(&self.name)?;
        let packets = i32::try_from(packets).unwrap_or(i32::MAX);
        request.value[..4].copy_from_slice(&packets.to_ne_bytes());
        ioctl_ptr(&socket, SIOCSIFTXQLEN, &raw mut request)
    }

    /// Reads the next frame for [`Tun::packet`], or fails with `WouldBlock`.
    pub(crate) fn read(&self, into: &mut [u8]) -> io::Result<usize> {
        (&self.file).read(into)
    }

    /// Splits a frame into its virtio header and its packet. Returns `None` if it is truncated.
    pub(crate) fn packet<'a>(&self, frame: &'a mut [u8]) -> Option<(OffloadHeader, &'a mut [u8])> {
        let size = self.offload.header_size();
        let header = OffloadHeader::parse(frame, size)?.shifted(-(ETHERNET as i32))?;
        Some((header, frame.get_mut(size + ETHERNET..)?))
    }

    /// Writes a virtio header followed by a packet.
    pub(crate) fn write(&self, frame: &[u8]) -> io::Result<()> {
        let size = self.offload.header_size();
        let header = OffloadHeader::parse(frame, size).and_then(|h| h.shifted(ETHERNET as i32));
        let header = header.ok_or(io::ErrorKind::InvalidInput)?;
        let mut bytes = [0; TUNNEL_BYTES];
        header.write(&mut bytes[..size]);
        let mut link = self.link;
        let is_v6 = frame.get(size).is_some_and(|first| first >> 4 == 6);
        link[12..].copy_from_slice(if is_v6 { &ETH_IP6 } else { &ETH_IP4 });
        let parts = [&bytes[..size], &link, &frame[size..]].map(IoSlice::new);
        (&self.file).write_vectored(&parts).map(drop)
    }
}

impl AsFd for Tun {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// The parts of the kernel's `ifreq` that are used here.
#[repr(C, align(8))]
struct InterfaceRequest {
    name: [u8; libc::IFNAMSIZ],
    /// Flags or a number, depending on the request.
    value: [u8; 24],
}

impl InterfaceRequest {
    fn named(name: &str) -> io::Result<Self> {
        let mut bytes = [0; libc::IFNAMSIZ];
        let fits = name.len() < bytes.len() && !name.contains(['\0', '/']);
        if !fits {
            let problem =
                format!("`{name}` is not a valid interface name: use at most 15 bytes and no `/`");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        bytes[..name.len()].copy_from_slice(name.as_bytes());
        Ok(Self { name: bytes, value: [0; 24] })
    }

    fn name(&self) -> String {
        let end = self.name.iter().position(|byte| *byte == 0).unwrap_or(self.name.len());
        String::from_utf8_lossy(&self.name[..end]).into_owned()
    }
}

fn try_offload(file: &File, offload: Offload) -> io::Result<()> {
    let mut size = offload.header_size() as libc::c_int;
    ioctl_ptr(file, libc::TUNSETVNETHDRSZ, &raw mut size)?;
    ioctl_value(file, libc::TUNSETOFFLOAD, offload_flags(offload))
}

fn offload_flags(offload: Offload) -> libc::c_ulong {
    let of = |rung, bits: u32| if offload >= rung { bits } else { 0 };
    let bits = of(Offload::Tcp, CHECKSUM | TSO4 | TSO6 | TSO_ECN)
        | of(Offload::Udp, USO4 | USO6)
        | of(Offload::Tunnel, UDP_TUNNEL | UDP_TUNNEL_CHECKSUM);
    libc::c_ulong::from(bits)
}

fn set_lifetime(file: &File, lifetime: DeviceLifetime) -> io::Result<()> {
    let persistent = libc::c_int::from(lifetime == DeviceLifetime::Persistent);
    ioctl_value(file, libc::TUNSETPERSIST, persistent as libc::c_ulong)
}

/// Everything that is sent goes to the tunnel, so there is nothing to resolve.
fn disable_arp(name: &str) -> io::Result<()> {
    add_flags(name, libc::IFF_NOARP)
}

fn add_flags(name: &str, more: libc::c_int) -> io::Result<()> {
    let socket = control_socket()?;
    let mut request = InterfaceRequest::named(name)?;
    ioctl_ptr(&socket, libc::SIOCGIFFLAGS as libc::Ioctl, &raw mut request)?;
    let flags = u16::from_ne_bytes([request.value[0], request.value[1]]);
    let flags = flags | more as u16;
    request.value[..2].copy_from_slice(&flags.to_ne_bytes());
    ioctl_ptr(&socket, libc::SIOCSIFFLAGS as libc::Ioctl, &raw mut request)
}

/// Opens a socket for ioctls on the interfaces of the calling thread's namespace.
fn control_socket() -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers, and returns a new descriptor that we own.
    let fd = unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) };
    check(fd)?;
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn set_nonblocking(file: &File) -> io::Result<()> {
    // SAFETY: no pointers.
    let flags = check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) })?;
    // SAFETY: no pointers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags | libc::O_NONBLOCK) })?;
    Ok(())
}

fn ioctl_ptr<T>(fd: &impl AsRawFd, request: libc::Ioctl, argument: *mut T) -> io::Result<()> {
    // SAFETY: callers give a pointer to a live value of the type that the request reads or writes.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), request, argument) }).map(drop)
}

fn ioctl_value(file: &File, request: libc::Ioctl, value: libc::c_ulong) -> io::Result<()> {
    // SAFETY: no pointers.
    check(unsafe { libc::ioctl(file.as_raw_fd(), request, value) }).map(drop)
}

const FLAGS: u16 = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as u16;

/// The length of an Ethernet header.
const ETHERNET: usize = 14;
const ETH_IP4: [u8; 2] = [0x08, 0x00];
const ETH_IP6: [u8; 2] = [0x86, 0xdd];

const SIOCSIFTXQLEN: libc::Ioctl = 0x8943;

const CHECKSUM: u32 = 0x01;
const TSO4: u32 = 0x02;
const TSO6: u32 = 0x04;
const TSO_ECN: u32 = 0x08;
const USO4: u32 = 0x20;
const USO6: u32 = 0x40;
const UDP_TUNNEL: u32 = 0x80;
const UDP_TUNNEL_CHECKSUM: u32 = 0x100;
