//! Runs the administrator's program that creates and removes DNS challenge records.

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;

use crate::IssueError;

const TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Runs `HOOK ACTION _acme-challenge.NAME VALUE`.
pub(crate) async fn run(
    hook: &Path,
    action: &str,
    name: &str,
    value: &str,
) -> Result<(), IssueError> {
    let mut command = Command::new(hook);
    command.args([action, &format!("_acme-challenge.{}", name.trim_start_matches("*.")), value]);
    let result = manager::hook::run(command, TIMEOUT).await;
    result.map_err(|error| IssueError::Other(format!("{} {action}: {error}", hook.display())))
}
