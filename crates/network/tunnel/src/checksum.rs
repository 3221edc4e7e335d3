//! Computes the internet checksum (RFC 1071).
//!
//! Sums are kept in native byte order, so a folded sum can be stored without swapping.

/// Sums 16-bit words. An odd last byte is padded with a zero.
pub(crate) fn sum(bytes: &[u8]) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() >= WIDE_BYTES_MIN && std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: the CPU has the features that the function is compiled for.
        return unsafe { sum_wide(bytes) };
    }
    sum_by_four(bytes)
}

/// The same with 32-byte registers, which the compiler uses once the CPU feature is enabled.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn sum_wide(bytes: &[u8]) -> u64 {
    sum_by_four(bytes)
}

/// Inlined, so that it is compiled with its caller's CPU features.
#[inline(always)]
fn sum_by_four(bytes: &[u8]) -> u64 {
    let (blocks, rest) = bytes.as_chunks();
    let mut total: u64 = 0;
    for block in blocks {
        total += u64::from(u32::from_ne_bytes(*block));
    }
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    total + u64::from(u32::from_ne_bytes(last))
}

/// Sums the pseudo header: the addresses as they appear in the IP header, the protocol and the
/// length.
pub(crate) fn pseudo_header(addresses: &[u8], protocol: u8, length: usize) -> u64 {
    let length = u32::try_from(length).unwrap_or(u32::MAX);
    sum(addresses) + sum(&[0, protocol]) + u64::from(length.to_be())
}

/// Folds a sum to 16 bits, without inverting it.
pub(crate) fn fold(mut total: u64) -> u16 {
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    total as u16
}

/// Converts a sum into the bytes that are stored in a checksum field.
pub(crate) fn field(total: u64) -> [u8; 2] {
    (!fold(total)).to_ne_bytes()
}

/// The same for UDP, where zero would mean that there is no checksum.
pub(crate) fn udp_field(total: u64) -> [u8; 2] {
    match field(total) {
        [0, 0] => [0xff, 0xff],
        bytes => bytes,
    }
}

/// Returns `true` if the checksum in `bytes` is correct, given the sum of the pseudo header.
pub(crate) fn is_valid(pseudo: u64, bytes: &[u8]) -> bool {
    fold(pseudo + sum(bytes)) == 0xffff
}

/// From this length on, wide registers are worth their setup cost.
#[cfg(target_arch = "x86_64")]
const WIDE_BYTES_MIN: usize = 128;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Sums word by word, as RFC 1071 describes it.
    fn plain(bytes: &[u8]) -> u16 {
        let mut total = 0_u32;
        for pair in bytes.chunks(2) {
            let word = [pair[0], pair.get(1).copied().unwrap_or(0)];
            total += u32::from(u16::from_be_bytes(word));
            total = (total & 0xffff) + (total >> 16);
        }
        total as u16
    }

    proptest! {
        #[test]
        fn the_sum_matches_rfc_1071(bytes in prop::collection::vec(any::<u8>(), 0..3000)) {
            prop_assert_eq!(u16::from_be(fold(sum(&bytes))), plain(&bytes));
            prop_assert_eq!(sum(&bytes), sum_by_four(&bytes));
            let field = field(sum(&bytes));
            if bytes.len() % 2 == 0 {
                let whole = [bytes.as_slice(), &field].concat();
                prop_assert!(is_valid(0, &whole) || bytes.iter().all(|byte| *byte == 0));
            }
        }
    }

    #[test]
    fn the_example_of_rfc_1071() {
        let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(fold(sum(&bytes)).to_ne_bytes(), [0xdd, 0xf2]);
        assert_eq!(udp_field(sum(&[0xff, 0xff])), [0xff, 0xff]);
    }

    #[test]
    fn a_pseudo_header_is_addresses_protocol_and_length() {
        let addresses = [10, 0, 0, 1, 10, 0, 0, 2];
        let spelled = [addresses.as_slice(), &[0, 17, 0, 8]].concat();
        assert_eq!(fold(pseudo_header(&addresses, 17, 8)), fold(sum(&spelled)));
    }
}
