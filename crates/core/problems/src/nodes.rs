//! The problems of nodes, of the managers' quorum and of certificates.

use base::{Millis, Timestamp};
use state::Snapshot;
use types::{ConditionCode, Node, NodeCondition};

use crate::remedy::Command;
use crate::{LiveFacts, Problem, ProblemKind, Subject, paths};

/// A node renews its certificate with a fifth of its lifetime left at the latest. With a tenth
/// left, the renewal has been failing for a while.
const CERTIFICATE_SHARE: u64 = 10;
const CERTIFICATE_WARNING_MAX: Millis = Millis::from_secs(7 * 86_400);
const CA_WARNING: Millis = Millis::from_secs(90 * 86_400);
const SLOW_LINK_HINT: &str = "if it is up, check its link and its load";

const DISK_HINT: &str = "see that host's kernel log, and repair or replace the disk; the node gets \
                         no new tasks until then";
const REVERTED_HINT: &str = "if a manager with the later state is down, start it; to continue with \
                             the older state, run `shoal swarm init --force-new-cluster` on the \
                             manager";

pub(crate) const SESSION_TOPIC: &str = "session";

pub(crate) fn find(view: &Snapshot, facts: &LiveFacts, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::from_iter(quorum(view, facts));
    found.extend(delayed_replacement(view, facts));
    found
        .extend(facts.stalled_leader.and_then(|id| view.node(id)).map(|node| stalled(node, facts)));
    for node in view.nodes() {
        view.isolate("problems", node.id, || {
            found.extend(blocks_ca_rotation(view, node, now));
            if let Some(problem) = crate::releases::find(node, facts) {
                found.push(problem);
            } else if view.is_unheard(node.id) {
                found.push(unheard(view, node));
            } else if !node.is_lost() {
                let conditions = node.status.conditions.iter();
                let own = conditions.filter(|item| !paths::explains(facts, node, item));
                found.extend(own.filter_map(|item| condition(view, node, item)));
                found.extend(
                    facts.disconnected_nodes.contains(&node.id).then(|| disconnected(node)),
                );
                found.extend(
                    facts.lagging_managers.contains(&node.id).then(|| lagging_manager(node, facts)),
                );
                found.extend(certificate(view, facts, node, now));
            } else if !node.is_drained() {
                // A drained node is down for maintenance.
                found.push(down(view, node, now));
            }
        });
    }
    if let Some(expires) = facts.ca_expires.filter(|expires| *expires < now + CA_WARNING) {
        found.push(Problem::new(
            ProblemKind::CertificateExpiring,
            Subject::cluster(),
            format!("the cluster's CA certificate expires at {expires}"),
            "run `shoal swarm ca --rotate`, with --ca-cert if you use your own CA".to_owned(),
        ));
    }
    found.extend(facts.signing_failure.as_deref().map(|reason| signing_failure(view, reason, now)));
    found
}

fn signing_failure(view: &Snapshot, reason: &str, now: Timestamp) -> Problem {
    let valid = view.nodes().filter(|node| node.certificate_expires > now);
    let first = valid.min_by_key(|node| node.certificate_expires).map(|node| {
        let name = node.hostname();
        format!("; the first certificate to expire is {name}'s, at {}", node.certificate_expires)
    });

    Problem::new(
        ProblemKind::CertificateExpiring,
        Subject::cluster(),
        format!(
            "nodes cannot join or renew their certificates: {reason}{}",
            first.unwrap_or_default()
        ),
        "repair the external CA, or replace it with `shoal swarm ca --rotate`".to_owned(),
    )
    .about("external-ca")
}

/// After a power cut, the store shows ready nodes and running tasks until the grace period ends.
fn disconnected(node: &Node) -> Problem {
    let name = node.hostname();
    let message = format!("node {name} is not connected, so its tasks may not be running");
    let hint = "check that the host and its daemon are up; they may still be starting".into();
    Problem::new(ProblemKind::NodeDown, subject(node), message, hint)
        .about(SESSION_TOPIC)
        .caused_by(Some(node.id))
}

