//! Parses a container's DNS query, and writes responses that hold only addresses or a response
//! code.
//!
//! The parser reads no byte twice and follows no compression pointers, so any message takes bounded
//! time.

use std::net::IpAddr;

use crate::zones::NAME_BYTES_MAX;

pub(crate) const HEADER_BYTES: usize = 12;
/// The largest UDP response for a client without EDNS (RFC 1035, 4.2.1).
pub(crate) const PLAIN_BYTES_MAX: usize = 512;
/// The UDP payload size that netd announces over EDNS. DNS flag day 2020 chose it to avoid
/// fragmentation.
const OWN_UDP_BYTES: u16 = 1_232;

pub(crate) const TYPE_A: u16 = 1;
pub(crate) const TYPE_SOA: u16 = 6;
pub(crate) const TYPE_PTR: u16 = 12;
pub(crate) const TYPE_AAAA: u16 = 28;
pub(crate) const TYPE_SRV: u16 = 33;
pub(crate) const TYPE_OPT: u16 = 41;
pub(crate) const TYPE_ANY: u16 = 255;
const CLASS_IN: u16 = 1;
const CLASS_ANY: u16 = 255;

/// The codes of RFC 1035, 4.1.1, and RFC 6891.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseCode {
    NoError = 0,
    FormErr = 1,
    ServFail = 2,
    NxDomain = 3,
    NotImp = 4,
    BadVers = 16,
}

/// A query that can be answered or forwarded.
#[derive(Clone, Debug)]
pub(crate) struct Query<'a> {
    /// The whole message.
    pub(crate) bytes: &'a [u8],
    pub(crate) id: u16,
    /// Second word of the header.
    pub(crate) flags: u16,
    /// The name, type and class as they were received.
    pub(crate) question: &'a [u8],
    pub(crate) kind: u16,
    class: u16,
    pub(crate) edns: Option<Edns>,
    /// It has a signature, which would be invalid if the message were changed.
    pub(crate) is_signed: bool,
    key: [u8; NAME_BYTES_MAX],
    key_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Edns {
    pub(crate) size: u16,
    pub(crate) version: u8,
    /// The client wants DNSSEC records.
    pub(crate) dnssec: bool,
}

/// How a malformed message is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MalformedQuery {
    /// It gets no response, because it has no header or is a response itself.
    Silent,
    /// It gets a response code without a question section.
    Refused { id: u16, flags: u16, code: ResponseCode },
}

