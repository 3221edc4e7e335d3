//! `shoal swarm rotate-network-key`: rotates the WireGuard keys, with progress.

use docker_api::object::KeyRotationStatus;

use crate::client::Daemon;
use crate::commands::print_line;
use crate::commands::swarm::RotateNetworkKey;
use crate::commands::wait_for_nodes::{NodeProgress, wait_for_nodes};
use crate::error::CliError;

pub(super) async fn rotate(daemon: &mut Daemon, args: &RotateNetworkKey) -> Result<(), CliError> {
    let mut now: KeyRotationStatus = daemon.post("/shoal/network-key/rotate", &()).await?;
    let wanted = now.generation;
    let hint = "the rotation continues in the background; check the daemons of these nodes and \
                their peers, or cut a peer off with `shoal node rm`";
    let look = async || {
        now = daemon.get("/shoal/network-key").await?;
        // If someone has rotated the keys again, this rotation must have finished.
        let waits = !now.lags.is_empty() && now.generation == wanted;
        Ok(waits.then(|| NodeProgress { progress: progress(&now), late: self::waits(&now) }))
    };
    if !args.detach && !wait_for_nodes(args.quiet, hint, look).await? {
        return Ok(());
    }
    if args.quiet {
        return Ok(());
    }
    print_line(summary(&now, wanted, args.detach))
}

fn summary(now: &KeyRotationStatus, wanted: u32, detached: bool) -> String {
    let text = match detached {
        true => format!("Nodes are rotating their network encryption keys to generation {wanted}."),
        false => format!(
            "Successfully rotated the network encryption keys to generation {wanted} on {}.",
            nodes(now.live)
        ),
    };
    match now.away {
        0 => text,
        1 => format!("{text}\n1 node is down and will rotate its key when it is back."),
        down => {
            format!("{text}\n{down} nodes are down and will rotate their keys when they are back.")
        }
    }
}

fn nodes(count: u32) -> String {
    match count {
        1 => "1 node".to_owned(),
        count => format!("{count} nodes"),
    }
}

fn progress(now: &KeyRotationStatus) -> String {
    let done = now.live.saturating_sub(u32::try_from(now.lags.len()).unwrap_or(u32::MAX));
    format!("{done} of {} are done: {}", nodes(now.live), waits(now))
}

fn waits(now: &KeyRotationStatus) -> String {
    let shown = now.lags.iter().take(NAMED_MAX);
    let mut texts: Vec<String> =
        shown.map(|lag| format!("{} is waiting for {}", lag.name, lag.waits_for)).collect();
    if now.lags.len() > NAMED_MAX {
        texts.push(format!("and {} more", now.lags.len() - NAMED_MAX));
    }
    texts.join(", ")
}

/// Nodes that a line names.
const NAMED_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use docker_api::object::KeyLag;

    use super::*;

    fn at(live: u32, away: u32, lags: &[&str]) -> KeyRotationStatus {
        let lag = |name: &&str| KeyLag {
            name: (*name).to_owned(),
            waits_for: "its new key".into(),
            ..KeyLag::default()
        };
        KeyRotationStatus { generation: 2, live, away, lags: lags.iter().map(lag).collect() }
    }

    #[test]
    fn progress_names_who_is_waited_for() {
        assert_eq!(
            progress(&at(3, 0, &["a"])),
            "2 of 3 nodes are done: a is waiting for its new key"
        );
        let many = progress(&at(9, 0, &["a", "b", "c", "d", "e"]));
        assert!(many.starts_with("4 of 9 nodes are done: a is waiting"), "{many}");
        assert!(many.ends_with("and 2 more"), "{many}");
    }

    #[test]
    fn the_summary_mentions_nodes_that_are_down() {
        assert_eq!(
            summary(&at(3, 0, &[]), 2, false),
            "Successfully rotated the network encryption keys to generation 2 on 3 nodes."
        );
        let down = summary(&at(1, 1, &[]), 2, false);
        assert!(
            down.ends_with("on 1 node.\n1 node is down and will rotate its key when it is back.")
        );
        let down = summary(&at(1, 2, &["a"]), 2, true);
        assert!(down.starts_with("Nodes are rotating their network encryption keys"), "{down}");
        assert!(down.ends_with("2 nodes are down and will rotate their keys when they are back."));
    }
}