fn stalled(leader: &Node, facts: &LiveFacts) -> Problem {
    let name = leader.hostname();
    let (cause, hint) = match facts.lagging_managers.is_subset(&facts.learners) {
        true => (
            "a manager's disk may hang",
            format!(
                "check the managers' disks; if only {name} is affected, stop its daemon so that \
                 another manager can lead"
            ),
        ),
        false => (
            "it is probably waiting for a manager that is behind",
            format!("keep {name} running until that manager has caught up"),
        ),
    };
    let message = format!("the leader, {name}, is not storing changes: {cause}");
    Problem::new(ProblemKind::NodeUnhealthy, subject(leader), message, hint).about("stalled")
}

fn delayed_replacement(view: &Snapshot, facts: &LiveFacts) -> Option<Problem> {
    let awaited = view.nodes().filter(|it| it.is_awaited() || facts.overdue_nodes.contains(&it.id));
    let nodes = match awaited.filter(|node| view.usage(node.id).tasks > 0).count() {
        0 => return None,
        1 => "1 silent node".to_owned(),
        count => format!("{count} silent nodes"),
    };

    let replace = Command::new("swarm replace-tasks");
    Some(
        Problem::new(
            ProblemKind::ReplacementDelayed,
            Subject::cluster(),
            format!(
                "the leader is waiting before it replaces the tasks of {nodes}, because it is new, \
             was paused, or has lost most nodes at once"
            ),
            format!(
                "check the network; if the hosts are really lost, run {replace} to end the wait"
            ),
        )
        .cleared_by(replace),
    )
}

pub(crate) fn subject(node: &Node) -> Subject {
    Subject { kind: "node", name: node.hostname().to_owned(), id: node.id.to_string() }
}

fn down(view: &Snapshot, node: &Node, now: Timestamp) -> Problem {
    let name = node.hostname();
    let message = format!("node {name} has been down since {}", node.status.since);
    let mut hint = format!(
        "bring the host back, or see what it holds with `shoal explain {name}`; if it is up, \
         `shoal status` on it says why it can't connect"
    );

    let is_from_backup =
        view.restore_info().is_some_and(|it| it.is_recent(now) && node.meta.created < it.at);
    if is_from_backup && node.manager.is_none() {
        let name = view.unambiguous_node_name(node.id);
        hint = match view.is_rehearsal() {
            true => format!("it is not part of this rehearsal: run `shoal node rm {name}`"),
            false => format!("{hint}; if it is lost, run `shoal node rm {name}`"),
        };
    }
    Problem::new(ProblemKind::NodeDown, subject(node), message, hint).caused_by(Some(node.id))
}

fn unheard(view: &Snapshot, node: &Node) -> Problem {
    let message = format!("node {} has not reconnected since the restore", node.hostname());
    let name = view.unambiguous_node_name(node.id);
    // The host that the cluster was restored on has become a new node.
    if view.managers().any(|it| it.id != node.id && it.hostname() == node.hostname()) {
        let hint = format!("if the cluster was restored on that host, run `shoal node rm {name}`");
        let problem = Problem::new(ProblemKind::NodeDown, subject(node), message, hint);
        return problem.caused_by(Some(node.id));
    }

    let rejoin = rejoin(view, node);
    let hint = format!("if the host is lost, run `shoal node rm {name}`; otherwise run {rejoin}");
    let problem = Problem::new(ProblemKind::NodeDown, subject(node), message, hint);
    problem.cleared_by(rejoin).caused_by(Some(node.id))
}

fn rejoin(view: &Snapshot, node: &Node) -> Command {
    let managers = view.managers().filter(|it| !it.is_lost() && it.id != node.id);
    let mut managers = managers.chain(view.managers());
    let address = managers.find_map(|it| it.manager.as_ref()).map_or("ADDRESS", |it| &it.address);
    Command::new(&format!("swarm rejoin {address}")).on(node.hostname())
}

