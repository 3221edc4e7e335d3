//! A fuzz target for the bytes that the HTTP proxy reads before hyper does.

use webd::proxy_protocol::parse;
use webd::target_escaper::TargetEscaper;

pub(crate) const SEEDS: [&str; 3] = [
    "PROXY TCP6 2001:db8::1 ::1 1 443\r\nGET",
    "\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0caaaabbbbccddGET",
    "PUT /<?\" HTTP/1.1\r\nContent-Length: 3\r\n\r\na <GET /> HTTP/1.1\r\nUpgrade: a\r\n\r\n",
];

/// The results must not depend on how the bytes are split into packets.
pub(crate) fn stream(bytes: &[u8]) {
    if let Ok(Some(header)) = parse(bytes) {
        assert_eq!(parse(&bytes[..header.length]), Ok(Some(header)));
        assert_eq!(parse(&bytes[..header.length - 1]), Ok(None));
    }

    let escaped = |size: usize| {
        let mut escaper = TargetEscaper::default();
        let escape = |piece: &[u8]| escaper.escape(piece).unwrap_or_else(|| piece.to_vec());
        bytes.chunks(size).flat_map(escape).collect::<Vec<u8>>()
    };
    assert_eq!(escaped(7), escaped(bytes.len() + 1));
}
