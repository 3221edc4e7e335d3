//! The protobuf messages generated from `proto/`, and their conversions to and from the core types.
//!
//! A message that can't be converted is rejected with the path of the field.

/// Code that `cargo xtask codegen` generates from `proto/`, in the modules that its paths expect.
#[allow(clippy::all, clippy::pedantic, unreachable_pub, missing_docs, rust_2018_idioms)]
mod generated {
    pub mod v1 {
        include!("generated/shoal.v1.rs");
    }
    pub mod agent {
        pub mod v1 {
            include!("generated/shoal.agent.v1.rs");
        }
    }
    pub mod raft {
        pub mod v1 {
            include!("generated/shoal.raft.v1.rs");
        }
    }
    pub mod store {
        pub mod v1 {
            include!("generated/shoal.store.v1.rs");
        }
    }
}

mod convert;
pub mod fuzzing;
mod log;

pub use convert::{
    ERROR_KEY, USED_SERVICES_BYTES_MAX, bad_paths, failed_requests, fault_to_status,
    floating_orders, floating_reports, id, ids, names_from_wire, names_to_wire, optional_id,
    port_access, port_access_to_wire, status_to_fault, used_services, used_services_to_wire,
    web_changes_from_wire, web_changes_to_wire,
};
pub use generated::agent::v1 as agent_v1;
pub use generated::raft::v1 as raft_v1;
pub use generated::store::v1 as store_v1;
pub use generated::v1;
pub use log::{
    FORMAT, RECORD_BYTES_MAX, StorageFormatError, decode_proposal, decode_snapshot,
    encode_proposal, encode_snapshot,
};

/// The version of the node protocol that this build speaks.
pub const PROTOCOL_VERSION: u32 = 1;
/// The gRPC header that ties a stream of heartbeats to its session.
pub const SESSION_HEADER: &str = "shoal-session";
/// The kind number of registry credentials among the secrets and configs that a node is sent. The
/// others are those of [`types::SecretOrConfigKind`].
pub const REGISTRY_LOGIN_KIND: u32 = 3;
/// The largest message between nodes. Larger sets are split across several.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Bytes that a service's spec takes in a message.
#[must_use]
pub fn service_spec_bytes(spec: &types::ServiceSpec) -> usize {
    prost::Message::encoded_len(&v1::ServiceSpec::from(spec))
}

/// Encodes an ID for a message.
#[must_use]
pub fn id_bytes(id: base::Id) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(&id.to_bytes())
}
