//! Plans a new run, or the rest of an interrupted one.

use std::collections::BTreeMap;

use state::Snapshot;
use types::{ErrorCode, Fault, Node, NodeId};

use crate::{ClusterFacts, HostState, Job, LOCK_TIME, Phase, Plan, Run, SkipReason, Upload, drain};

/// The first release that opens each format level.
pub(crate) const FIRST_RELEASES: [(u32, [u32; 3]); 2] = [(7, [0, 5, 0]), (8, [0, 6, 0])];

/// The responses of the nodes that were reachable.
pub type Inventory = BTreeMap<NodeId, HostState>;

#[must_use]
pub fn select_nodes<'a>(view: &'a Snapshot, job: &Job) -> Vec<&'a Node> {
    let mut selected: Vec<&Node> = view.nodes().map(|node| &**node).collect();
    if let Job::Reboot { nodes, .. } = job {
        selected.retain(|node| nodes.is_empty() || nodes.contains(&node.id.to_string()));
    }
    selected
}

/// Returns the run as `holder` would store it, and its description for the user.
pub fn decide_plan(
    facts: &ClusterFacts,
    hosts: &Inventory,
    job: Job,
    last: String,
    holder: String,
) -> Result<(Run, Plan), Fault> {
    let resumed = find_resumed(facts, &job, &holder)?;
    check_format(&job, facts.view.format_level())?;

    let mut nodes = BTreeMap::new();
    for node in select_nodes(&facts.view, &job) {
        let id = node.id.to_string();
        let phase = match resumed.as_ref().and_then(|run| run.nodes.get(&id)) {
            Some(Phase::Done) if lacks_release(&job, hosts.get(&node.id)) => Phase::Waiting,
            Some(phase @ (Phase::Restarting(_) | Phase::Done)) => phase.clone(),
            Some(Phase::Preparing) if !node.is_lost() => Phase::Preparing,
            _ => first_phase(&job, node, hosts.get(&node.id))?,
        };
        nodes.insert(id, phase);
    }

    // The problems of an interrupted run may be its own doing, so they must not become accepted.
    let known_problems = match resumed {
        Some(run) => run.known_problems,
        None => facts.all_problems().into_keys().collect(),
    };
    let formats =
        hosts.iter().filter_map(|(id, host)| Some((id.to_string(), host.format?))).collect();
    let expires = facts.now + LOCK_TIME;
    let run = Run {
        job,
        holder,
        expires,
        completed_unattended: false,
        last,
        known_problems,
        nodes,
        formats,
    };
    check_pending_restarts(facts, hosts, &run)?;
    let plan = describe(facts, hosts, &run);
    Ok((run, plan))
}

/// Returns the stored run if the job continues it, and fails if the job can't replace it.
fn find_resumed(facts: &ClusterFacts, job: &Job, holder: &str) -> Result<Option<Run>, Fault> {
    let Some(old) = Run::load(&facts.view)? else { return Ok(None) };
    old.check_lock(holder, facts.now)?;
    if old.job == *job {
        return Ok(Some(old));
    }

    // Other packages are the way to repair or undo a failed upgrade.
    let has_drained_node = old.job.is_reboot() && old.nodes.values().any(Phase::is_under_way);
    if old.completed_unattended || old.job.kind() == job.kind() && !has_drained_node {
        return Ok(None);
    }
    let message = format!("an earlier {} is unfinished", old.job.kind());
    let hint = format!("repeat that command, or run `{} --abort`", old.job.command());
    Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
}

/// An unfinished upgrade holds the level back, so the previous release passes until it is complete.
pub(crate) fn check_format(job: &Job, level: u32) -> Result<(), Fault> {
    let Job::Upgrade(packages) = job else { return Ok(()) };
    let is_too_old = |release: [u32; 3]| {
        FIRST_RELEASES.iter().any(|(since, first)| level >= *since && release < *first)
    };
    let Some(old) = packages.iter().find(|it| it.release().is_some_and(is_too_old)) else {
        return Ok(());
    };

    let message = format!("{} is too old to open this cluster's format level {level}", old.name);
    Err(Fault::new(ErrorCode::FailedPrecondition, message).hint("use a newer release"))
}

/// An abort can't take back a reboot or stop an installer, so a node that looks healthy may be
/// about to go down. Rebooting only such nodes again takes no further node away.
fn check_pending_restarts(facts: &ClusterFacts, hosts: &Inventory, run: &Run) -> Result<(), Fault> {
    let is_retry = run.job.is_reboot()
        && select_nodes(&facts.view, &run.job)
            .iter()
            .all(|node| hosts.get(&node.id).is_some_and(|host| host.is_rebooting));

    for node in facts.view.nodes() {
        if matches!(run.nodes.get(&node.id.to_string()), Some(Phase::Restarting(_))) {
            continue;
        }

        let name = node.hostname();
        let (activity, way_out) = match hosts.get(&node.id) {
            None if node.manager.is_some() && facts.is_up(node) => {
                return Err(not_responding(node));
            }
            Some(host) if host.is_installing => {
                ("still running an installer", "run `systemctl stop shoal-upgrade` on it")
            }
            Some(host) if host.is_rebooting && !is_retry => {
                ("about to reboot", "reboot only that node")
            }
            _ => continue,
        };
        return Err(Fault::new(
            ErrorCode::FailedPrecondition,
            format!("node {name} is {activity}"),
        )
        .hint(format!("wait until it has finished; if it never does, {way_out}")));
    }
    Ok(())
}