fn quorum(view: &Snapshot, facts: &LiveFacts) -> Option<Problem> {
    if facts.is_leaderless {
        let general = "make sure that more than half of the managers are up and can reach each \
                       other; Shoal is asking them, so try again in a few seconds for more advice";
        return Some(Problem::new(
            ProblemKind::NoLeader,
            Subject::cluster(),
            "this manager cannot reach a leader, so everything else may be out of date".to_owned(),
            facts.recovery_advice.as_deref().unwrap_or(general).to_owned(),
        ));
    }
    let is_voter = |node: &Node| node.manager.is_some() && !facts.learners.contains(&node.id);
    let managers = || view.nodes().filter(|node| is_voter(node));
    let is_behind = |node: &Node| facts.lagging_managers.contains(&node.id);
    let is_missing = |node: &Node| {
        node.is_lost() || facts.unreachable_managers.contains(&node.id) || is_behind(node)
    };
    let missing: Vec<&Node> = managers().map(|node| &**node).filter(|n| is_missing(n)).collect();
    let last = missing.iter().max_by_key(|node| (!node.is_lost(), node.status.since))?;
    let total = managers().count();
    let left = total - missing.len();
    if left > total / 2 + 1 {
        return None;
    }
    let effect = match left > total / 2 {
        true => "so one more failure would lose the quorum",
        false => "which is not a quorum",
    };
    let hint = quorum_hint(&missing, facts);
    let problem = Problem::new(
        ProblemKind::QuorumAtRisk,
        Subject::cluster(),
        format!("the cluster is down to {left} of {total} managers, {effect}"),
        hint,
    );
    Some(problem.caused_by(Some(last.id)))
}

fn quorum_hint(missing: &[&Node], facts: &LiveFacts) -> String {
    let names = |nodes: &[&Node]| Vec::from_iter(nodes.iter().map(|it| it.hostname())).join(", ");
    let (behind, silent): (Vec<&Node>, Vec<&Node>) =
        missing.iter().partition(|node| facts.lagging_managers.contains(&node.id));
    if silent.is_empty() {
        return format!("don't stop another manager until {} has caught up", names(&behind));
    }

    // A node's session tolerates much longer delays than Raft does.
    let has_session =
        |node: &&Node| !node.is_lost() && !facts.disconnected_nodes.contains(&node.id);
    let hint = format!("bring back or replace {}", names(&silent));
    match silent.iter().any(has_session) {
        true => format!("{hint}; {SLOW_LINK_HINT}"),
        false => hint,
    }
}

fn lagging_manager(node: &Node, facts: &LiveFacts) -> Problem {
    let name = node.hostname();
    let effect = match facts.learners.contains(&node.id) {
        true => "so it cannot vote yet",
        false => "so it cannot stand in for a manager that fails",
    };
    let message = format!("manager {name} has not received the latest changes, {effect}");
    let hint =
        format!("if it doesn't catch up, check the link from the leader to {name}, and its disk");
    Problem::new(ProblemKind::ManagerBehind, subject(node), message, hint).caused_by(Some(node.id))
}

/// The command that clears a node's condition, and what to check before running it.
fn command_for(
    view: &Snapshot,
    node: &Node,
    code: ConditionCode,
) -> Option<(Command, &'static str)> {
    let local = |line| Command::new(line).on(node.hostname());
    match code {
        ConditionCode::AddressLost => Some((local("swarm set-address"), "")),
        ConditionCode::OtherMachine => {
            let caveat = " if the old machine stays off; if this is a copy, turn it off";
            Some((local("swarm confirm-host"), caveat))
        }
        // A quorum of several managers outweighs what one node has seen.
        ConditionCode::ManagersBehind if view.managers().count() > 1 => {
            let caveat = ", unless a manager with the later state is down and can be started";
            Some((rejoin(view, node), caveat))
        }
        _ => None,
    }
}

