//! Fuzzing entry points for messages from other nodes. Any input must produce nothing or a value,
//! and a value must round-trip.

use prost::Message as _;
use types::NetworkCheck;

use crate::v1;

/// Decodes arbitrary bytes as a network check result.
#[must_use]
pub fn network_check(bytes: &[u8]) -> Option<NetworkCheck> {
    let check = NetworkCheck::try_from(v1::NetworkCheck::decode(bytes).ok()?).ok()?;
    let again = v1::NetworkCheck::from(&check).encode_to_vec();
    let read = v1::NetworkCheck::decode(&*again).expect("what was written is read");
    assert_eq!(NetworkCheck::try_from(read).as_ref(), Ok(&check));
    Some(check)
}

/// Encodes a result as a seed for the fuzzer.
#[must_use]
pub fn network_check_seed(check: &NetworkCheck) -> Vec<u8> {
    v1::NetworkCheck::from(check).encode_to_vec()
}
