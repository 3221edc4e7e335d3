//! The status lines of `volume ls --cluster` and `explain`, and the checks before `volume move` and
//! `volume start`.
//!
//! Each reason comes from the same function that makes the decision, so the two cannot disagree.

use std::collections::BTreeSet;

use base::Millis;
use types::{
    FailoverRisk, HandoverKind, LocalVolume, Node, NodeId, Volume, VolumePhase, VolumePolicy,
    retained,
};

use crate::group::{VolumeGroup, is_indispensable};
use crate::listed::has_transfers;
use crate::{VolumeInput, failover, failover_risks, jobs, losses, moves};

pub(crate) fn seconds(time: Millis) -> String {
    format!("{} s", time.0.div_ceil(1_000))
}

fn node_name(input: VolumeInput<'_>, node: Option<NodeId>) -> String {
    node.map_or_else(|| "no node yet".to_owned(), |node| input.view.node_name(node))
}

/// Checks a move before it is requested.
///
/// # Errors
/// The reason why the node cannot take the volume.
pub fn check_target(
    input: VolumeInput<'_>,
    volume: &Volume,
    node: &Node,
) -> Result<(), &'static str> {
    volume
        .primary
        .and_then(|primary| input.report(primary))
        .ok_or("its current node is unreachable or runs an older release")?;
    if input.lacks_data(volume) {
        return Err("its data is missing");
    }
    let local = input.local(&volume.name, volume.primary);
    if volume.services.is_empty() && local.is_some_and(|it| it.has_data_elsewhere) {
        return Err(
            "a container has left the volume's data in an anonymous volume, which would stay \
             behind; run the service on the volume's node first",
        );
    }
    if volume.retained.is_some() && !has_transfers(input, node.id) {
        return Err("it runs an older release, which can't take a retained volume");
    }
    VolumeGroup::of(input.view, volume).check_node(input, node)
}

/// Checks a start without the primary, and returns what prevents an automatic failover.
///
/// # Errors
/// The reason why accepting a loss would not help.
pub fn check_start(
    input: VolumeInput<'_>,
    volume: &Volume,
) -> Result<Option<String>, &'static str> {
    if failover::is_impaired(input, volume) {
        return Ok(Some(format!(
            "{} is up and has the newest data",
            node_name(input, volume.primary)
        )));
    }
    if !failover::is_stranded(input, volume) {
        return Err(
            "its node is not down and its data is not missing; use `shoal volume move` to move it \
             without losing data",
        );
    }
    let group = VolumeGroup::of(input.view, volume);
    failover::fallback_node(input, &group).map(|_| failover::failover_blocker(input, &group))
}

/// Warns of each copy that accepting the loss would promote unverified, or do without.
#[must_use]
pub fn start_warnings(input: VolumeInput<'_>, volume: &Volume) -> Vec<String> {
    let warning = |member: &Volume| {
        let Some((node, copy)) = failover::best_copy(input, member) else {
            let absent = absent_copy(input, member).filter(|_| !has_data_elsewhere(input, member));
            return Some(format!("{}: the volume starts empty{}", member.name, absent?));
        };
        (!copy.is_verified()).then(|| {
            format!(
                "{}: the copy on {} could not be compared with the primary's data, because it is \
                 new or its daemon has restarted: check the data, or restore a backup",
                member.name,
                input.view.node_name(node)
            )
        })
    };
    let group = VolumeGroup::of(input.view, volume);
    let mut warnings = Vec::from_iter(group.volumes.iter().filter_map(warning));

    let copies = group.volumes.iter().filter_map(|member| failover::best_copy(input, member));
    if BTreeSet::from_iter(copies.map(|(_, copy)| copy.synced_at)).len() > 1 {
        warnings.push(format!(
            "{}: the copies of its task's volumes are not from the same point in time: check the \
             data, or restore a backup",
            volume.name
        ));
    }
    warnings
}