impl<'a> Query<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, MalformedQuery> {
        let Some((header, body)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
            return Err(MalformedQuery::Silent);
        };
        let word = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
        let id = word(0);
        let flags = word(2);
        if flags & FLAG_RESPONSE != 0 {
            return Err(MalformedQuery::Silent);
        }
        let refuse = |code| MalformedQuery::Refused { id, flags, code };
        if flags & OPCODE_MASK != 0 {
            return Err(refuse(ResponseCode::NotImp));
        }
        let counts = (word(4), word(6), word(8), word(10));
        let (1, 0, 0, additional @ 0..=ADDITIONAL_MAX) = counts else {
            return Err(refuse(ResponseCode::FormErr));
        };
        let mut key = [0; NAME_BYTES_MAX];
        let Some((key_bytes, rest)) = read_name(body, &mut key) else {
            return Err(refuse(ResponseCode::FormErr));
        };
        let Some((fixed, rest)) = rest.split_first_chunk::<4>() else {
            return Err(refuse(ResponseCode::FormErr));
        };
        let Ok(edns) = read_edns(rest, additional) else {
            return Err(refuse(ResponseCode::FormErr));
        };
        Ok(Self {
            bytes,
            id,
            flags,
            question: &body[..body.len() - rest.len()],
            kind: u16::from_be_bytes([fixed[0], fixed[1]]),
            class: u16::from_be_bytes([fixed[2], fixed[3]]),
            edns,
            is_signed: additional > u16::from(edns.is_some()),
            key,
            key_bytes,
        })
    }

    /// The name in the form of [`crate::zones::key_of`]; empty for the root.
    pub(crate) fn key(&self) -> &[u8] {
        &self.key[..self.key_bytes]
    }

    /// Returns the name as text without a trailing dot, for names that are compared as text.
    pub(crate) fn labels(&self) -> Vec<&[u8]> {
        let mut labels = Vec::new();
        let mut rest = self.key();
        while let Some((length, after)) = rest.split_first() {
            let (label, after) = after.split_at(usize::from(*length));
            labels.push(label);
            rest = after;
        }
        labels
    }

    /// Returns `true` if the class matches netd's records.
    pub(crate) fn is_internet(&self) -> bool {
        [CLASS_IN, CLASS_ANY].contains(&self.class)
    }

    /// Returns the largest UDP response that the client accepts.
    pub(crate) fn udp_bytes_max(&self) -> usize {
        self.edns.map_or(PLAIN_BYTES_MAX, |edns| usize::from(edns.size).max(PLAIN_BYTES_MAX))
    }

    /// Writes a response with the addresses of the requested type, rotated to start at `first`. If
    /// they do not all fit into `bytes_max`, it is marked as truncated. Without addresses, it says
    /// that the name has no such record.
    pub(crate) fn answer(
        &self,
        addresses: &[IpAddr],
        first: usize,
        ttl: u32,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) {
        self.begin(ResponseCode::NoError, out);
        let end = bytes_max.min(MESSAGE_BYTES_MAX) - self.edns.map_or(0, |_| OPT_BYTES);
        let (before, after) = addresses.split_at(first.min(addresses.len()));
        let mut count: u16 = 0;
        for address in after.iter().chain(before) {
            let size = match address {
                IpAddr::V4(_) if [TYPE_A, TYPE_ANY].contains(&self.kind) => 16,
                IpAddr::V6(_) if [TYPE_AAAA, TYPE_ANY].contains(&self.kind) => 28,
                _ => continue,
            };
            if out.len() + size > end {
                out[2] |= (FLAG_TRUNCATED >> 8) as u8;
                break;
            }
            put_address(address, ttl, out);
            count += 1;
        }
        out[6..8].copy_from_slice(&count.to_be_bytes());
        self.end(ResponseCode::NoError, out);
    }

    /// Writes a response without records.
    pub(crate) fn refuse(&self, code: ResponseCode, out: &mut Vec<u8>) {
        self.begin(code, out);
        self.end(code, out);
    }

    /// Writes an empty, truncated response, which makes the client retry over TCP.
    pub(crate) fn truncated(&self, out: &mut Vec<u8>) {
        self.begin(ResponseCode::NoError, out);
        out[2] |= (FLAG_TRUNCATED >> 8) as u8;
        self.end(ResponseCode::NoError, out);
    }

    fn begin(&self, code: ResponseCode, out: &mut Vec<u8>) {
        out.clear();
        put_header(self.id, self.flags, code, 1, out);
        if code == ResponseCode::NoError || code == ResponseCode::NxDomain {
            out[2] |= (FLAG_AUTHORITATIVE >> 8) as u8;
        }
        out.extend_from_slice(self.question);
    }

    fn end(&self, code: ResponseCode, out: &mut Vec<u8>) {
        let Some(edns) = self.edns else { return };
        out[11] = 1;
        put_opt((code as u16 >> 4) as u8, edns.dnssec, out);
    }
}

/// Writes netd's OPT record. `code` holds the upper bits of the response code.
pub(crate) fn put_opt(code: u8, dnssec: bool, out: &mut Vec<u8>) {
    out.push(0);
    out.extend(TYPE_OPT.to_be_bytes());
    out.extend(OWN_UDP_BYTES.to_be_bytes());
    // Then our EDNS version, and the DNSSEC OK flag.
    out.extend([code, 0, u8::from(dnssec) << 7, 0, 0, 0]);
}

/// Writes the response to a message whose question cannot be echoed.
pub(crate) fn refuse_malformed(id: u16, flags: u16, code: ResponseCode, out: &mut Vec<u8>) {
    out.clear();
    put_header(id, flags, code, 0, out);
}

fn put_header(id: u16, flags: u16, code: ResponseCode, questions: u16, out: &mut Vec<u8>) {
    let flags = FLAG_RESPONSE
        | flags & (OPCODE_MASK | FLAG_RECURSION_DESIRED | FLAG_CHECKING_DISABLED)
        | FLAG_RECURSION_AVAILABLE
        | code as u16 & 0xf;
    for word in [id, flags, questions, 0, 0, 0] {
        out.extend(word.to_be_bytes());
    }
}