const CLOSED_HINT: &str = "open the port in that node's firewall, or override all firewalls with \
                           the label shoal.port-allow, as in `shoal service update --port-allow \
                           anyone SERVICE`";
const DROPPED_HINT: &str = "change that node's firewall; a list of sources can't override it";
const CLONED_HINT: &str = "turn the copy off, or run `shoal swarm leave --force` on it";
const BYPASS_HINT: &str = "say who may connect with the label shoal.port-allow, as in `shoal \
                           service update --port-allow 10.0.0.0/8 SERVICE`; the value may be \
                           `anyone`";

fn condition(view: &Snapshot, node: &Node, condition: &NodeCondition) -> Option<Problem> {
    let name = node.hostname();
    let message = format!("node {name}: {}", condition.message);
    let explain = || format!("run `shoal explain {name}`, and check that node's daemon log");
    if let Some((command, caveat)) = command_for(view, node, condition.code) {
        let hint = format!("run {command}{caveat}");
        let problem = Problem::new(ProblemKind::NodeUnhealthy, subject(node), message, hint);
        return Some(problem.cleared_by(command).about(&condition_topic(condition.code)));
    }

    let (kind, hint) = match condition.code {
        // The services whose ports are taken report that, and a shutdown is deliberate.
        ConditionCode::PortTaken | ConditionCode::ShuttingDown => return None,
        // One problem covers all awaited nodes.
        ConditionCode::Awaited => return None,
        ConditionCode::DiskLow if node.status.has(ConditionCode::DiskFull) => return None,
        ConditionCode::StoreStopped if node.status.has(ConditionCode::StoreDamaged) => return None,
        ConditionCode::DiskLow | ConditionCode::DiskFull => {
            let hint = "see what uses the space with `shoal system df --cluster`".to_owned();
            let problem = Problem::new(ProblemKind::DiskNearlyFull, subject(node), message, hint);
            return Some(problem);
        }
        ConditionCode::DiskFailing => (ProblemKind::NodeUnhealthy, DISK_HINT.to_owned()),
        ConditionCode::Cloned => (ProblemKind::NodeUnhealthy, CLONED_HINT.to_owned()),
        ConditionCode::SnapshotFailed => (ProblemKind::BackupFailed, "check its disk".into()),
        ConditionCode::AuditFailed => (
            ProblemKind::NodeUnhealthy,
            "check its disk, and don't restart its daemon, which has the latest records in memory"
                .into(),
        ),
        ConditionCode::LoopFailing => (
            ProblemKind::SetAside,
            "this is a bug in Shoal: report it with that node's daemon log".to_owned(),
        ),
        ConditionCode::HostFindings => (
            ProblemKind::NodeUnhealthy,
            "run `shoal doctor` on that node for the fix, or set its `accepted_findings`".into(),
        ),
        ConditionCode::StoreStopped => (
            ProblemKind::NodeUnhealthy,
            "run `shoal info` on that node; after a disk error, the store reopens automatically \
             once the disk works"
                .to_owned(),
        ),
        ConditionCode::StoreDamaged => (
            ProblemKind::NodeUnhealthy,
            "check that host's disk; if a repair is still needed, that node's log says what it is \
             waiting for"
                .to_owned(),
        ),
        ConditionCode::LogSetAside => (
            ProblemKind::NodeUnhealthy,
            "once you know that nothing is missing, delete that directory".to_owned(),
        ),
        ConditionCode::ManagersBehind => (ProblemKind::NodeUnhealthy, REVERTED_HINT.to_owned()),
        ConditionCode::UnlockKeyStale => (
            ProblemKind::NodeUnhealthy,
            "keep the previous key, and free some disk space on that node".to_owned(),
        ),
        ConditionCode::PortClosed => (ProblemKind::ServiceUnreachable, CLOSED_HINT.to_owned()),
        ConditionCode::PortDropped => (ProblemKind::ServiceUnreachable, DROPPED_HINT.to_owned()),
        ConditionCode::FirewallBypassed => (ProblemKind::FirewallBypassed, BYPASS_HINT.to_owned()),
        ConditionCode::PeerPath => (ProblemKind::NodeUnhealthy, "run `shoal network check`".into()),
        _ => (ProblemKind::NodeUnhealthy, explain()),
    };
    let problem = Problem::new(kind, subject(node), message, hint);
    Some(problem.about(&condition_topic(condition.code)))
}

