//! Runs one image build, for `shoal build` and for Compose.

mod progress;
mod request;
mod steps;
mod values;

use std::collections::BTreeMap;

use buildkit::client::Logins;
use buildkit::{BuildError, proto};

use crate::client::Daemon;
use crate::credentials::{self, Credentials};
use crate::error::CliError;

pub(crate) use progress::BuildDisplay;
pub(crate) use request::{Overrides, Request, is_remote};

/// Runs the build and returns the daemon's response. `label` tells builds on one display apart.
pub(crate) async fn run_build(
    daemon: &mut Daemon,
    request: &Request,
    (display, label): (&BuildDisplay, &str),
) -> Result<BTreeMap<String, String>, CliError> {
    let (mut options, _scratch) = request.options()?;
    options.logins = Some(logins());
    options.rejects_lfs_pointers = crate::compose_files::is_git_checkout();
    let (_, stream) = daemon.hijack("/grpc", None).await?;
    let mut show = |event| display.handle_event(label, event);
    tokio::select! {
        biased;
        built = buildkit::client::build(Box::new(stream), options, &mut show) => {
            built.map_err(|failure| failed(failure, display, label))
        }
        never = display.keep_drawing() => match never {},
    }
}

/// The display shows the error in buildx's format, which CI tools recognize.
fn failed(
    BuildError { message, place, .. }: BuildError,
    display: &BuildDisplay,
    label: &str,
) -> CliError {
    let excerpt = place.map(|(source, lines)| source.excerpt(lines)).unwrap_or_default();
    display.end_with(format!("{excerpt}ERROR: failed to build: {message}\n"));
    CliError::failed(if label.is_empty() {
        String::new()
    } else {
        format!("{label} was not built")
    })
}

fn logins() -> Logins {
    let runtime = tokio::runtime::Handle::current();
    Box::new(move |host| {
        let registry = if host == "registry-1.docker.io" { "docker.io" } else { host };
        let found = runtime.block_on(credentials::find(registry));
        let (username, secret) =
            match found.inspect_err(|reason| eprintln!("WARNING: {reason}")).ok()?? {
                Credentials::Password { username, password } => (username, password),
                Credentials::IdentityToken(token) => (String::new(), token),
                Credentials::RegistryToken(_) => {
                    eprintln!(
                        "WARNING: builds cannot use a registry token: pull from {registry} first"
                    );
                    return None;
                }
            };
        Some(proto::Credentials { username, secret })
    })
}
