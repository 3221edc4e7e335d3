//! Converts between protobuf messages and the core types. Every conversion round-trips.
//!
//! An unknown enum value is an error, never a default. Validation beyond that is left to `types`.

/// Implements both conversions for a message whose fields have the same names and types.
macro_rules! same {
    ($type:ident: $($field:ident),+ $(,)?) => {
        impl From<&$type> for crate::v1::$type {
            fn from(value: &$type) -> Self {
                Self { $($field: value.$field.clone()),+ }
            }
        }

        impl From<crate::v1::$type> for $type {
            fn from(value: crate::v1::$type) -> Self {
                Self { $($field: value.$field),+ }
            }
        }
    };
}

mod cluster;
mod container;
mod csi;
mod delivery;
mod encryption;
mod failed_requests;
mod fault;
mod floating_ip;
mod image;
mod load;
mod local_network;
mod network;
mod network_check;
mod network_map;
mod node;
mod plugin;
mod port_access;
mod secret_or_config;
mod service;
mod site;
mod slot_data;
mod spec;
mod task;
mod used_services;
mod volume;
mod volume_job;
mod web;
mod writable_data;

pub(crate) use node::role;
pub(crate) use secret_or_config::secret_or_config_kind;
pub(crate) use task::state;

pub use failed_requests::failed_requests;
pub use fault::{ERROR_KEY, fault_to_status, status_to_fault};
pub use floating_ip::{floating_orders, floating_reports};
pub use network_check::bad_paths;
pub use port_access::{port_access, port_access_to_wire};
pub use used_services::{USED_SERVICES_BYTES_MAX, used_services, used_services_to_wire};
pub use web::{web_changes_from_wire, web_changes_to_wire};

use std::collections::BTreeMap;

use base::Id;
use types::{ErrorCode, Fault, ObjectMeta, ResourceClaims};

use crate::v1;

/// The error for an invalid message, whose sender is newer or broken.
fn malformed(field: &str, message: impl Into<String>) -> Fault {
    Fault { field: field.into(), ..Fault::new(ErrorCode::Invalid, message) }
}

/// Decodes a 16-byte ID. The error names `field`.
pub fn id<T: From<Id>>(bytes: &[u8], field: &str) -> Result<T, Fault> {
    Id::from_bytes(bytes).map(T::from).ok_or_else(|| malformed(field, "is not a valid ID"))
}

/// Decodes an ID, where empty bytes mean none.
///
/// # Errors
/// Names `field` when there are bytes that are no identity.
pub fn optional_id<T: From<Id>>(bytes: &[u8], field: &str) -> Result<Option<T>, Fault> {
    if bytes.is_empty() { Ok(None) } else { id(bytes, field).map(Some) }
}

/// Decodes a list of IDs.
///
/// # Errors
/// Names `field` when one of them is none.
pub fn ids<T: From<Id>>(list: &[bytes::Bytes], field: &str) -> Result<Vec<T>, Fault> {
    list.iter().map(|bytes| id(bytes, field)).collect()
}

/// Unwraps a message field that must be present.
fn required<T>(message: Option<T>, field: &str) -> Result<T, Fault> {
    message.ok_or_else(|| malformed(field, "is missing"))
}

fn all<A, B: TryFrom<A, Error = Fault>>(list: Vec<A>) -> Result<Vec<B>, Fault> {
    list.into_iter().map(B::try_from).collect()
}

/// Decodes the bytes of an address, where empty bytes mean none.
fn octets<const N: usize>(bytes: &[u8], field: &str) -> Result<Option<[u8; N]>, Fault> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let octets = bytes.try_into();
    octets.map(Some).map_err(|_| malformed(field, format!("an address must be {N} bytes")))
}

fn unknown(field: &str, number: i32) -> Fault {
    malformed(field, format!("value {number} is not known to this version"))
}

/// Names of resources, by their kind.
#[must_use]
pub fn names_to_wire(names: &ResourceClaims) -> BTreeMap<String, v1::Names> {
    names.iter().map(|(kind, names)| (kind.clone(), v1::Names { names: names.clone() })).collect()
}

#[must_use]
pub fn names_from_wire(names: BTreeMap<String, v1::Names>) -> ResourceClaims {
    names.into_iter().map(|(kind, names)| (kind, names.names)).collect()
}

impl From<ObjectMeta> for v1::Meta {
    fn from(meta: ObjectMeta) -> Self {
        Self {
            created_at: meta.created.0,
            updated_at: meta.updated.0,
            version: meta.version,
            spec_version: meta.spec_version,
        }
    }
}

impl From<v1::Meta> for ObjectMeta {
    fn from(meta: v1::Meta) -> Self {
        Self {
            created: base::Timestamp(meta.created_at),
            updated: base::Timestamp(meta.updated_at),
            version: meta.version,
            spec_version: meta.spec_version,
        }
    }
}
