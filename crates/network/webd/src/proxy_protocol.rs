//! Reads the PROXY protocol's header, with which a TCP load balancer names its client.

use std::io;
use std::net::IpAddr;

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

const V1_SIGNATURE: &[u8] = b"PROXY ";
const V1_BYTES_MAX: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const V2_FIXED_BYTES: usize = 16;
const V2_BYTES_MAX: usize = 4 << 10;
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;
/// The highest address family, Unix sockets, and the highest transport, datagrams.
const FAMILY_MAX: u8 = 3;
const TRANSPORT_MAX: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub length: usize,
    /// `None` for the load balancer's own connections, such as health checks, and for clients
    /// that didn't use TCP.
    pub client: Option<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("it is missing; send it, or remove this address from proxy_protocol_from")]
    Missing,
    #[error("it is malformed")]
    Malformed,
    #[error("it is too long")]
    TooLong,
}

/// Parses the start of a connection. Returns `None` if the header is incomplete.
///
/// # Errors
/// Fails unless the bytes start with a header of version 1 or 2.
pub fn parse(bytes: &[u8]) -> Result<Option<Header>, HeaderError> {
    let fits = |signature: &[u8]| bytes.starts_with(signature) || signature.starts_with(bytes);
    if fits(V2_SIGNATURE) {
        return parse_v2(bytes);
    }
    if !fits(V1_SIGNATURE) {
        return Err(HeaderError::Missing);
    }

    match bytes.iter().take(V1_BYTES_MAX).position(|byte| *byte == b'\n') {
        Some(end) => parse_v1(&bytes[..=end]).map(Some).ok_or(HeaderError::Malformed),
        None if bytes.len() < V1_BYTES_MAX => Ok(None),
        None => Err(HeaderError::TooLong),
    }
}

fn parse_v1(line: &[u8]) -> Option<Header> {
    let words: Vec<_> = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?.split(' ').collect();
    let is_port = |text: &str| !text.starts_with('+') && text.parse::<u16>().is_ok();
    let client = match words[..] {
        [_, "UNKNOWN", ..] => None,
        [_, family @ ("TCP4" | "TCP6"), source, target, from, to]
            if is_port(from) && is_port(to) =>
        {
            let is_v4 = family == "TCP4";
            let address =
                |text: &str| text.parse::<IpAddr>().ok().filter(|it| it.is_ipv4() == is_v4);
            Some(address(target).and(address(source))?.to_canonical())
        }
        _ => return None,
    };
    Some(Header { length: line.len(), client })
}

fn parse_v2(bytes: &[u8]) -> Result<Option<Header>, HeaderError> {
    let Some(&[.., command, family, high, low]) = bytes.first_chunk::<V2_FIXED_BYTES>() else {
        return Ok(None);
    };
    let length = V2_FIXED_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if length > V2_BYTES_MAX {
        return Err(HeaderError::TooLong);
    }
    let Some(rest) = bytes.get(V2_FIXED_BYTES..length) else { return Ok(None) };

    // Two addresses and two ports come first. The optional fields after them are skipped.
    let client = match (command, family, rest.len()) {
        (V2_LOCAL, ..) => None,
        (V2_PROXY, TCP_OVER_IPV4, 12..) => rest.first_chunk::<4>().copied().map(IpAddr::from),
        (V2_PROXY, TCP_OVER_IPV6, 36..) => rest.first_chunk::<16>().copied().map(IpAddr::from),
        (V2_PROXY, TCP_OVER_IPV4 | TCP_OVER_IPV6, _) => return Err(HeaderError::Malformed),
        // Section 2.2 of the protocol treats a valid but unsupported family as unspecified.
        (V2_PROXY, ..) if family >> 4 <= FAMILY_MAX && family & 0xf <= TRANSPORT_MAX => None,
        _ => return Err(HeaderError::Malformed),
    };
    Ok(Some(Header { length, client: client.map(|it| it.to_canonical()) }))
}

/// Takes the header off the stream, and nothing after it.
pub(crate) async fn read(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut bytes = vec![0; V2_BYTES_MAX];
    let mut taken = 0;
    loop {
        let seen = taken + stream.peek(&mut bytes[taken..]).await?;
        if seen == taken {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let header = parse(&bytes[..seen]).map_err(io::Error::other)?;
        let end = header.map_or(seen, |it| it.length);
        taken += stream.read_exact(&mut bytes[taken..end]).await?;
        if let Some(header) = header {
            return Ok(header.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, family: u8, length: u16) -> Vec<u8> {
        let mut bytes = V2_SIGNATURE.to_vec();
        bytes.extend([command, family]);
        bytes.extend(length.to_be_bytes());
        bytes.resize(V2_FIXED_BYTES + usize::from(length), 1);
        bytes
    }

    #[test]
    fn a_header_is_read_once_it_is_complete() {
        for (mut bytes, client) in [
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 80\r\n".to_vec(), "192.0.2.1"),
            (b"PROXY TCP6 ::ffff:192.0.2.1 ::1 1 80\r\n".to_vec(), "192.0.2.1"),
            (b"PROXY UNKNOWN\r\n".to_vec(), ""),
            (v2(V2_PROXY, TCP_OVER_IPV4, 99), "1.1.1.1"),
            (v2(V2_PROXY, TCP_OVER_IPV6, 36), "101:101:101:101:101:101:101:101"),
            (v2(V2_LOCAL, TCP_OVER_IPV4, 12), ""),
            (v2(V2_PROXY, 0x00, 0), ""),
            (v2(V2_PROXY, 0x12, 12), ""),
            (v2(V2_PROXY, 0x31, 216), ""),
        ] {
            let length = bytes.len();
            assert!((0..length).all(|end| parse(&bytes[..end]) == Ok(None)));
            bytes.extend(b"GET /\r\n");
            assert_eq!(parse(&bytes), Ok(Some(Header { length, client: client.parse().ok() })));
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        assert_eq!(parse(b"POST"), Err(HeaderError::Missing));
        assert_eq!(parse(b"PROXY TCP4 ::1 ::1 1 2\r\n"), Err(HeaderError::Malformed));
        assert_eq!(parse(&v2(V2_PROXY, TCP_OVER_IPV6, 35)), Err(HeaderError::Malformed));
        assert_eq!(parse(&v2(V2_PROXY, 0x41, 216)), Err(HeaderError::Malformed));
        assert_eq!(parse(&v2(V2_PROXY, 0x13, 216)), Err(HeaderError::Malformed));
        assert_eq!(parse(&v2(V2_LOCAL, 0, 5_000)), Err(HeaderError::TooLong));
        assert_eq!(parse(&V1_SIGNATURE.repeat(20)), Err(HeaderError::TooLong));
    }
}
