//! `shoal node drain`: drains a node, and waits until its host can be switched off.

use std::time::{Duration, Instant};

use base::Millis;
use docker_api::object::{DrainStatus, Explanation, Node};
use types::{Availability, ErrorCode, NodeSpec, labels, parse_duration};

use super::{node, print_line};
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::printable;
use crate::output::status::{StatusLine, WithoutTerminal};

const POLL_PERIOD: Duration = Duration::from_millis(250);
/// The leader takes up to this long to notice that a script has just switched another manager off.
const DETECTION_TIME: Duration = Duration::from_secs(3);
/// How long a step may be blocked, or the leader missing. It covers an election, a failover, and
/// the managers' second attempt at a move.
const BLOCKED_MAX: Duration = Duration::from_secs(40);

#[derive(clap::Args, Debug)]
pub(crate) struct Drain {
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    /// Stop waiting after this time, print the reason and exit with code 124
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    wait_timeout: Millis,
    /// Node name or ID, or `self` for this node
    #[arg(value_name = "NODE")]
    node: String,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Drain) -> Result<(), CliError> {
    let Node { id, manager_status, .. } = node::find(daemon, &args.node).await?;
    node::change(daemon, &id, |spec| Ok(set_drained(spec))).await?;

    if manager_status.is_some() {
        tokio::time::sleep(DETECTION_TIME).await;
    }

    let mut screen = StatusLine::new(WithoutTerminal::Lines);
    let drained = wait(daemon, args, &id, &mut screen).await;
    screen.end();

    for warning in drained?.warnings {
        eprintln!("WARNING: {}", printable(&warning));
    }
    print_line(format!("{} is drained and can be switched off.", args.node))
}

/// Returns `true` if the spec has changed.
pub(super) fn set_drained(spec: &mut NodeSpec) -> bool {
    // With this label, the end of a reboot would put the node back in service.
    let was_rebooting = spec.labels.remove(labels::REBOOTING).is_some();
    let earlier = std::mem::replace(&mut spec.availability, Availability::Drain);
    was_rebooting || earlier != Availability::Drain
}

async fn wait(
    daemon: &mut Daemon,
    args: &Drain,
    id: &str,
    screen: &mut StatusLine,
) -> Result<DrainStatus, CliError> {
    let name = &args.node;
    let started = Instant::now();
    let mut last_unblocked = started;
    loop {
        let status = observe(daemon, name, id).await?;
        if status.complete {
            return Ok(status);
        }

        if !args.quiet {
            let step = status.waiting.first().or(status.blocked.first());
            let step = printable(step.map_or("", String::as_str));
            screen.show(&format!("tasks left: {}; {step}", status.tasks_left));
        }

        if status.blocked.is_empty() {
            last_unblocked = Instant::now();
        }
        let reasons = printable(&[status.blocked, status.waiting].concat().join("; "));
        let message = format!("{name} cannot be switched off yet: {reasons}");
        let hint = format!(
            "the drain continues: see `shoal explain node {name}`, or cancel it with `shoal node \
             update --availability active {name}`"
        );
        if status.stuck || last_unblocked.elapsed() >= BLOCKED_MAX {
            return Err(CliError::failed(message).hint(hint));
        }
        if started.elapsed() >= args.wait_timeout.as_duration() {
            return Err(CliError::timed_out(message).hint(hint));
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

/// Asks the leader for the progress. A cluster that can't respond right now counts as blocked.
async fn observe(daemon: &mut Daemon, name: &str, id: &str) -> Result<DrainStatus, CliError> {
    let is_transient = |error: &CliError| {
        use ErrorCode::{NoQuorum, TimedOut, Unavailable};
        matches!(error.code, None | Some(NoQuorum | TimedOut | Unavailable))
    };
    match daemon.get(&format!("/shoal/explain/node/{id}")).await {
        Ok(Explanation { drain: Some(status), .. }) => Ok(status),
        Ok(_) => Err(CliError::failed(format!("the drain of {name} was cancelled"))),
        Err(error) if is_transient(&error) => {
            Ok(DrainStatus { blocked: vec![error.message], ..DrainStatus::default() })
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_during_a_reboot_leaves_nothing_to_restore() {
        let mut spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
        assert!(!set_drained(&mut spec));

        spec.labels.insert(labels::REBOOTING.into(), "active".into());
        assert!(set_drained(&mut spec));
        assert!(spec.labels.is_empty());
    }
}