/// The node will soon either reconnect or count as down.
fn not_responding(node: &Node) -> Fault {
    Fault::new(ErrorCode::Unavailable, format!("node {} is not responding", node.hostname()))
}

/// Someone may have reinstalled the old release by hand since the run stopped.
fn lacks_release(job: &Job, host: Option<&HostState>) -> bool {
    let Some(host) = host else { return false };
    job.package_for(host).is_some_and(|it| !it.runs_on(host))
}

fn first_phase(job: &Job, node: &Node, host: Option<&HostState>) -> Result<Phase, Fault> {
    let name = node.hostname();
    let Some(host) = host else {
        if node.is_lost() {
            return Ok(Phase::Skipped(SkipReason::Down));
        }
        return Err(not_responding(node));
    };

    let is_needed = match (job, host.refusal, host.format) {
        (Job::Reboot { .. }, Some(reason), _) => return Ok(Phase::Skipped(reason)),
        (Job::Reboot { if_required, .. }, None, _) => host.needs_reboot || !*if_required,
        (Job::Upgrade(_), None, Some(format)) => {
            let Some(package) = job.package_for(host) else {
                let wanted = format!("{} file for {}", format.extension(), host.architecture);
                let message = format!("node {name} needs the {wanted}");
                return Err(Fault::new(ErrorCode::Invalid, message));
            };
            !package.runs_on(host)
        }
        // A node that has to be upgraded by hand no longer holds up the run once it has been.
        (Job::Upgrade(packages), refusal, _) => {
            if !packages.iter().all(|it| it.has_version(&node.description.engine_version)) {
                return Ok(Phase::Skipped(refusal.unwrap_or(SkipReason::NotPackaged)));
            }
            false
        }
    };
    Ok(if is_needed { Phase::Waiting } else { Phase::NotNeeded })
}

fn describe(facts: &ClusterFacts, hosts: &Inventory, run: &Run) -> Plan {
    let view = &facts.view;
    let has_autolock = view.cluster().is_some_and(|cluster| cluster.spec.autolock);
    let mut plan = Plan {
        remaining: run.remaining(view),
        skipped: run.skipped(view),
        warnings: facts.overdue_standbys().into_values().collect(),
        has_unfinished_run: view.maintenance().is_some(),
        ..Plan::default()
    };

    for (node, phase) in facts.in_order(run) {
        let name = node.hostname();
        let host = hosts.get(&node.id);
        let package = host.and_then(|host| run.job.package_for(host));
        let action = match (&phase, package) {
            (Phase::NotNeeded, _) if run.job.is_reboot() => "no reboot required".to_owned(),
            (Phase::NotNeeded, _) => "up to date".to_owned(),
            (Phase::Skipped(reason), _) => format!("skipped, because {reason}"),
            (Phase::Done, _) => "done".to_owned(),
            (Phase::Preparing | Phase::Restarting(_), _) => "in progress".to_owned(),
            (Phase::Waiting, None) => "reboot".to_owned(),
            (Phase::Waiting, Some(package)) => {
                format!("upgrade from {} with {}", node.description.engine_version, package.name)
            }
        };
        plan.lines.push(format!("{name}: {action}"));

        if let Some((host, package)) = host.zip(package)
            && matches!(phase, Phase::Waiting | Phase::Preparing)
            && host.staged.as_ref() != Some(&package.sha256)
        {
            let sha256 = package.sha256.clone();
            let node_id = node.id.to_string();
            plan.uploads.push(Upload { node_id, node_name: name.to_owned(), sha256 });
        }
        if phase.is_remaining() {
            plan.needs_unlock_key |= has_autolock && node.manager.is_some();
            plan.warnings.extend(warnings(facts, run, node));
        }
    }
    plan
}

fn warnings(facts: &ClusterFacts, run: &Run, node: &Node) -> Vec<String> {
    let name = node.hostname();
    let mut found = Vec::from_iter(facts.quorum_obstacle(node));
    if node.manager.is_some() && facts.voters() < 3 {
        found.push(format!(
            "the API is unavailable while {name} restarts, with fewer than three managers"
        ));
    }
    if run.job.is_reboot() {
        found.extend(drain::outages(&facts.view, node));
        found.extend(drain::stalled_moves(facts, node));
    }

    if node.id.to_string() == run.last {
        let then = match facts.view.cluster().is_some_and(|cluster| cluster.spec.autolock) {
            true => "once you have run `shoal swarm unlock` on it",
            false => "automatically",
        };
        found.push(format!("this command ends when {name} reboots; it returns to service {then}"));
    }
    found
}
