//! `shoal swarm ca`: prints or rotates the cluster CA, with progress.

use docker_api::object::{Node, Swarm};

use super::change;
use crate::client::Daemon;
use crate::commands::print_line;
use crate::commands::swarm::Ca;
use crate::commands::wait_for_nodes::{NodeProgress, wait_for_nodes};
use crate::error::CliError;

pub(super) async fn run(daemon: &mut Daemon, args: &Ca) -> Result<(), CliError> {
    if args.rotate {
        let edit = |spec: &mut types::ClusterSpec| {
            spec.force_rotate += 1;
            spec.certificate_expiry = args.cert_expiry.unwrap_or(spec.certificate_expiry);
        };
        change(daemon, &[], "", edit).await?;
        if args.detach || !wait_for_rotation(daemon, args.quiet).await? {
            return Ok(());
        }
        super::backup_schedule::wait_until_current(daemon).await;
        if args.quiet {
            return Ok(());
        }
    }
    let swarm: Swarm = daemon.get("/swarm").await?;
    print_line(swarm.tls_info.trust_root.trim_end())
}

/// Waits until every node trusts only the new CA. Returns `false` if the user interrupts.
async fn wait_for_rotation(daemon: &mut Daemon, quiet: bool) -> Result<bool, CliError> {
    let hint = "the rotation will continue when these nodes are back, or when you remove them with \
                `shoal node rm --force NODE`";
    let look = async || {
        let swarm: Swarm = daemon.get("/swarm").await?;
        let nodes: Vec<Node> = daemon.get("/nodes").await?;
        let late: Vec<&Node> = nodes.iter().filter(|node| is_late(node)).collect();
        let waits = swarm.root_rotation_in_progress || !late.is_empty();
        let progress = progress(nodes.len(), &late);
        Ok(waits.then(|| NodeProgress { late: progress.clone(), progress }))
    };
    wait_for_nodes(quiet, hint, look).await
}

fn is_late(node: &Node) -> bool {
    node.tls_status == "Needs Rotation"
}

fn progress(count: usize, late: &[&Node]) -> String {
    let text = format!("{} of {count} nodes rotated", count - late.len());
    let named = |node: &&Node| match node.status.state.as_str() {
        "ready" => node.description.hostname.clone(),
        state => format!("{} ({state})", node.description.hostname),
    };
    let mut names: Vec<String> = late.iter().take(NAMED_MAX).map(named).collect();
    if late.len() > NAMED_MAX {
        names.push(format!("{} more", late.len() - NAMED_MAX));
    }
    if names.is_empty() { text } else { format!("{text}; waiting for {}", names.join(", ")) }
}

/// Nodes that a line names.
const NAMED_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, state: &str) -> Node {
        let mut node = Node::default();
        node.description.hostname = name.to_owned();
        node.status.state = state.to_owned();
        node
    }

    #[test]
    fn progress_names_the_nodes_that_are_waited_for() {
        let nodes = [
            node("a", "ready"),
            node("b", "down"),
            node("c", "ready"),
            node("d", "ready"),
            node("e", "ready"),
        ];
        let late: Vec<&Node> = nodes.iter().collect();
        assert_eq!(progress(9, &[]), "9 of 9 nodes rotated");
        assert_eq!(progress(9, &late[..2]), "7 of 9 nodes rotated; waiting for a, b (down)");
        assert!(progress(9, &late).ends_with("waiting for a, b (down), c, 2 more"));
    }
}
