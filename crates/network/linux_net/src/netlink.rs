//! A minimal blocking netlink client: messages, attributes, requests and dumps.
//!
//! A socket always belongs to the network namespace of the thread that opened it.

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::request_counts::RequestKind;

/// A request that is being built. Numbers are in native byte order unless stated otherwise.
#[derive(Clone, Debug)]
pub struct Message {
    bytes: Vec<u8>,
}

impl Message {
    /// `header` is the family's fixed header, such as `ifinfomsg`.
    pub fn new(kind: u16, flags: u16, header: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
        bytes.resize(HEADER_BYTES, 0);
        bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
        bytes[6..8].copy_from_slice(&(flags | REQUEST).to_ne_bytes());
        let mut message = Self { bytes };
        message.pad_and_push(header);
        message
    }

    /// Starts a list of attributes without a header, to be added with [`Message::raw`].
    pub fn fragment() -> Self {
        Self { bytes: Vec::new() }
    }

    /// The bytes of a fragment.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        self.push_attribute(kind, value);
        self
    }

    /// Reserves space for this many more bytes.
    pub fn reserve(mut self, bytes: usize) -> Self {
        self.bytes.reserve(bytes);
        self
    }

    pub fn text(mut self, kind: u16, value: &str) -> Self {
        self.push_head(kind, value.len() + 1);
        self.bytes.extend_from_slice(value.as_bytes());
        self.bytes.push(0);
        self
    }

    pub fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }

    /// Adds a big-endian number, as nftables expects.
    pub fn number_be(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    /// Adds nested attributes.
    pub fn nested(mut self, kind: u16, fill: impl FnOnce(Self) -> Self) -> Self {
        self.pad();
        let start = self.bytes.len();
        self.push_head(kind | NESTED, 0);
        let mut filled = fill(self);
        let length = (filled.bytes.len() - start) as u16;
        filled.bytes[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        filled
    }

    /// Adds a fixed structure between attributes.
    pub fn raw(mut self, bytes: &[u8]) -> Self {
        self.pad_and_push(bytes);
        self
    }

    fn flags(&self) -> u16 {
        u16::from_ne_bytes([self.bytes[6], self.bytes[7]])
    }

    fn push_attribute(&mut self, kind: u16, value: &[u8]) {
        self.push_head(kind, value.len());
        self.bytes.extend_from_slice(value);
    }

    fn push_head(&mut self, kind: u16, length: usize) {
        self.pad();
        let [a, b] = ((length + 4) as u16).to_ne_bytes();
        let [c, d] = kind.to_ne_bytes();
        self.bytes.extend_from_slice(&[a, b, c, d]);
    }

    fn pad_and_push(&mut self, bytes: &[u8]) {
        self.pad();
        self.bytes.extend_from_slice(bytes);
    }

    fn pad(&mut self) {
        let missing = self.bytes.len().wrapping_neg() % 4;
        self.bytes.extend_from_slice(&[0; 3][..missing]);
    }

    fn finish(mut self, sequence: u32) -> Vec<u8> {
        self.pad();
        let length = self.bytes.len() as u32;
        self.bytes[..4].copy_from_slice(&length.to_ne_bytes());
        self.bytes[8..12].copy_from_slice(&sequence.to_ne_bytes());
        self.bytes
    }
}

/// One message of a response, without its header.
pub type Response = Vec<u8>;

/// A netlink socket in the namespace in which it was opened.
#[derive(Debug)]
pub struct NetlinkSocket {
    fd: OwnedFd,
    protocol: libc::c_int,
    sequence: u32,
    buffer: Vec<u8>,
}

/// The responses and errors for one netlink packet.
#[derive(Debug, Default)]
struct Outcome {
    responses: Vec<Response>,
    /// By sequence number.
    errors: Vec<(u32, io::Error)>,
    /// The dump was interrupted by a concurrent change.
    interrupted: bool,
}

impl NetlinkSocket {
    /// `protocol` is NETLINK_ROUTE or NETLINK_NETFILTER.
    pub fn open(protocol: libc::c_int) -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC;
        // SAFETY: the call takes no pointers, and returns a new descriptor that we own.
        let fd = unsafe { libc::socket(libc::AF_NETLINK, kind, protocol) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        let limit = libc::timeval { tv_sec: RESPONSE_TIMEOUT_SECONDS, tv_usec: 0 };
        set_option(&fd, libc::SOL_SOCKET, libc::SO_RCVTIMEO, &limit)?;
        // Strict checking enables filtered dumps. Kernels before 4.20 lack it, and work without it.
        let item: libc::c_int = 1;
        for name in [NETLINK_GET_STRICT_CHK, NETLINK_CAP_ACK, NETLINK_EXT_ACK] {
            let _ = set_option(&fd, libc::SOL_NETLINK, name, &item);
        }
        // A whole load is one message. Without permission to force the size, the host's limit
        // applies.
        let resize = |name| set_option(&fd, libc::SOL_SOCKET, name, &BUFFER_BYTES);
        for (forced, limited) in
            [(libc::SO_SNDBUFFORCE, libc::SO_SNDBUF), (libc::SO_RCVBUFFORCE, libc::SO_RCVBUF)]
        {
            let _ = resize(forced).or_else(|_| resize(limited));
        }
        Ok(Self { fd, protocol, sequence: 0, buffer: vec![0; RECEIVE_BYTES] })
    }

    /// Opens a socket that receives the notifications of these multicast groups.
    pub fn listen(protocol: libc::c_int, groups: &[libc::c_int]) -> io::Result<Self> {
        let socket = Self::open(protocol)?;
        // We only need to know that something changed, and unread messages use kernel memory.
        set_option(&socket.fd, libc::SOL_SOCKET, libc::SO_RCVBUF, &NOTIFICATION_BUFFER_BYTES)?;
        // SAFETY: all zeros is a valid address, with any port ID and no group.
        let mut address: libc::sockaddr_nl = unsafe { std::mem::zeroed() };
        address.nl_family = libc::AF_NETLINK as libc::sa_family_t;
        // SAFETY: the address is live and its size is given.
        let bound = unsafe {
            libc::bind(
                socket.fd.as_raw_fd(),
                std::ptr::from_ref(&address).cast(),
                std::mem::size_of_val(&address) as libc::socklen_t,
            )
        };
        if bound < 0 {
            return Err(io::Error::last_os_error());
        }
        socket.join(groups)?;
        Ok(socket)
    }

    /// Stops the notifications about the kernel's own progress with ARP and neighbour discovery,
    /// which any traffic causes. Removals, and changes that a process has asked for, still arrive.
    pub fn ignore_neighbor_discovery(&self) -> io::Result<()> {
        let step = |code: u32, k: u32, jt, jf| libc::sock_filter { code: code as u16, jt, jf, k };
        let load = |size, offset| step(libc::BPF_LD | size | libc::BPF_ABS, offset, 0, 0);
        let unless =
            |test, value: u16, skip| step(libc::BPF_JMP | test, value.to_be().into(), 0, skip);
        let dynamic = libc::NUD_INCOMPLETE
            | libc::NUD_REACHABLE
            | libc::NUD_STALE
            | libc::NUD_DELAY
            | libc::NUD_PROBE;
        // The offsets are those of `nlmsg_type`, `nlmsg_pid` and `ndm_state`. Loads are big-endian.
        let mut program = [
            load(libc::BPF_H, 4),
            unless(libc::BPF_JEQ, libc::RTM_NEWNEIGH, 5),
            load(libc::BPF_W, 12),
            unless(libc::BPF_JEQ, 0, 3),
            load(libc::BPF_H, 24),
            unless(libc::BPF_JSET, dynamic, 1),
            step(libc::BPF_RET, 0, 0, 0),
            step(libc::BPF_RET, u32::MAX, 0, 0),
        ];
        let filter = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
        set_option(&self.fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &filter)
    }

    pub fn join(&self, groups: &[libc::c_int]) -> io::Result<()> {
        self.change_groups(libc::NETLINK_ADD_MEMBERSHIP, groups)
    }

    pub fn leave(&self, groups: &[libc::c_int]) -> io::Result<()> {
        self.change_groups(libc::NETLINK_DROP_MEMBERSHIP, groups)
    }

    fn change_groups(&self, how: libc::c_int, groups: &[libc::c_int]) -> io::Result<()> {
        groups.iter().try_for_each(|group| set_option(&self.fd, libc::SOL_NETLINK, how, group))
    }

    /// Returns `true` if any message has arrived or was lost since the last call. It never blocks.
    pub fn has_notifications(&mut self) -> bool {
        let mut received = false;
        loop {
            match self.receive(libc::MSG_DONTWAIT) {
                Ok(_) => received = true,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return received,
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => received = true,
                Err(_) => return true,
            }
        }
    }

    /// Sends a request and waits for its acknowledgement.
    pub fn request(&mut self, message: Message) -> io::Result<()> {
        self.batch(vec![message])
    }

    /// Sends requests in one packet, and returns the first error.
    pub fn batch(&mut self, messages: Vec<Message>) -> io::Result<()> {
        match self.batch_each(messages)?.into_iter().next() {
            Some((_, error)) => Err(error),
            None => Ok(()),
        }
    }

    /// Sends requests in one packet, and returns the errors by position.
    pub fn batch_each(&mut self, messages: Vec<Message>) -> io::Result<Vec<(usize, io::Error)>> {
        self.transact(messages, None)
    }

    /// Sends `begin`, the requests and `end` in one packet. The acknowledgement is requested for
    /// the last request, because `end` itself is acknowledged only from Linux 6.10 on.
    pub fn transaction(
        &mut self,
        begin: Message,
        messages: Vec<Message>,
        end: Message,
    ) -> io::Result<()> {
        let all = std::iter::once(begin).chain(messages).collect();
        match self.transact(all, Some(end))?.into_iter().next() {
            Some((_, error)) => Err(error),
            None => Ok(()),
        }
    }

    fn transact(
        &mut self,
        messages: Vec<Message>,
        end: Option<Message>,
    ) -> io::Result<Vec<(usize, io::Error)>> {
        let first = self.sequence + 1;
        let bytes = messages.iter().map(|message| message.bytes.len() + 3).sum::<usize>();
        let mut packet = Vec::with_capacity(bytes + INITIAL_CAPACITY);
        let count = messages.len();
        if count == 0 {
            return Ok(Vec::new());
        }
        for (position, message) in messages.into_iter().enumerate() {
            let last = position + 1 == count;
            self.append(&mut packet, if last { with_flags(message, ACKNOWLEDGE) } else { message });
        }
        let awaited = self.sequence;
        if let Some(end) = end {
            self.append(&mut packet, end);
        }
        RequestKind::Batch.record();
        self.send(&packet)?;
        let errors = self.collect(awaited)?.errors.into_iter();
        Ok(errors.map(|(number, error)| ((number.saturating_sub(first)) as usize, error)).collect())
    }

    /// Returns all responses to a dump request.
    pub fn dump(&mut self, message: Message) -> io::Result<Vec<Response>> {
        RequestKind::Dump.record();
        for _ in 0..DUMP_ATTEMPTS {
            let outcome = self.exchange(with_flags(message.clone(), DUMP))?;
            if let Some((_, error)) = outcome.errors.into_iter().next() {
                return Err(error);
            }
            if !outcome.interrupted {
                return Ok(outcome.responses);
            }
        }
        Err(io::Error::other("it changes faster than it can be listed"))
    }

    /// Returns the single response to a request.
    pub fn query(&mut self, message: Message) -> io::Result<Response> {
        let outcome = self.exchange(with_flags(message, ACKNOWLEDGE))?;
        match outcome.errors.into_iter().next() {
            Some((_, error)) => Err(error),
            None => {
                outcome.responses.into_iter().next().ok_or_else(|| {
                    io::Error::other("received an acknowledgement without a response")
                })
            }
        }
    }

    fn exchange(&mut self, message: Message) -> io::Result<Outcome> {
        let mut packet = Vec::new();
        self.append(&mut packet, message);
        self.send(&packet)?;
        self.collect(self.sequence)
    }

    fn append(&mut self, packet: &mut Vec<u8>, message: Message) {
        self.sequence += 1;
        packet.extend_from_slice(&message.finish(self.sequence));
    }

    fn send(&self, packet: &[u8]) -> io::Result<()> {
        // SAFETY: the buffer is live and has the given length.
        let sent =
            unsafe { libc::send(self.fd.as_raw_fd(), packet.as_ptr().cast(), packet.len(), 0) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    fn receive(&mut self, flags: libc::c_int) -> io::Result<usize> {
        // SAFETY: the buffer is live and has the given length.
        let count = unsafe {
            let buffer = self.buffer.as_mut_ptr().cast();
            libc::recv(self.fd.as_raw_fd(), buffer, self.buffer.len(), flags)
        };
        if count < 0 { Err(io::Error::last_os_error()) } else { Ok(count as usize) }
    }

    /// Reads up to the end of a dump, or the acknowledgement of request `awaited`. After an error
    /// it takes only what is already queued: the kernel responds before `send` returns, and a batch
    /// that fails as a whole gets no final acknowledgement.
    fn collect(&mut self, awaited: u32) -> io::Result<Outcome> {
        let mut outcome = Outcome::default();
        loop {
            let flags = if outcome.errors.is_empty() { 0 } else { libc::MSG_DONTWAIT };
            let count = match self.receive(flags) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if flags != 0 && error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(outcome);
                }
                Err(error) => return Err(error),
            };
            let mut rest = &self.buffer[..count];
            while let Some((kind, sequence, payload, tail)) = split(rest) {
                let interrupted = flags_of(rest) & DUMP_INTERRUPTED != 0;
                outcome.interrupted |= interrupted;
                rest = tail;
                match kind {
                    ERROR => {
                        let code = payload.first_chunk().map_or(0, |b| i32::from_ne_bytes(*b));
                        if code != 0 {
                            outcome.errors.push((sequence, with_kernel_message(-code, payload)));
                        } else if sequence == awaited {
                            return Ok(outcome);
                        }
                    }
                    DONE if sequence == awaited => {
                        // For sockets, "not found" means that the kernel can't list them.
                        let may_be_absent = outcome.responses.is_empty()
                            && self.protocol != libc::NETLINK_SOCK_DIAG;
                        let error = dump_error(payload, may_be_absent);
                        outcome.errors.extend(error.map(|error| (sequence, error)));
                        return Ok(outcome);
                    }
                    DONE => {}
                    _ if sequence != awaited => {}
                    _ if outcome.responses.len() < RESPONSES_MAX => {
                        outcome.responses.push(payload.to_vec());
                    }
                    _ => return Err(io::Error::other("a netlink dump did not finish")),
                }
            }
        }
    }
}

/// Says for each socket whether a message has arrived or was lost. It reads none, and never blocks.
pub fn poll_notifications<'a>(sockets: impl Iterator<Item = &'a NetlinkSocket>) -> Vec<bool> {
    let mut fds: Vec<PollFd<'_>> =
        sockets.map(|socket| PollFd::new(socket.fd.as_fd(), PollFlags::POLLIN)).collect();
    let has_failed = poll(&mut fds, PollTimeout::ZERO).is_err();
    fds.iter().map(|fd| has_failed || fd.any().unwrap_or(true)).collect()
}

