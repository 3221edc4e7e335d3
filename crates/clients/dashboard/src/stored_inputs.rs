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

/// The stack whose last deploy an edit starts from.
#[derive(Deserialize)]
pub(crate) struct LastDeploy {
    stack: String,
}

impl LastDeploy {
    /// A stack that has no record has no inputs, and the CLI then asks for the values.
    pub(crate) async fn fetch(&self, daemon: &Daemon) -> Result<StoredInputs, Fault> {
        let path = format!("/shoal/stacks/{}/inputs", percent_encode(&self.stack));
        match daemon.send(&path, None).await {
            Err(fault) if fault.code == ErrorCode::NotFound => Ok(StoredInputs::default()),
            response => Ok(docker_api::decode_json(response?.body())?),
        }
    }
}