fn put_address(address: &IpAddr, ttl: u32, out: &mut Vec<u8>) {
    // The name is the question's: a pointer to the byte after the header.
    out.extend([0xc0, HEADER_BYTES as u8]);
    let (kind, octets): (u16, &[u8]) = match address {
        IpAddr::V4(v4) => (TYPE_A, &v4.octets()),
        IpAddr::V6(v6) => (TYPE_AAAA, &v6.octets()),
    };
    out.extend(kind.to_be_bytes());
    out.extend(CLASS_IN.to_be_bytes());
    out.extend(ttl.to_be_bytes());
    out.extend((octets.len() as u16).to_be_bytes());
    out.extend_from_slice(octets);
}

/// Copies the name to `key` in lower case, and returns its length and the remaining bytes. A query
/// has no use for compression pointers, so they are rejected.
fn read_name<'a>(bytes: &'a [u8], key: &mut [u8; NAME_BYTES_MAX]) -> Option<(usize, &'a [u8])> {
    let mut at = 0;
    loop {
        let length = *bytes.get(at)?;
        if length == 0 {
            return Some((at, &bytes[at + 1..]));
        }
        let end = at + 1 + usize::from(length);
        // One byte is left for the empty label.
        if length > LABEL_BYTES_MAX || end >= NAME_BYTES_MAX || end > bytes.len() {
            return None;
        }
        key[at] = length;
        for (to, from) in key[at + 1..end].iter_mut().zip(&bytes[at + 1..end]) {
            *to = from.to_ascii_lowercase();
        }
        at = end;
    }
}

/// Finds the OPT record among the additional records. Fails if they are truncated, or if there are
/// two.
fn read_edns(bytes: &[u8], count: u16) -> Result<Option<Edns>, ()> {
    let mut edns = None;
    let mut at = 0;
    for _ in 0..count {
        let record = record_at(bytes, at).ok_or(())?;
        at = record.end;
        if record.kind != TYPE_OPT {
            continue;
        }
        if edns.is_some() || !record.has_root_name {
            return Err(());
        }
        let [_, version, flags, _] = record.ttl.to_be_bytes();
        edns = Some(Edns { size: record.class, version, dnssec: flags & 0x80 != 0 });
    }
    Ok(edns)
}

/// The position of one record in a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordLayout {
    has_root_name: bool,
    pub(crate) kind: u16,
    class: u16,
    pub(crate) ttl: u32,
    pub(crate) ttl_at: usize,
    pub(crate) end: usize,
}

/// Parses the record at `at`, skipping its name.
pub(crate) fn record_at(bytes: &[u8], at: usize) -> Option<RecordLayout> {
    let after = skip_name(bytes, at)?;
    let fixed: &[u8; 10] = bytes.get(after..)?.first_chunk()?;
    let word = |at: usize| u16::from_be_bytes([fixed[at], fixed[at + 1]]);
    let end = after + fixed.len() + usize::from(word(8));
    (end <= bytes.len()).then_some(RecordLayout {
        has_root_name: after == at + 1,
        kind: word(0),
        class: word(2),
        ttl: u32::from_be_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]),
        ttl_at: after + 4,
        end,
    })
}

/// Returns where the name at `at` ends. A pointer ends it, and is not followed.
pub(crate) fn skip_name(bytes: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *bytes.get(at)? {
            0 => return Some(at + 1),
            length @ 1..=LABEL_BYTES_MAX => at += 1 + usize::from(length),
            0xc0.. => return bytes.get(at + 1).map(|_| at + 2),
            _ => return None,
        }
    }
}

const FLAG_RESPONSE: u16 = 0x8000;
const OPCODE_MASK: u16 = 0x7800;
const FLAG_AUTHORITATIVE: u16 = 0x0400;
pub(crate) const FLAG_TRUNCATED: u16 = 0x0200;
pub(crate) const FLAG_RECURSION_DESIRED: u16 = 0x0100;
const FLAG_RECURSION_AVAILABLE: u16 = 0x0080;
/// The client wants to know whether the response was validated (RFC 6840, 5.7).
pub(crate) const FLAG_AUTHENTIC_DATA: u16 = 0x0020;
pub(crate) const FLAG_CHECKING_DISABLED: u16 = 0x0010;

const LABEL_BYTES_MAX: u8 = 63;
const MESSAGE_BYTES_MAX: usize = 65_535;
const OPT_BYTES: usize = 11;
/// An OPT record and a signature.
const ADDITIONAL_MAX: u16 = 4;
