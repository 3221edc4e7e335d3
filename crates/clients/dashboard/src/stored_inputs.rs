//! Fetches the directory, variables and env files of a stack's last deploy, so that an edit doesn't
//! need them again.
//!
//! The values go from the API to the CLI's standard input, both with the user's own permissions,
//! and never to the browser.

use docker_api::object::StoredInputs;
use docker_api::percent_encode;
use serde::Deserialize;
use types::{ErrorCode, Fault};

use crate::daemon::Daemon;
use crate::output::HiddenValue;

/// The stack whose last deploy an edit starts from.
#[derive(Deserialize)]
pub(crate) struct LastDeploy {
    stack: String,
}

pub(crate) struct KeptInputs {
    pub(crate) stored: StoredInputs,
    /// The values that the command's output must not show.
    pub(crate) hidden: Vec<HiddenValue>,
}

impl LastDeploy {
    pub(crate) async fn fetch(&self, daemon: &Daemon) -> Result<KeptInputs, Fault> {
        let stored = self.inputs(daemon, "").await?;
        // After a failed deploy, a preview also shows the values of the one before.
        let previous = self.inputs(daemon, "?previous=1").await?;

        let mut hidden = Vec::from_iter([&previous, &stored].into_iter().flat_map(values));
        // Hiding a value such as `shop` would make every name in the output unreadable.
        hidden.retain(|it| !self.stack.contains(&it.value));
        Ok(KeptInputs { stored, hidden })
    }

    /// A leader of an older release has none, and the CLI then asks for the values.
    async fn inputs(&self, daemon: &Daemon, query: &str) -> Result<StoredInputs, Fault> {
        let path = format!("/shoal/stacks/{}/inputs{query}", percent_encode(&self.stack));
        match daemon.send(&path, None).await {
            Err(fault) if fault.code == ErrorCode::NotFound => Ok(StoredInputs::default()),
            response => Ok(docker_api::decode_json(response?.body())?),
        }
    }
}

/// The variables that the Compose files can refer to. Other env files only reach a service's
/// environment, whose values the output never shows.
fn values(stored: &StoredInputs) -> Vec<HiddenValue> {
    let files =
        stored.inputs.files.iter().filter(|(name, _)| name.rsplit('/').next() == Some(".env"));
    let lines = files.flat_map(|(_, text)| text.0.lines());
    let in_files = lines.filter_map(|line| line.split_once('='));
    let in_files =
        in_files.map(|(name, value)| (name.trim(), value.trim_matches([' ', '"', '\''])));

    let variables = stored.inputs.variables.iter().map(|(name, it)| (name.as_str(), it.0.as_str()));
    let hide = |(name, value): (&str, &str)| HiddenValue { name: name.into(), value: value.into() };
    in_files.chain(variables).map(hide).collect()
}
