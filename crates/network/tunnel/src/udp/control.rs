//! Builds and reads the control messages that go with a datagram. See `cmsg(3)`.

use std::net::{IpAddr, Ipv6Addr};

const WORD_BYTES: usize = size_of::<usize>();
/// A length, a level and a type.
const HEADER_BYTES: usize = size_of::<libc::cmsghdr>();
/// Enough for one number and one address.
const CAPACITY: usize = 64;
/// The offset of `ipi_spec_dst` in `in_pktinfo`, which has the local address.
const LOCAL_V4_OFFSET: usize = 4;

/// The control messages of one datagram, laid out as the kernel expects them.
#[repr(C, align(8))]
#[derive(Clone, Copy)]
pub(super) struct ControlMessages {
    pub(super) bytes: [u8; CAPACITY],
    pub(super) length: usize,
}

impl ControlMessages {
    pub(super) const NONE: Self = Self { bytes: [0; CAPACITY], length: 0 };

    pub(super) fn segment(size: u16) -> Self {
        Self::NONE.with(libc::SOL_UDP, libc::UDP_SEGMENT, &size.to_ne_bytes())
    }

    pub(super) fn with(mut self, level: i32, kind: i32, value: &[u8]) -> Self {
        let length = HEADER_BYTES + value.len();
        for part in [&length.to_ne_bytes()[..], &level.to_ne_bytes(), &kind.to_ne_bytes(), value] {
            self.bytes[self.length..][..part.len()].copy_from_slice(part);
            self.length += part.len();
        }

        self.length = self.length.next_multiple_of(WORD_BYTES);
        self
    }

    /// Sets the source address, and leaves the choice of the link to the kernel.
    pub(super) fn with_source(self, source: IpAddr) -> Self {
        match source {
            IpAddr::V4(source) => {
                let mut info = [0; size_of::<libc::in_pktinfo>()];
                info[LOCAL_V4_OFFSET..][..4].copy_from_slice(&source.octets());
                self.with(libc::IPPROTO_IP, libc::IP_PKTINFO, &info)
            }
            IpAddr::V6(source) => {
                let mut info = [0; size_of::<libc::in6_pktinfo>()];
                info[..16].copy_from_slice(&source.octets());
                self.with(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, &info)
            }
        }
    }

    /// Returns the size of the datagrams that the kernel has merged, or `None` for a single one.
    pub(super) fn segment_size(&self) -> Option<usize> {
        let size = i32::from_ne_bytes(*self.find(libc::SOL_UDP, libc::UDP_GRO)?.first_chunk()?);
        usize::try_from(size).ok().filter(|size| *size > 0)
    }

    /// Returns the local address that the datagram was sent to.
    pub(super) fn destination(&self) -> Option<IpAddr> {
        if let Some(info) = self.find(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) {
            return Some(Ipv6Addr::from(*info.first_chunk::<16>()?).to_canonical());
        }
        let info = self.find(libc::IPPROTO_IP, libc::IP_PKTINFO)?;
        Some(IpAddr::from(*info.get(LOCAL_V4_OFFSET..)?.first_chunk::<4>()?))
    }

    fn find(&self, level: i32, kind: i32) -> Option<&[u8]> {
        let wanted = [level.to_ne_bytes(), kind.to_ne_bytes()];
        let mut rest = self.bytes.get(..self.length)?;
        loop {
            let length = usize::from_ne_bytes(*rest.first_chunk()?);
            let value = rest.get(HEADER_BYTES..length)?;
            if rest[WORD_BYTES..HEADER_BYTES] == *wanted.as_flattened() {
                return Some(value);
            }
            rest = rest.get(length.next_multiple_of(WORD_BYTES)..)?;
        }
    }
}
