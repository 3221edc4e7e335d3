//! An HTTP client for image registries, as the OCI distribution specification describes them.
//!
//! [`RegistryClient`] holds a node's registry settings and answers queries that need no local
//! images. A [`RegistrySession`] talks to one repository: it logs in, retries, and transfers
//! manifests and blobs. The crate also defines the documents that registries serve. It writes
//! nothing to disk; pulling and pushing whole images is the job of the `images` crate.

mod auth;
mod cache;
mod client;
mod config;
mod digest;
mod download;
mod error;
mod go_json;
mod lookup;
pub mod manifest;
mod mirror;
pub mod platform;
mod proof;
mod redirect;
mod retry;
mod search;
mod transport;

use interfaces::runtime::RegistryAuth;
use types::ImageName;

use crate::error::invalid;

pub use crate::cache::{DocumentCache, StoredDocuments};
pub use crate::client::upload::{BlobContent, PUSH_STEP};
pub use crate::client::{CHUNKS_MAX, DownloadError, RegistrySession, check_descriptor};
pub use crate::config::{ExecutionConfig, ImageConfig, LAYERS_MAX, RootFs, too_many_layers};
pub use crate::digest::{digest_of, format_digest, is_digest};
pub use crate::error::RegistryError;
pub use crate::lookup::RemoteImage;
pub use crate::mirror::{Mirror, ParseMirrorError};
pub use crate::proof::ManifestChain;
pub use crate::search::SearchResult;

/// The settings with which a node reaches registries.
#[derive(Clone, Debug, Default)]
pub struct RegistryClient {
    /// Registries (`host` or `host:port`) that may use plain HTTP or an unverified certificate.
    pub insecure: Vec<String>,
    /// Mirrors of docker.io, as URLs that [`Mirror`] accepts. They are tried before docker.io.
    pub mirrors: Vec<String>,
    pub documents: DocumentCache,
}

impl RegistryClient {
    /// Opens a session with the repository of `name`. Errors call the image `text`.
    #[must_use]
    pub fn session(
        &self,
        name: &ImageName,
        text: &str,
        auth: Option<RegistryAuth>,
    ) -> RegistrySession {
        RegistrySession::new(name, text, auth, &self.insecure).with_cache(&self.documents)
    }

    /// Opens a session with each mirror that may have the image, in the order to try them.
    #[must_use]
    pub fn mirror_sessions(&self, name: &ImageName, text: &str) -> Vec<RegistrySession> {
        let mirrors = self.mirrors.iter().filter(|_| name.registry == "docker.io");
        mirrors
            .filter_map(|url| url.parse().ok())
            .map(|mirror| RegistrySession::mirrored(name, text, mirror, &self.insecure))
            .map(|session| session.with_cache(&self.documents))
            .collect()
    }
}

/// Parses an image name and fills in its defaults.
pub fn parse_image_name(text: &str) -> Result<ImageName, RegistryError> {
    ImageName::parse(text)
        .map_err(|fault| invalid("image", format!("{}; {}", fault.message, fault.hint)))
}

/// The size limit for a configuration or a manifest.
pub const DOCUMENT_BYTES_MAX: u64 = 8 * 1024 * 1024;
