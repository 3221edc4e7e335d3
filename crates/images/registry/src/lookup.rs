//! Questions to a registry that pull nothing.
//!
//! Owns: what it has under a name, and whether it takes a login.
//! Does not know: this node's images. Invariant: a login is sent only to the registry that was
//! named.

use interfaces::runtime::{RegistryAuth, RuntimeError};
use interfaces::runtime_errors::refused;

use super::ImageConfig;
use super::login::{LoginError, check};
use super::manifest::{Manifest, ManifestIndex};
use super::proof::ManifestChain;
use super::pull::{Ways, is_index};
use super::reach::ways;
use super::reference::parse_name;
use super::session::Session;
use crate::facts::RemoteImage;

/// Returns the registry's descriptor of an image, without pulling the image.
pub(crate) async fn look_up(
    reference: &str,
    auth: Option<RegistryAuth>,
    ways: &Ways<'_>,
) -> Result<RemoteImage, RuntimeError> {
    let name = parse_name(reference)?;
    for session in ways.mirrors(&name, reference) {
        if let Ok(found) = ask(&session).await {
            return Ok(found);
        }
    }
    // Somebody waits, who can go on without.
    let mut session = Session::new(&name, reference, auth, ways.insecure);
    session.retries = 0;
    ask(&session).await
}

/// Returns the configuration of an image's variant for this machine.
pub(crate) async fn config(
    reference: &str,
    auth: Option<RegistryAuth>,
    ways: &Ways<'_>,
) -> Result<Vec<u8>, RuntimeError> {
    let name = parse_name(reference)?;
    let fetch = |session: Session| async move {
        session.document(&session.manifest().await?.0.config).await
    };
    for session in ways.mirrors(&name, reference) {
        if let Ok(found) = fetch(session).await {
            return Ok(found);
        }
    }
    fetch(Session::new(&name, reference, auth, ways.insecure)).await
}

/// Returns the manifests that lead from a reference to its image for this machine.
pub(crate) async fn manifests(
    reference: &str,
    auth: Option<RegistryAuth>,
    ways: &Ways<'_>,
) -> Result<ManifestChain, RuntimeError> {
    let name = parse_name(reference)?;
    for session in ways.mirrors(&name, reference) {
        if let Ok((_, _, chain)) = session.manifest().await {
            return Ok(chain);
        }
    }
    let mut session = Session::new(&name, reference, auth, ways.insecure);
    session.retries = 0;
    Ok(session.manifest().await?.2)
}

async fn ask(session: &Session) -> Result<RemoteImage, RuntimeError> {
    let (bytes, digest) = session.manifest_bytes(&session.reference).await?;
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
        let config = ImageConfig::parse(&session.document(&manifest.config).await?)?;
        vec![(config.architecture, config.os)]
    };
    Ok(RemoteImage { media_type, digest, size, platforms })
}

/// Checks that a registry, named as docker's clients name it, accepts these credentials.
pub(crate) async fn check_login(
    registry: &str,
    auth: &RegistryAuth,
    insecure: &[String],
) -> Result<(), RuntimeError> {
    let host = api_host(registry);
    let checked = check(host, &ways(host, insecure).await, auth).await;
    checked.map_err(|error| login_failed(host, error))
}

/// The host that answers for a registry's name or address.
pub(super) fn api_host(registry: &str) -> &str {
    let host = registry.trim_start_matches("https://").trim_start_matches("http://");
    match host.split('/').next().unwrap_or_default() {
        "" | "docker.io" => "index.docker.io",
        host => host,
    }
}

pub(super) fn login_failed(host: &str, error: LoginError) -> RuntimeError {
    match error {
        LoginError::Denied(words) => {
            refused("log in to the registry", format!("{host}: unauthorized: {words}"))
        }
        LoginError::Later { error, .. } | LoginError::Final(error) => error,
    }
}