/// The error that has cut a dump short, which the kernel puts into its last message. A table or a
/// link that doesn't exist has no entries, so that list is complete.
fn dump_error(payload: &[u8], may_be_absent: bool) -> Option<io::Error> {
    let code = i32::from_ne_bytes(*payload.first_chunk()?).saturating_neg();
    let is_absent = may_be_absent && matches!(code, libc::ENOENT | libc::ENODEV);
    (code > 0 && !is_absent).then(|| io::Error::from_raw_os_error(code))
}

/// Adds the kernel's extended error message, to help with debugging.
fn with_kernel_message(code: i32, payload: &[u8]) -> io::Error {
    // Skip the error number and the request's header.
    let words = payload.get(20..).and_then(|rest| attribute(rest, ERROR_MESSAGE));
    if let Some(words) = words {
        let words = String::from_utf8_lossy(words);
        tracing::debug!(
            code,
            words = words.trim_end_matches('\0'),
            "the kernel rejected the request"
        );
    }
    io::Error::from_raw_os_error(code)
}

/// Iterates over the attributes in `bytes`, as their type without flags and their value.
pub fn attributes(mut bytes: &[u8]) -> Vec<(u16, &[u8])> {
    let mut all = Vec::new();
    while let Some(head) = bytes.first_chunk::<4>() {
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let kind = u16::from_ne_bytes([head[2], head[3]]) & !(NESTED | BYTE_ORDER);
        let Some(value) = bytes.get(4..length) else { break };
        all.push((kind, value));
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    all
}

/// Returns the value of the first attribute of this type.
pub fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).into_iter().find(|(found, _)| *found == kind).map(|(_, value)| value)
}

