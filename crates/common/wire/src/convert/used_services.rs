//! Converts `Heartbeat.used_services`, which is a list of IDs without any separators.

use bytes::Bytes;
use types::ServiceId;

const ID_BYTES: usize = 16;
/// The managers ignore the rest of a longer list.
pub const USED_SERVICES_BYTES_MAX: usize = 64 * ID_BYTES;

#[must_use]
pub fn used_services_to_wire(services: &[ServiceId]) -> Bytes {
    services.iter().flat_map(|id| id.0.to_bytes()).collect()
}

/// Skips invalid IDs.
pub fn used_services(bytes: &[u8]) -> impl Iterator<Item = ServiceId> {
    bytes.as_chunks::<ID_BYTES>().0.iter().filter_map(|id| ServiceId::from_bytes(id))
}
