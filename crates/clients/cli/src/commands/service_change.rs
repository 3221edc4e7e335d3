//! Reads a service's spec, modifies it and writes it back. It starts over after a conflict.

use docker_api::object::Created;
use http::HeaderValue;
use types::{ErrorCode, ServiceSpec};

use super::preview::{self, DryRun};
use super::service::{find, resolve_secret_ids, warn};
use super::swarm::ATTEMPTS_MAX;
use crate::client::Daemon;
use crate::error::CliError;

#[derive(Default)]
pub(super) struct ChangeOptions<'a> {
    pub login: Option<&'a HeaderValue>,
    /// Without a version, a conflict is retried.
    pub version: Option<u64>,
    pub is_scale: bool,
    /// The command must not resume a paused update, as sending the same spec again would.
    pub keeps_pause: bool,
    pub dry_run: DryRun,
}

/// Changes a service's spec, and returns its ID.
pub(super) async fn change(
    daemon: &mut Daemon,
    name: &str,
    edit: impl Fn(&mut ServiceSpec) -> Result<(), CliError>,
    ChangeOptions { login, version, is_scale, keeps_pause, dry_run }: ChangeOptions<'_>,
) -> Result<String, CliError> {
    // Like Docker's CLI, only a scale leaves this out. That is how the daemon knows to start an
    // imported service that had completed.
    let credentials = if is_scale { "" } else { "&registryAuthFrom=spec" };

    let mut attempt = 1;
    loop {
        let service = find(daemon, name).await?;
        let mut spec = ServiceSpec::clone(&service.spec);
        edit(&mut spec)?;
        let is_paused =
            service.update_status.as_ref().is_some_and(|it| it.state.ends_with("paused"));
        if keeps_pause && is_paused && spec == *service.spec {
            return Ok(service.id);
        }

        resolve_secret_ids(daemon, &mut spec).await?;
        let index = version.unwrap_or(service.version.index);
        let path = format!("/services/{}/update?version={index}{credentials}", service.id);
        if dry_run.is_set {
            return preview::post(daemon, &path, &spec).await.map(|()| service.id);
        }
        match daemon.post_with_login::<Created>(&path, &spec, login).await {
            Ok(response) => {
                warn(&response.warnings.unwrap_or_default());
                return Ok(service.id);
            }
            Err(error) if version.is_some() => return Err(error),
            Err(error) if error.code == Some(ErrorCode::OutOfDate) && attempt < ATTEMPTS_MAX => {
                attempt += 1;
            }
            Err(error) => return Err(error),
        }
    }
}
