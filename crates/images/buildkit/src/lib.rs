//! A server and a client for BuildKit's protocol, which `docker build`, buildx and Compose speak.
//!
//! A [`BuildBackend`] does the building. A build belongs to its client's calls, and is cancelled
//! when they are dropped.

mod backend;
pub mod client;
mod content;
mod error;
mod files;
mod grpc;
mod method;
mod progress;
mod server;
mod session;

/// The messages of `proto/buildkit`.
#[allow(clippy::all, unreachable_pub)]
pub mod proto {
    include!("generated/buildkit.rs");
}

pub use backend::{Artifact, BuildBackend, BuildInput, BuildJob, Placement, RemoteBuilder};
pub use content::{CACHE_DESCRIPTOR_KEY, IMAGE_DESCRIPTOR_KEY, OUTPUT_STORE};
pub use error::BuildError;
pub use files::SizeLimits;
pub use progress::{BuildProgress, ProgressEvent, Vertex, encode_events, now};
pub use server::BuildkitServer;
pub use session::{ClientSession, FileFilter};

/// `sha256:…` of the bytes.
#[must_use]
pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref()))
}

#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Generates an ID for a build, a session or a record.
#[must_use]
pub fn random_id() -> String {
    let random = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
    hex(&random.expect("the kernel has random numbers once it has started").expose()[..12])
}