fn flags_of(bytes: &[u8]) -> u16 {
    bytes.get(6..8).map_or(0, |flags| u16::from_ne_bytes([flags[0], flags[1]]))
}

fn split(bytes: &[u8]) -> Option<(u16, u32, &[u8], &[u8])> {
    let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
    let kind = u16::from_ne_bytes([*bytes.get(4)?, *bytes.get(5)?]);
    let sequence = u32::from_ne_bytes(*bytes.get(8..12)?.first_chunk()?);
    let payload = bytes.get(HEADER_BYTES..length)?;
    let tail = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((kind, sequence, payload, tail))
}

fn with_flags(mut message: Message, flags: u16) -> Message {
    let all = message.flags() | flags;
    message.bytes[6..8].copy_from_slice(&all.to_ne_bytes());
    message
}

pub fn set_option<T>(fd: &OwnedFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    // SAFETY: `value` is live and its size is given.
    let result = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            level,
            name,
            std::ptr::from_ref(value).cast(),
            std::mem::size_of::<T>() as libc::socklen_t,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

pub const REQUEST: u16 = 0x1;
pub const ACKNOWLEDGE: u16 = 0x4;
const DUMP: u16 = 0x300;
pub const EXCLUSIVE: u16 = 0x200;
pub const REPLACE: u16 = 0x100;
pub const CREATE: u16 = 0x400;
pub const APPEND: u16 = 0x800;

const ERROR: u16 = 2;
const DONE: u16 = 3;
const NESTED: u16 = 0x8000;
pub(crate) const BYTE_ORDER: u16 = 0x4000;
const HEADER_BYTES: usize = 16;
/// Enough for a route, and for most other requests.
const INITIAL_CAPACITY: usize = 96;
const NETLINK_CAP_ACK: libc::c_int = 10;
const NETLINK_EXT_ACK: libc::c_int = 11;
const NETLINK_GET_STRICT_CHK: libc::c_int = 12;
const DUMP_INTERRUPTED: u16 = 0x10;
const ERROR_MESSAGE: u16 = 1;

/// For each direction. Loading ten thousand services takes a few megabytes.
const BUFFER_BYTES: libc::c_int = 32 << 20;

/// A dump that a concurrent change interrupted is repeated.
const DUMP_ATTEMPTS: u32 = 8;

/// The kernel rounds this up to its minimum.
const NOTIFICATION_BUFFER_BYTES: libc::c_int = 1;
/// The kernel normally responds at once.
const RESPONSE_TIMEOUT_SECONDS: libc::time_t = 10;

/// As large as any packet that the kernel builds for a dump.
const RECEIVE_BYTES: usize = 32 * 1024;

/// A full routing table has a million routes, but Shoal never dumps such a table completely.
const RESPONSES_MAX: usize = 2_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_come_back_in_order() {
        let message = Message::new(16, 0, &[1, 2, 3])
            .text(3, "eth0")
            .nested(18, |inner| inner.number(1, 7).bytes(2, &[9]))
            .number_be(4, 1);
        let bytes = message.finish(5);
        assert_eq!(bytes.len() % 4, 0);
        let (kind, sequence, payload, tail) = split(&bytes).unwrap();
        assert_eq!((kind, sequence, tail.len()), (16, 5, 0));
        assert_eq!(&payload[..3], &[1, 2, 3]);
        let all = attributes(&payload[4..]);
        assert_eq!(all[0], (3, &b"eth0\0"[..]));
        assert_eq!(attribute(all[1].1, 2), Some(&[9][..]));
        assert_eq!(all[2], (4, &[0, 0, 0, 1][..]));
    }

    #[test]
    fn a_dump_that_ends_with_an_error_is_not_taken_for_a_complete_one() {
        for (entries, code, expected) in [
            (1, 0, Ok(1)),
            (1, libc::EMSGSIZE, Err(libc::EMSGSIZE)),
            (1, libc::ENOENT, Err(libc::ENOENT)),
            (0, libc::ENOENT, Ok(0)),
        ] {
            let (own, kernel) = std::os::unix::net::UnixDatagram::pair().unwrap();
            for _ in 0..entries {
                kernel.send(&Message::new(16, 0, &[0; 4]).finish(1)).unwrap();
            }
            kernel.send(&Message::new(DONE, 0, &(-code).to_ne_bytes()).finish(1)).unwrap();

            let mut socket = NetlinkSocket {
                fd: own.into(),
                protocol: libc::NETLINK_ROUTE,
                sequence: 0,
                buffer: vec![0; 64],
            };
            let listed = socket.dump(Message::new(18, 0, &[]));
            assert_eq!(
                listed.map(|it| it.len()).map_err(|it| it.raw_os_error().unwrap()),
                expected
            );
        }
    }

    #[test]
    fn broken_attributes_end_the_list() {
        for bytes in [&[][..], &[8, 0, 1], &[3, 0, 1, 0], &[200, 0, 1, 0, 5]] {
            assert_eq!(attributes(bytes), []);
        }
    }
}
