//! Gets the ID token with which a job of GitHub Actions or GitLab proves who it is.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use crate::error::CliError;

const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) enum Job {
    /// GitLab puts the token into the variable that the job names.
    Given(String),
    /// GitHub's runner issues tokens on request.
    Github { url: String, secret: String },
}

#[derive(Deserialize)]
struct GithubResponse {
    value: String,
}

pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl Job {
    pub(super) fn detect() -> Option<Self> {
        variable("SHOAL_ID_TOKEN").map(Self::Given).or_else(|| {
            let url = variable("ACTIONS_ID_TOKEN_REQUEST_URL")?;
            Some(Self::Github { url, secret: variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")? })
        })
    }

    /// No other job has it.
    pub(super) fn secret(&self) -> &str {
        let (Self::Given(secret) | Self::Github { secret, .. }) = self;
        secret
    }

    /// The directory that the runner empties after the job.
    pub(super) fn temporary_dir() -> Option<PathBuf> {
        ["RUNNER_TEMP", "RUNNER_TEMP_PROJECT_DIR"].into_iter().find_map(variable).map(Into::into)
    }

    pub(super) async fn id_token(&self, audience: &str) -> Result<String, CliError> {
        let (url, secret) = match self {
            Self::Given(token) => return Ok(token.trim().to_owned()),
            Self::Github { url, secret } => (url, secret),
        };
        let url = url.parse().map_err(failed)?;
        let client = http_client::for_server(&url).map_err(failed)?;
        let request = client.get(url).query(&[("audience", audience)]).bearer_auth(secret);
        let response = request.timeout(TIMEOUT).send().await.and_then(|it| it.error_for_status());
        let GithubResponse { value } = response.map_err(failed)?.json().await.map_err(failed)?;
        Ok(value)
    }
}

fn failed(error: impl std::error::Error + 'static) -> CliError {
    let error = base::chain(&error);
    CliError::failed(format!("cannot get the job's ID token from GitHub: {error}"))
}
