//! Decides which nodes go next, and the next step of a node whose turn it is.

use state::Snapshot;
use types::{Node, NodeId};

use crate::{
    AttemptState, ClusterFacts, HostRequest, HostState, Job, Phase, Restart, Run, check_identifier,
    drain,
};

#[derive(Debug, PartialEq, Eq)]
pub enum NextNodes {
    Start(Vec<NodeId>),
    Wait(String),
    /// No node is left, and the cluster has recovered from the last one.
    Finished,
}

#[derive(Debug, PartialEq, Eq)]
pub enum NodeStep {
    Wait(String),
    /// Store [`Phase::Restarting`] with this restart ID.
    BeginRestart(String),
    HandOverLeadership,
    Send(HostRequest),
    Finish {
        installed: Option<String>,
    },
    Fail(String),
}

/// Chooses one manager, or up to `parallel` workers. No node may be under way.
#[must_use]
pub fn decide_next_nodes(facts: &ClusterFacts, run: &Run, parallel: usize) -> NextNodes {
    if let Some(obstacle) = facts.obstacle(run) {
        return NextNodes::Wait(obstacle);
    }
    let mut waiting = facts.in_order(run).into_iter().filter(|(_, phase)| *phase == Phase::Waiting);
    let Some((first, _)) = waiting.next() else { return NextNodes::Finished };
    if let Some(obstacle) = facts.quorum_obstacle(first) {
        return NextNodes::Wait(obstacle);
    }

    // A package is tried on one node alone, so that a broken one stops there.
    let package_kind = |node: &Node| {
        (
            node.description.platform.architecture.clone(),
            run.formats.get(&node.id.to_string()).copied(),
        )
    };
    let phases = run.phases(&facts.view);
    let done = phases.iter().filter(|(_, phase)| *phase == Phase::Done);
    let proven: Vec<_> = done.map(|(node, _)| package_kind(node)).collect();
    let is_proven = |node: &Node| run.job.is_reboot() || proven.contains(&package_kind(node));

    let size = if first.manager.is_none() && is_proven(first) { parallel } else { 1 };
    let mut batch = vec![first];
    for (node, _) in waiting.filter(|(node, _)| node.manager.is_none()) {
        if batch.len() < size && is_proven(node) && can_join(&facts.view, &run.job, &batch, node) {
            batch.push(node);
        }
    }
    NextNodes::Start(batch.iter().map(|node| node.id).collect())
}

/// `true` if restarting the nodes together interrupts no more than restarting them in turn.
fn can_join(view: &Snapshot, job: &Job, batch: &[&Node], node: &Node) -> bool {
    let mut together = batch.to_vec();
    together.push(node);
    let includes = |id: Option<NodeId>| together.iter().any(|it| Some(it.id) == id);
    if view.volumes().any(|volume| includes(volume.primary) && includes(volume.standby)) {
        return false;
    }

    let in_turn = || &drain::stranded(view, batch) | &drain::stranded(view, &[node]);
    !job.is_reboot()
        || drain::stranded(view, &together) == in_turn()
            && !drain::strands_floating_ip(view, &together)
}

/// `host` is `None` if the node doesn't respond.
#[must_use]
pub fn decide_node_step(
    facts: &ClusterFacts,
    job: &Job,
    node: &Node,
    phase: &Phase,
    host: Option<&HostState>,
) -> NodeStep {
    let Some(host) = host else { return wait("waiting for it to come back") };
    if let Phase::Restarting(restart) = phase {
        return decide_restart(facts, job, node, restart, host);
    }

    if let Some(reason) = host.refusal {
        return NodeStep::Fail(reason.to_string());
    }
    if let Some(step) = decide_drain(facts, job, node) {
        return step;
    }
    match check_identifier("ID", host.restart_id(job)) {
        Ok(()) => NodeStep::BeginRestart(host.restart_id(job).to_owned()),
        Err(_) => NodeStep::Fail("it reports an invalid boot or daemon ID".to_owned()),
    }
}

fn decide_drain(facts: &ClusterFacts, job: &Job, node: &Node) -> Option<NodeStep> {
    match (job.is_reboot(), node.is_drained()) {
        (false, _) => None,
        (true, false) => Some(NodeStep::Fail("its drain was cancelled".to_owned())),
        (true, true) => {
            let stalled = drain::stalled_moves(facts, node).pop();
            stalled.or_else(|| drain::obstacle(&facts.view, node)).map(NodeStep::Wait)
        }
    }
}

fn decide_restart(
    facts: &ClusterFacts,
    job: &Job,
    node: &Node,
    restart: &Restart,
    host: &HostState,
) -> NodeStep {
    let has_restarted = host.restart_id(job) != restart.from;
    let finish = || match facts.is_up(node) {
        true => NodeStep::Finish { installed: job.package_for(host).map(|it| it.sha256.clone()) },
        false => wait("waiting for it to be ready"),
    };
    match &host.attempt {
        _ if job.is_reboot() && has_restarted => finish(),
        AttemptState::NotStarted => decide_request(facts, job, node, restart, host),
        AttemptState::Running => wait(if job.is_reboot() { "shutting down" } else { "installing" }),
        AttemptState::Exited { status: 0, output } if has_restarted => {
            match job.package_for(host) {
                Some(package) if package.differs_from(&host.version) => NodeStep::Fail(format!(
                    "it runs version {} after installing {}\n{output}",
                    host.version, package.name
                )),
                _ => finish(),
            }
        }
        AttemptState::Exited { status: 0, output } => {
            NodeStep::Fail(format!("the installer did not restart the daemon:\n{output}"))
        }
        AttemptState::Exited { status, output } => {
            NodeStep::Fail(format!("the installer exited with status {status}:\n{output}"))
        }
    }
}

/// Checks the cluster once more, because a run can be resumed long after the node's turn began.
fn decide_request(
    facts: &ClusterFacts,
    job: &Job,
    node: &Node,
    restart: &Restart,
    host: &HostState,
) -> NodeStep {
    let obstacle = facts.quorum_obstacle(node).map(NodeStep::Wait);
    if let Some(step) = obstacle.or_else(|| decide_drain(facts, job, node)) {
        return step;
    }
    if facts.is_leader(node) && facts.voters() > 1 {
        return NodeStep::HandOverLeadership;
    }

    let attempt = restart.attempt.clone();
    match job.package_for(host) {
        Some(it) => NodeStep::Send(HostRequest::Install { attempt, sha256: it.sha256.clone() }),
        None if job.is_reboot() => {
            NodeStep::Send(HostRequest::Reboot { attempt, boot_id: restart.from.clone() })
        }
        None => NodeStep::Fail("none of the files fits its installation any more".to_owned()),
    }
}

fn wait(reason: &str) -> NodeStep {
    NodeStep::Wait(reason.to_owned())
}
