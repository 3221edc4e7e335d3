//! Resolves an image tag to a digest once, so that all nodes run the same image.
//!
//! If the registry doesn't respond, the service is still created, with a warning.

use std::time::Duration;

use docker_api::object::{Distribution, Image, SharedImageSummary, familiar_name};
use docker_api::percent_encode;
use http::{HeaderValue, Method};
use types::{FaultCause, ImageName, ImageOrigin};

use super::image::login;
use crate::args::service_options::Common;
use crate::client::{Daemon, REGISTRY_LOGIN, request};
use crate::error::CliError;

/// Adds the digest to `image`, as the Docker CLI does. Returns the credentials that nodes need, if
/// they are to be sent along.
pub(super) async fn pin(
    daemon: &mut Daemon,
    image: &mut String,
    options: &Common,
) -> Result<Option<HeaderValue>, CliError> {
    // The daemon reports an invalid name when it validates the spec.
    if ImageName::parse(image).is_err() {
        return Ok(None);
    }
    let login = login(image).await?;
    if !options.no_resolve_image
        && let Some(pinned) = resolve(daemon, image, login.as_ref()).await
    {
        *image = pinned;
    }
    Ok(login.filter(|_| options.with_registry_auth))
}

/// The image with its digest; `None` if it needs none, or the registry does not say.
pub(super) async fn resolve(
    daemon: &mut Daemon,
    image: &str,
    login: Option<&HeaderValue>,
) -> Option<String> {
    let name = ImageName::parse(image).ok()?;
    if name.digest.is_some() {
        return None;
    }
    let shared = daemon
        .get::<SharedImageSummary>(&format!("/shoal/images/{}/json", percent_encode(image)))
        .await;
    let is_built = shared.as_ref().is_ok_and(|shared| shared.origin == Some(ImageOrigin::Built));
    if !is_built && is_loaded(daemon, image).await {
        return None;
    }
    let digest = look_up(daemon, image, login).await;
    if digest == Err(LookupError::TagMissing) && shared.is_err() {
        eprintln!(
            "image {image} doesn't exist in its registry, so only nodes that already have it can \
             run it\n"
        );
    } else if digest.is_err() && shared.is_err() {
        eprintln!(
            "image {image} could not be accessed on a registry to record\nits digest. Each node \
             will access {image} independently,\npossibly leading to different nodes running \
             different\nversions of the image.\n"
        );
    }
    Some(format!("{}@{}", familiar_name(&name.to_string()), digest.ok()?))
}

/// `true` if the node has the image from an archive: then it was meant to need no registry.
async fn is_loaded(daemon: &mut Daemon, image: &str) -> bool {
    let known = daemon.get::<Image>(&format!("/images/{}/json", percent_encode(image))).await;
    known.is_ok_and(|known| known.repo_digests.iter().all(|name| name.ends_with(&known.id)))
}

#[derive(PartialEq, Eq)]
pub(super) enum LookupError {
    /// The registry says that it doesn't have the image.
    TagMissing,
    /// The registry wants other credentials, and doesn't reveal whether it has the image.
    Denied,
    NoAnswer,
}

pub(super) async fn look_up(
    daemon: &mut Daemon,
    image: &str,
    login: Option<&HeaderValue>,
) -> Result<String, LookupError> {
    let path = format!("/distribution/{}/json", percent_encode(image));
    let mut requested = request(Method::GET, &path, docker_api::Body::default())
        .map_err(|_| LookupError::NoAnswer)?;
    if let Some(login) = login {
        requested.headers_mut().insert(REGISTRY_LOGIN, login.clone());
    }
    // On a connection of its own, which is given up with the question.
    let mut beside = daemon.parallel().await;
    let daemon = beside.as_mut().unwrap_or(daemon);
    let responded = async {
        let found: Distribution = crate::client::read_json(daemon.send(requested).await?).await?;
        Ok::<_, CliError>(found.descriptor.digest)
    };
    match tokio::time::timeout(REGISTRY_TIMEOUT, responded).await {
        Ok(Ok(digest)) if !digest.is_empty() => Ok(digest),
        Ok(Err(error)) if error.cause == FaultCause::TagMissing => Err(LookupError::TagMissing),
        Ok(Err(error)) if error.cause == FaultCause::ImageMissing => Err(LookupError::Denied),
        _ => Err(LookupError::NoAnswer),
    }
}

/// Allows for a slow link and a login.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);
