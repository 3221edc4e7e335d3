//! The status lines of `volume ls --cluster` and `explain`, and the checks before `volume move` and
//! `volume start`.
//!
//! Each reason comes from the same function that makes the decision, so the two cannot disagree.

use base::Millis;
use types::volume_policy::WORD;
use types::{
    ArrivalKind, LocalVolume, LossGuard, Node, NodeId, Volume, VolumePhase, VolumePolicy, limits,
    retained,
};

use crate::group::{Group, is_indispensable};
use crate::{Input, Memory, failover, jobs, moves};

pub(crate) fn seconds(time: Millis) -> String {
    format!("{} s", time.0.div_ceil(1_000))
}

fn name(input: Input<'_>, node: Option<NodeId>) -> String {
    node.map_or_else(|| "no node yet".to_owned(), |node| input.view.node_name(node))
}

/// Checks a move before it is requested.
///
/// # Errors
/// The reason why the node cannot take the volume.
pub fn check_target(input: Input<'_>, volume: &Volume, node: &Node) -> Result<(), &'static str> {
    volume
        .home
        .and_then(|home| input.report(home))
        .ok_or("its present node is away, or of an older release")?;
    if input.lacks_data(volume) {
        return Err("its data is missing");
    }
    Group::of(input.view, volume).check_node(input, node)
}

/// Checks a start without the primary, and returns what prevents an automatic failover.
///
/// # Errors
/// The reason why accepting a loss would not help.
pub fn check_start(input: Input<'_>, volume: &Volume) -> Result<Option<String>, &'static str> {
    if failover::is_impaired(input, volume) {
        return Ok(Some(format!("{} is up, and has the newest data", name(input, volume.home))));
    }
    if !failover::is_stranded(input, volume) {
        return Err("its node is not down, and its data is not missing; \
                    `shoal volume move` takes it to another node without any loss");
    }
    let group = Group::of(input.view, volume);
    failover::refuge(input, &group).map(|_| failover::obstacle(input, &group))
}

/// Warns of each copy that accepting the loss would promote although nobody has verified it.
#[must_use]
pub fn start_warnings(input: Input<'_>, volume: &Volume) -> Vec<String> {
    let warning = |member: &Volume| {
        let (node, copy) = failover::best_copy(input, member)?;
        let is_verified = copy.scrub.is_some_and(|scrub| scrub.verified_age.is_some());
        (!is_verified).then(|| {
            format!(
                "{}: the copy on {} could not be compared with the primary's data, because it is \
                 new or its daemon has restarted: check the data, or restore a backup",
                member.name,
                input.view.node_name(node)
            )
        })
    };
    Group::of(input.view, volume).volumes.iter().filter_map(warning).collect()
}

/// Everything about the volume that is in progress or wrong. It is empty if all is well.
#[must_use]
pub fn status(input: Input<'_>, volume: &Volume) -> Vec<String> {
    let (group, home) = (Group::of(input.view, volume), name(input, volume.home));
    if failover::is_stranded(input, volume) {
        let failure = volume.outcome.clone().and_then(|outcome| outcome.result.err());
        let lines = [of_stranded(input, volume, &group)].into_iter();
        return lines.chain(jobs::status(input, volume)).chain(failure).collect();
    }
    let mut lines = Vec::new();
    lines.extend(VolumePolicy::parse(&volume.labels).err().map(|fault| fault.to_string()));
    lines.extend(volume.target.map(|_| format!("moves to {}", name(input, volume.target))));
    lines.extend((volume.phase == VolumePhase::Opening).then(|| format!("opens on {home}")));
    lines.extend(jobs::status(input, volume));
    if let Some(id) =
        volume.home.filter(|id| volume.target.is_none() && moves::must_leave(input, &group, *id))
    {
        if input.report(id).is_none() {
            lines.push(format!("cannot leave {home}, which is away or of an older release"));
        } else if group.candidates(input, &Memory::default(), id).is_empty() {
            lines.push(format!("has to leave {home}, and no other node can take it"));
        }
    }
    lines.extend(rollback(input, volume));
    lines.extend(of_copy(input, volume, &group));
    lines.extend(
        [volume.home, volume.holder].into_iter().filter_map(|node| input.problem(volume, node)),
    );
    lines.extend(volume.outcome.clone().and_then(|outcome| outcome.result.err()));
    lines.extend(input.replica(volume, volume.home).and_then(|replica| replica.remark.clone()));
    lines
}

/// Names the newest copy that a standby retained because the primary came back with other data.
fn rollback(input: Input<'_>, volume: &Volume) -> Option<String> {
    let is_evidence = |local: &&LocalVolume| {
        local.kept.as_ref().is_some_and(|reason| reason.starts_with(retained::ROLLED_BACK))
            && retained::origin(&local.name) == Some(&volume.name)
    };
    let found = input.facts.reports.iter().flat_map(|(node, report)| {
        report.volumes.local.iter().filter(is_evidence).map(move |local| (&local.name, *node))
    });
    let (name, node) = found.max()?;
    Some(format!(
        "its data was replaced or rolled back on disk, so {name} on {} may be newer: run `shoal \
         volume use {name}`, or remove that volume",
        input.view.node_name(node)
    ))
}

fn of_stranded(input: Input<'_>, volume: &Volume, group: &Group) -> String {
    let home = name(input, volume.home);
    let (cause, lost) = match failover::is_home_lost(input, volume) {
        true => (format!("{home} is down"), &*home),
        false => {
            let failure = input.replica(volume, volume.home).and_then(|one| one.failure.as_ref());
            let detail = failure.map(|why| format!(" ({why})")).unwrap_or_default();
            (format!("its data is missing on {home}{detail}"), "the data")
        }
    };
    let start = format!("`shoal volume start {} --accept-loss`", volume.name);
    let has_backup = volume.backup_done.is_some() && volume.policy().backup.is_some();
    match failover::obstacle(input, group) {
        // Without a copy, accepting the loss would start the task with an empty volume.
        Some(why) if has_backup && failover::best_copy(input, volume).is_none() => format!(
            "{cause} and {why}: bring {lost} back, or run `shoal volume restore {}`",
            volume.name
        ),
        Some(why) => format!("{cause} and {why}: bring {lost} back, or run {start}"),
        None if volume.services.is_empty() => {
            format!("{cause}: the copy opens when a service needs it, or by {start}")
        }
        None => format!("{cause}: the copy opens when its lease has run out"),
    }
}

fn of_copy(input: Input<'_>, volume: &Volume, group: &Group) -> Option<String> {
    let policy = Some(volume.policy())
        .filter(|policy| policy.is_copied && volume.phase == VolumePhase::Open)?;
    let holder = name(input, volume.holder);
    // Allow for the time that the sync itself takes.
    let late = input
        .copy_age(volume)
        .filter(|age| age.0 > policy.round_period().0 + policy.max_loss.0 / 3);
    Some(match (volume.holder, late) {
        (None, _) => "no other node takes a copy yet".to_owned(),
        (Some(id), _) if input.is_lost(id) => format!("{holder}, which has the copy, is down"),
        _ if !volume.holder_is_whole => format!("the first copy is on its way to {holder}"),
        (_, Some(age)) => {
            format!("the copy is {} old, {} are allowed", seconds(age), seconds(policy.max_loss))
        }
        _ => return weakness(input, volume, group),
    })
}

/// Why a volume with a fresh copy is less safe than it looks.
fn weakness(input: Input<'_>, volume: &Volume, group: &Group) -> Option<String> {
    if let Some(bare) = group.volumes.iter().find(|other| !other.policy().is_copied) {
        let name = &bare.name;
        return Some(format!(
            "does not fail over unasked: its task also needs {name}, which has no copy"
        ));
    }
    let policy = volume.policy();
    let node = input.view.node(volume.holder?)?;
    let standby = name(input, volume.holder);
    let scrub = input.replica(volume, volume.holder).and_then(|copy| copy.scrub);
    if let Some(blocks) = scrub.map(|scrub| scrub.damaged_blocks).filter(|blocks| *blocks > 0) {
        return Some(format!("repairing {blocks} damaged blocks of the copy on {standby}"));
    }
    let is_unguarded = match volume.loss_guard {
        LossGuard::Off => input.view.format_level() < limits::VOLUME_SAFETY_LEVEL,
        LossGuard::Requested => input.is_known_to_home(volume),
        LossGuard::Enforced => false,
    };
    if is_unguarded && policy.max_loss.0 < policy.round_period().0 + WORD.0 + 1_000 {
        return Some(
            "automatic failover is not ready; if this lasts, finish upgrading the nodes and run \
             `shoal service update --force`"
                .to_owned(),
        );
    }
    if let Err(why) = group.check_fit(input.view, node) {
        return Some(format!("its task could not start on the standby {standby}: {why}"));
    }
    is_indispensable(input.view, node).then(|| {
        format!(
            "its task stops if the standby {standby} goes down, because the cluster has no leader \
             without that manager: add a worker"
        )
    })
}

/// Lines for `explain`, each with the volume's name.
#[must_use]
pub fn explain(input: Input<'_>, volume: &Volume) -> Vec<String> {
    let copy = match input.copy_age(volume) {
        Some(age) => format!("its copy on {} is {} old", name(input, volume.holder), seconds(age)),
        None if volume.holder_is_whole => format!("its copy is on {}", name(input, volume.holder)),
        None => "it has no copy".to_owned(),
    };
    let mut lines = vec![format!("on {}; {copy}", name(input, volume.home))];
    lines.extend(volume.arrival.map(|arrival| {
        let (from, at) = (input.view.node_name(arrival.from), arrival.at);
        match (arrival.kind, arrival.copy_of.zip(arrival.loss)) {
            (ArrivalKind::Move, _) if arrival.is_reverted => {
                format!("came back at {at} because {from} could not open it, nothing was lost")
            }
            (ArrivalKind::Empty, _) if arrival.copy_of.is_some() => {
                let of = arrival.copy_of.unwrap_or(at);
                format!("restored at {at} from the backup of {of}; {from} keeps any newer data")
            }
            (ArrivalKind::Move, _) => format!("moved from {from} at {at}, nothing was lost"),
            (ArrivalKind::Empty, _) if volume.home == Some(arrival.from) => {
                format!("began empty at {at}, because its data was missing")
            }
            (ArrivalKind::Empty, _) => {
                format!("began at {at} without the data of {from}, which is kept there")
            }
            (_, None) => {
                let of = arrival.copy_of.map_or("unknown age".into(), |moment| moment.to_string());
                format!("opened at {at} from the copy of {of}; {from} keeps any newer data")
            }
            (_, Some((moment, loss))) => format!(
                "the copy of {moment}. At most {} of writes are lost; if {from} was only cut off, \
                 they are kept there",
                seconds(loss)
            ),
        }
    }));
    lines.extend(jobs::explain(input, volume));
    lines.extend(status(input, volume));
    lines.into_iter().map(|line| format!("{}: {line}", volume.name)).collect()
}