/// Everything about the volume that is in progress or wrong. It is empty if all is well.
#[must_use]
pub fn status(input: VolumeInput<'_>, volume: &Volume) -> Vec<String> {
    let group = VolumeGroup::of(input.view, volume);
    let primary = node_name(input, volume.primary);
    if failover::is_stranded(input, volume) {
        let failure = volume.outcome.clone().and_then(|outcome| outcome.result.err());
        let lines = [stranded_status(input, volume, &group)].into_iter();
        return lines.chain(jobs::status(input, volume)).chain(failure).collect();
    }
    let mut lines = Vec::new();
    lines.extend(VolumePolicy::parse(&volume.labels).err().map(|fault| fault.to_string()));
    lines.extend(volume.target.map(|_| format!("moving to {}", node_name(input, volume.target))));
    lines.extend(moves::awaited_image(input, volume).map(|it| format!("waiting for image {it}")));
    lines.extend((volume.phase == VolumePhase::Opening).then(|| format!("starting on {primary}")));
    lines.extend(jobs::status(input, volume));
    if let Some(id) =
        volume.primary.filter(|id| volume.target.is_none() && moves::must_leave(input, &group, *id))
    {
        if input.report(id).is_none() {
            lines.push(format!(
                "cannot leave {primary}, which is unreachable or runs an older release"
            ));
        } else if !group.has_candidate(input) {
            lines.push(format!("must leave {primary}, but no other node can take it"));
        }
    }
    lines.extend(rollback(input, volume));
    lines.extend(copy_status(input, volume));
    let successor = volume.successor.filter(|_| volume.target.is_none());
    lines.extend(
        successor.map(|id| {
            format!("{} becomes the standby once it has a copy", input.view.node_name(id))
        }),
    );
    lines.extend(
        [volume.primary, volume.standby].into_iter().filter_map(|node| input.problem(volume, node)),
    );
    lines.extend(volume.outcome.clone().and_then(|outcome| outcome.result.err()));
    lines.extend(input.replica(volume, volume.primary).and_then(|replica| replica.remark.clone()));
    lines
}

/// Names the newest copy that a standby retained because the primary came back with other data.
fn rollback(input: VolumeInput<'_>, volume: &Volume) -> Option<String> {
    let is_evidence = |local: &&LocalVolume| {
        losses::is_rolled_back(local) && retained::origin(&local.name) == Some(&volume.name)
    };
    // A retained volume has only a name, so other nodes may have retained a namesake's copy.
    let is_own = |node: &NodeId| {
        volume.copied_to.contains(node) || input.view.namesakes_of(volume).next().is_none()
    };
    let found =
        input.facts.reports.iter().filter(|(node, _)| is_own(node)).flat_map(|(node, report)| {
            report.volumes.local.iter().filter(is_evidence).map(move |local| (&local.name, *node))
        });
    let (name, node) = found.max()?;
    Some(format!(
        "its data was replaced or rolled back on disk, so {name} on {} may be newer: run `shoal \
         volume use {name}`, or remove that volume",
        input.view.node_name(node)
    ))
}

/// Says why a volume is stranded, and what has to come back.
pub(crate) fn stranding(input: VolumeInput<'_>, volume: &Volume) -> (String, String) {
    let primary = node_name(input, volume.primary);
    match failover::is_primary_down(input, volume) {
        true if volume.primary.is_some_and(|id| input.view.node(id).is_none()) => {
            ("its node was removed".to_owned(), "that host".to_owned())
        }
        true => (format!("{primary} is down"), primary),
        false if input.disk(volume) == types::DiskActivity::Hung => {
            (format!("its disk on {primary} hangs"), "the disk".to_owned())
        }
        false => {
            let failure =
                input.replica(volume, volume.primary).and_then(|item| item.failure.as_ref());
            let detail = failure.map(|reason| format!(" ({reason})")).unwrap_or_default();
            (format!("its data is missing on {primary}{detail}"), "the data".to_owned())
        }
    }
}

fn stranded_status(input: VolumeInput<'_>, volume: &Volume, group: &VolumeGroup) -> String {
    let (cause, lost) = stranding(input, volume);
    let argument = input.view.volume_argument(volume);
    let start = format!("`shoal volume start {argument} --accept-loss`");
    let has_backup = volume.backup_done.is_some() && volume.policy().backup.is_some();
    match failover::failover_blocker(input, group) {
        Some(reason) => {
            let restore = format!("run `shoal volume restore {argument}`");
            let copy = failover::best_copy(input, volume).map(|(node, _)| node);
            let is_blocked = failover::is_copy_blocked(input, volume);
            let way_out = match copy {
                _ if has_backup && (copy.is_none() || is_blocked) => restore,
                _ if is_blocked => "move the other volume".to_owned(),
                Some(node) if Some(node) == volume.standby => format!("run {start}"),
                Some(node) => {
                    format!("run {start} to use the older copy on {}", input.view.node_name(node))
                }
                None if has_data_elsewhere(input, volume) => format!("run {start}"),
                None => format!("run {start} to start with an empty volume"),
            };
            let absent = copy.is_none().then(|| absent_copy(input, volume)).flatten();
            format!(
                "{cause} and {reason}: bring {lost} back, or {way_out}{}",
                absent.unwrap_or_default()
            )
        }
        None if volume.services.is_empty() => {
            format!(
                "{cause}: the copy will be promoted when a service needs it, or when you run \
                 {start}"
            )
        }
        None => format!("{cause}: the copy will be promoted when the primary's lease expires"),
    }
}

/// `true` if a former primary still has the directory, after a move that never completed.
fn has_data_elsewhere(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let mut others = input.replicas(volume).filter(|(node, _)| Some(*node) != volume.primary);
    others.any(|(node, data)| !data.state.is_copy() && !input.is_lost(node))
}

