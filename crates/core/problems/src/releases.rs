//! The problems of nodes whose release is too old for the managers.

use types::Node;
use types::limits::OLDEST_PEER_RELEASE;

use crate::nodes::subject;
use crate::{LiveFacts, Problem, ProblemKind};

pub(crate) fn find(node: &Node, facts: &LiveFacts) -> Option<Problem> {
    let name = node.hostname();
    let too_old = format!("node {name} runs a release before {OLDEST_PEER_RELEASE}");
    let upgrade = format!("install this release of Shoal on {name}, and restart its daemon");
    let is_refused = facts.refused_nodes.contains(&node.id);

    let (message, hint) = if facts.awaited_upgrades.contains(&node.id) {
        let state = match is_refused {
            true => too_old,
            false => format!("node {name} has not connected with {OLDEST_PEER_RELEASE} or later"),
        };
        (
            format!(
                "{state}, so upgraded managers change nothing, and don't notice tasks that end"
            ),
            format!("{upgrade}; if its host is lost, run `shoal swarm replace-tasks`"),
        )
    } else if is_refused {
        (format!("{too_old}, so it keeps its tasks, but gets no changes"), upgrade)
    } else {
        return None;
    };
    Some(Problem::new(ProblemKind::NodeUnhealthy, subject(node), message, hint).about("release"))
}