pub(crate) fn condition_topic(code: ConditionCode) -> String {
    format!("condition-{}", code as i32)
}

impl Problem {
    /// `true` if it comes from the checks of `shoal doctor`.
    #[must_use]
    pub fn is_host_finding(&self) -> bool {
        self.kind == ProblemKind::NodeUnhealthy
            && self.own_cause.ends_with(&condition_topic(ConditionCode::HostFindings))
    }
}

fn certificate(view: &Snapshot, facts: &LiveFacts, node: &Node, now: Timestamp) -> Option<Problem> {
    let lifetime = facts.certificate_lifetime.unwrap_or(view.cluster()?.spec.certificate_expiry);
    let warning = Millis(lifetime.0 / CERTIFICATE_SHARE).min(CERTIFICATE_WARNING_MAX);
    let expires = node.certificate_expires;
    (expires > Timestamp::ZERO && expires < now + warning).then(|| {
        Problem::new(
            ProblemKind::CertificateExpiring,
            subject(node),
            format!("the certificate of node {} expires at {expires}", node.hostname()),
            "check that node's clock, and its daemon log for failed renewals".to_owned(),
        )
    })
}

fn blocks_ca_rotation(view: &Snapshot, node: &Node, now: Timestamp) -> Option<Problem> {
    view.cluster().filter(|it| it.ca_phase().is_some() && it.has_stale_trust(node))?;
    let name = node.hostname();
    let hint = match () {
        () if node.certificate_expires <= now => return None,
        () if node.is_lost() => format!("bring it back, or run `shoal node rm --force {name}`"),
        () => return None,
    };

    let message = format!("the CA rotation is waiting for node {name}");
    let problem = Problem::new(ProblemKind::NodeUnhealthy, subject(node), message, hint);
    Some(problem.about("ca-rotation").caused_by(node.is_lost().then_some(node.id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_that_is_only_slow_is_not_taken_for_a_broken_one() {
        let view = testkit::fixture("node a ready\nnode behind ready\nnode off down").view;
        let node = |name| &**view.node(testkit::node_id(name)).unwrap();
        let lagging_managers = [node("behind").id].into();
        let facts = LiveFacts { lagging_managers, ..LiveFacts::default() };

        let hint = |names: &[&str]| {
            quorum_hint(
                &Vec::from_iter(names.iter().map(|it| &**view.node(testkit::node_id(it)).unwrap())),
                &facts,
            )
        };
        assert_eq!(hint(&["behind"]), "don't stop another manager until behind has caught up");
        assert_eq!(hint(&["behind", "off"]), "bring back or replace off");
        assert!(hint(&["a"]).contains("check its link"));
        assert!(stalled(node("a"), &facts).hint.starts_with("keep a running"));
        assert!(stalled(node("a"), &LiveFacts::default()).hint.contains("stop its daemon"));
    }

    #[test]
    fn only_the_doctors_condition_is_a_host_finding() {
        let view = testkit::fixture("node a ready").view;
        let node = view.node(testkit::node_id("a")).unwrap();
        for code in ConditionCode::ALL {
            let problem = condition(&view, node, &NodeCondition::new(code, "bad"));
            let is_finding = problem.is_some_and(|it| it.is_host_finding());
            assert_eq!(is_finding, code == ConditionCode::HostFindings, "{code:?}");
        }
    }
}