/// Names the node that was last given a complete copy and is down, as the end of a sentence.
fn absent_copy(input: VolumeInput<'_>, volume: &Volume) -> Option<String> {
    let is_down = |id: &&NodeId| input.view.node(**id).is_some_and(|node| node.is_lost());
    let mut nodes = volume.copied_to.iter().filter(|id| Some(**id) != volume.primary);
    let node = input.view.node_name(*nodes.rfind(is_down)?);
    Some(format!("; {node} is down, and may have a copy"))
}

/// Why a replicated volume is less safe than it looks.
fn copy_status(input: VolumeInput<'_>, volume: &Volume) -> Option<String> {
    if !volume.policy().is_replicated || volume.phase != VolumePhase::Open {
        return None;
    }
    let standby = node_name(input, volume.standby);
    // The standby's problem has a line of its own.
    let mut risks = failover_risks(input, volume).into_iter();
    let risk = risks.find(|risk| !matches!(risk, FailoverRisk::StandbyBlocked(_)));
    let node = volume.standby.and_then(|id| input.view.node(id));
    if matches!(risk, None | Some(FailoverRisk::Unconfirmed))
        && node.is_some_and(|node| is_indispensable(input.view, node))
    {
        return Some(format!(
            "its task stops if the standby {standby} goes down, because the cluster has no leader \
             without that manager: add a worker"
        ));
    }

    let risk = risk?;
    let verdict = match risk {
        FailoverRisk::Unreplicated(_) => "will not fail over automatically: ",
        FailoverRisk::NameTaken => "cannot fail over: ",
        _ => "",
    };
    let detail = (risk == FailoverRisk::NoStandby).then(|| too_small(input, volume)).flatten();
    Some(format!("{verdict}{}{}", risk.reason(&standby), detail.unwrap_or_default()))
}

/// Names a node that has no space for a copy, as the end of a sentence.
fn too_small(input: VolumeInput<'_>, volume: &Volume) -> Option<String> {
    let size = input.local(&volume.name, volume.primary)?.size_bytes?;
    let mut others = input.view.nodes().filter(|it| Some(it.id) != volume.primary);
    let node = others.find(|node| {
        node.is_available() && input.report(node.id).is_some_and(|it| it.volumes.free_bytes < size)
    })?;
    Some(format!(": {} does not have enough disk space", node.hostname()))
}

/// Lines for `explain`, each with the volume's name.
#[must_use]
pub fn explain(input: VolumeInput<'_>, volume: &Volume) -> Vec<String> {
    let copy = match input.copy_age(volume) {
        Some(age) => {
            format!("its copy on {} is {} old", node_name(input, volume.standby), seconds(age))
        }
        None if volume.standby_is_complete => {
            format!("its copy is on {}", node_name(input, volume.standby))
        }
        None => "it has no copy".to_owned(),
    };
    let mut lines = vec![format!("on {}; {copy}", node_name(input, volume.primary))];
    lines.extend(volume.handover.map(|arrival| {
        let from = input.view.node_name(arrival.from);
        let at = arrival.at;
        match (arrival.kind, arrival.copy_of.zip(arrival.loss)) {
            (HandoverKind::Move, _) if arrival.is_reverted => {
                format!(
                    "moved back at {at} because {from} could not promote its copy; nothing was lost"
                )
            }
            (HandoverKind::Empty, _) if arrival.copy_of.is_some() => {
                let of = arrival.copy_of.unwrap_or(at);
                format!("restored at {at} from the backup of {of}; {from} keeps any newer data")
            }
            (HandoverKind::Move, _) if volume.losses.iter().any(|it| it.is_problem(input.now)) => {
                let loss = "writes may have been lost before that: see `shoal status`";
                format!("moved from {from} at {at}; {loss}")
            }
            (HandoverKind::Move, _) => format!("moved from {from} at {at}; nothing was lost"),
            (HandoverKind::Empty, _) if volume.primary == Some(arrival.from) => {
                format!("started empty at {at} because its data was missing")
            }
            (HandoverKind::Empty, _) => {
                format!("started at {at} without its data, which is retained on {from}")
            }
            (_, None) => {
                let of = arrival.copy_of.map_or("unknown age".into(), |moment| moment.to_string());
                format!("failed over at {at} to the copy of {of}; {from} keeps any newer data")
            }
            (_, Some((moment, Millis::ZERO))) => {
                format!("failed over to the copy of {moment}; nothing was lost")
            }
            (_, Some((moment, loss))) => format!(
                "failed over to the copy of {moment}. At most {} of writes are lost; if {from} was \
                 only cut off, they are retained there",
                seconds(loss)
            ),
        }
    }));
    lines.extend(jobs::explain(input, volume));
    lines.extend(status(input, volume));
    lines.into_iter().map(|line| format!("{}: {line}", volume.name)).collect()
}
