//! Waits, with a progress line, until all nodes have applied a cluster-wide change.
//!
//! On a timeout or Ctrl-C the change continues in the background. A timeout names the nodes that
//! are late.

use std::time::{Duration, Instant};

use super::print_line;
use crate::error::CliError;
use crate::output::status::{StatusLine, WithoutTerminal};

/// How far the nodes are.
pub(super) struct NodeProgress {
    pub(super) progress: String,
    /// Said when they are not done in time.
    pub(super) late: String,
}

/// Polls until no node is left to wait for. Returns `false` if the user interrupts.
pub(super) async fn wait_for_nodes(
    quiet: bool,
    hint: &str,
    mut look: impl AsyncFnMut() -> Result<Option<NodeProgress>, CliError>,
) -> Result<bool, CliError> {
    let started = Instant::now();
    let mut screen = StatusLine::new(WithoutTerminal::Lines);
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    while let Some(waiting) = look().await? {
        if !quiet {
            screen.show(&waiting.progress);
        }
        if started.elapsed() >= WAIT_MAX {
            screen.end();
            let waited = WAIT_MAX.as_secs();
            let late = waiting.late;
            return Err(
                CliError::timed_out(format!("timed out after {waited} s: {late}")).hint(hint)
            );
        }
        tokio::select! {
            biased;
            _ = &mut interrupted => {
                screen.end();
                print_line("Operation continuing in background.")?;
                return Ok(false);
            }
            () = tokio::time::sleep(POLL_PERIOD) => {}
        }
    }
    screen.end();
    Ok(true)
}

const POLL_PERIOD: Duration = Duration::from_millis(300);
/// Longer than nodes wait for peers that are down, so that the wait can finish.
const WAIT_MAX: Duration = Duration::from_secs(300);
