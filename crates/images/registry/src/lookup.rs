//! Queries a registry without pulling anything: manifests, configurations and login checks.
//!
//! Credentials are sent only to the registry that was named, never to a mirror.

use futures::future::BoxFuture;
use interfaces::runtime::RegistryAuth;

use crate::ImageConfig;
use crate::RegistryClient;
use crate::auth::{LoginError, check_credentials};
use crate::client::RegistrySession;
use crate::error::RegistryError;
use crate::manifest::{Manifest, ManifestIndex, is_index};
use crate::parse_image_name;
use crate::proof::ManifestChain;
use crate::transport::route_to;

/// The descriptor and the platforms of an image in a registry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteImage {
    pub media_type: String,
    pub digest: String,
    pub size: u64,
    /// The architecture and operating system of each variant.
    pub platforms: Vec<(String, String)>,
}

impl RegistryClient {
    /// Returns the digest that a tag points to. It uses `HEAD`, which Docker Hub doesn't count as a
    /// pull, and skips the mirrors, which may be behind.
    pub fn tag_digest<'a>(
        &'a self,
        reference: &'a str,
        auth: Option<RegistryAuth>,
    ) -> BoxFuture<'a, Result<String, RegistryError>> {
        Box::pin(async move {
            let mut session = self.session(&parse_image_name(reference)?, reference, auth);
            session.retries = 0;
            match session.head_digest().await? {
                Some(digest) => Ok(digest),
                None => Ok(session.manifest_bytes(&session.reference).await?.1),
            }
        })
    }

    /// Returns the registry's descriptor of an image, without pulling the image.
    pub fn look_up<'a>(
        &'a self,
        reference: &'a str,
        auth: Option<RegistryAuth>,
    ) -> BoxFuture<'a, Result<RemoteImage, RegistryError>> {
        Box::pin(async move {
            let name = parse_image_name(reference)?;
            for session in self.mirror_sessions(&name, reference) {
                if let Ok(found) = describe(&session).await {
                    return Ok(found);
                }
            }
            // The caller is waiting, and can continue without the result.
            let mut session = self.session(&name, reference, auth);
            session.retries = 0;
            describe(&session).await
        })
    }

    /// Returns the configuration of an image's variant for a platform, or else for this machine.
    pub fn fetch_config<'a>(
        &'a self,
        reference: &'a str,
        platform: Option<&'a crate::manifest::Platform>,
        auth: Option<RegistryAuth>,
    ) -> BoxFuture<'a, Result<Vec<u8>, RegistryError>> {
        Box::pin(async move {
            let name = parse_image_name(reference)?;
            let fetch = |session: RegistrySession| async move {
                let session = session.for_platform(platform.cloned());
                session.fetch_document(&session.manifest().await?.0.config).await
            };
            for session in self.mirror_sessions(&name, reference) {
                if let Ok(found) = fetch(session).await {
                    return Ok(found);
                }
            }
            fetch(self.session(&name, reference, auth)).await
        })
    }

    /// Returns the manifests that lead from a reference to its image for this machine.
    pub fn fetch_manifests<'a>(
        &'a self,
        reference: &'a str,
        auth: Option<RegistryAuth>,
    ) -> BoxFuture<'a, Result<ManifestChain, RegistryError>> {
        Box::pin(async move {
            let name = parse_image_name(reference)?;
            for session in self.mirror_sessions(&name, reference) {
                if let Ok((_, _, chain)) = session.manifest().await {
                    return Ok(chain);
                }
            }
            let mut session = self.session(&name, reference, auth);
            session.retries = 0;
            Ok(session.manifest().await?.2)
        })
    }

    /// Checks that a registry accepts these credentials. `registry` is a name or a URL, as Docker's
    /// clients send it.
    pub fn check_login<'a>(
        &'a self,
        registry: &'a str,
        auth: &'a RegistryAuth,
    ) -> BoxFuture<'a, Result<(), RegistryError>> {
        Box::pin(async move {
            let host = api_host(registry);
            let checked =
                check_credentials(host, &route_to(host, &self.insecure).await, auth).await;
            checked.map_err(|error| login_failed(host, error))
        })
    }
}

async fn describe(session: &RegistrySession) -> Result<RemoteImage, RegistryError> {
    let (bytes, digest) = session.resolve().await?;
    let size = bytes.len() as u64;
    let media_type = |value: serde_json::Value| {
        value.get("mediaType").and_then(|kind| kind.as_str()).unwrap_or_default().to_owned()
    };
    let media_type = media_type(session.parse(&bytes)?);
    let platforms = if is_index(&bytes) {
        let index: ManifestIndex = session.parse(&bytes)?;
        let all = index.manifests.into_iter().filter_map(|entry| entry.platform);
        all.map(|platform| (platform.architecture, platform.os)).collect()
    } else {
        let manifest: Manifest = session.parse(&bytes)?;
        let config =
            ImageConfig::parse_any_depth(&session.fetch_document(&manifest.config).await?)?;
        vec![(config.architecture, config.os)]
    };
    Ok(RemoteImage { media_type, digest, size, platforms })
}

/// Returns the host that serves the API for a registry's name or URL.
pub(crate) fn api_host(registry: &str) -> &str {
    let host = registry.trim_start_matches("https://").trim_start_matches("http://");
    match host.split('/').next().unwrap_or_default() {
        // Firewalls that follow Docker's allow list let only this host through.
        "" | "docker.io" | "index.docker.io" => "registry-1.docker.io",
        host => host,
    }
}

pub(crate) fn login_failed(host: &str, error: LoginError) -> RegistryError {
    match error {
        LoginError::Denied(message) => {
            let problem = format!("{host}: unauthorized: {message}");
            RegistryError::LoginRejected { step: crate::auth::LOGIN_STEP, problem }
        }
        LoginError::Temporary { error, .. } | LoginError::Final(error) => error,
    }
}
