//! Reports each broken path between nodes as one problem, in place of one for each node at its ends
//! and each service that it affects.
//!
//! Only the leader knows the paths. Other managers list the conditions that the nodes have.

use state::Snapshot;
use types::{BrokenPath, ConditionCode, Node, NodeCondition, ReasonCode, ServiceId};

use crate::nodes::{condition_topic, subject};
use crate::{LiveFacts, Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot, facts: &LiveFacts) -> Vec<Problem> {
    let problem = |path: &BrokenPath| {
        let subject = subject(view.node(path.node)?);
        let message = path.message.clone();
        let problem = Problem::new(ProblemKind::NodeUnhealthy, subject, message, path.hint.clone());
        let effects = path.services.iter().filter_map(|id| effect(view, facts, *id)).collect();

        // With the cause of the node's condition, a new leader knows how long it has lasted.
        Some(Problem { effects, ..problem.about(&condition_topic(ConditionCode::PeerPath)) })
    };
    facts.broken_paths.iter().filter_map(problem).collect()
}

/// `true` if the problem of a broken path already covers the node's condition.
pub(crate) fn explains(facts: &LiveFacts, node: &Node, condition: &NodeCondition) -> bool {
    condition.code == ConditionCode::PeerPath
        && facts.broken_paths.iter().any(|path| path.ends.contains(&node.id))
}

fn effect(view: &Snapshot, facts: &LiveFacts, id: ServiceId) -> Option<Problem> {
    let service = view.service(id)?;
    let reasons = facts.unreachable_services.get(&id)?;
    let reason = reasons.iter().find(|reason| reason.code == ReasonCode::BadPath)?;

    let name = &service.spec.name;
    Some(Problem::new(
        ProblemKind::ServiceUnreachable,
        Subject::service(service),
        format!("service {name}: {}", reason.message),
        format!("run `shoal explain {name}`"),
    ))
}

#[cfg(test)]
mod tests {
    use state::{Change, ChangeAuthor};
    use testkit::{apply, fixture, node_id, service_id};
    use types::ServiceReason;

    use super::*;
    use crate::find_problems;

    #[test]
    fn a_broken_path_replaces_the_problems_of_its_nodes_and_services() {
        let text = "node a ready\nnode b ready\nservice web replicas=1\ntask web.1 @a running";
        let mut view = fixture(text).view;
        let ends = ["a", "b"].map(node_id);
        for id in ends {
            let mut status = view.node(id).unwrap().status.clone();
            status.conditions.push(NodeCondition::new(ConditionCode::PeerPath, "silent"));
            apply(&mut view, ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
        }
        let on_follower = find_problems(&view, &LiveFacts::default(), view.time());
        assert_eq!(on_follower.len(), 2, "{on_follower:?}");

        let web = service_id("web");
        let path = BrokenPath {
            node: ends[0],
            ends: ends.into(),
            services: [web].into(),
            message: "no response".into(),
            hint: String::new(),
        };
        let reason = ServiceReason {
            decider: String::new(),
            code: ReasonCode::BadPath,
            message: String::new(),
            count: 1,
            since: view.time(),
        };
        let unreachable_services = [(web, vec![reason])].into();
        let facts = LiveFacts { broken_paths: vec![path], unreachable_services, ..<_>::default() };

        let found = find_problems(&view, &facts, view.time());
        let [problem] = &found[..] else { panic!("{found:?}") };
        assert_eq!(problem.own_cause, on_follower[0].own_cause);
        let [effect] = &problem.effects[..] else { panic!("{problem:?}") };
        assert_eq!((effect.kind, &*effect.subject.name), (ProblemKind::ServiceUnreachable, "web"));
    }
}
