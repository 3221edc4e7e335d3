//! Reports what a recovery leaves to the user: a rehearsal, unknown tasks, and the volumes that
//! only a backup can bring back.

use std::collections::BTreeSet;

use state::Snapshot;
use types::{NodeId, Volume};

use crate::remedy::Command;
use crate::{LiveFacts, Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot) -> impl Iterator<Item = Problem> {
    let rehearsal = view.is_rehearsal().then(|| {
        let message = "this cluster is a rehearsal: backups, jobs, alerts and certificate orders \
                       are off";
        let leave = Command::new("swarm leave --force");
        let hint = format!("when you have finished, run {leave} on its hosts");
        Problem::new(ProblemKind::Rehearsal, Subject::cluster(), message.into(), hint)
            .cleared_by(leave)
    });
    view.volumes().filter_map(|volume| needs_restore(view, volume)).chain(rehearsal)
}

pub(crate) fn unknown_tasks(view: &Snapshot, facts: &LiveFacts) -> Option<Problem> {
    const NAMED_MAX: usize = 5;
    let describe = |(service, nodes): (&String, &BTreeSet<NodeId>)| match nodes.first() {
        Some(node) if nodes.len() == 1 => format!("{service} on {}", view.node_name(*node)),
        _ => format!("{service} on {} nodes", nodes.len()),
    };
    let mut names = Vec::from_iter(facts.unknown_tasks.iter().take(NAMED_MAX).map(describe));
    let more = facts.unknown_tasks.len() - names.len();
    names.extend((more > 0).then(|| format!("and {more} more")));

    (!names.is_empty()).then(|| {
        let message = format!("the managers have no record of tasks of {}", names.join(", "));
        let hint = "run `shoal swarm unknown` to adopt or remove them";
        Problem::new(ProblemKind::UnknownTasks, Subject::cluster(), message, hint.into())
    })
}

fn needs_restore(view: &Snapshot, volume: &Volume) -> Option<Problem> {
    // A node that is only down may return with newer data than the backup has.
    let is_gone = |id| view.node(id).is_none_or(|node| node.is_lost() && view.is_rehearsal());
    let has_no_copy = is_gone(volume.primary?) && volume.standby.is_none_or(is_gone);
    (has_no_copy && !volume.services.is_empty() && volume.policy().backup.is_some()).then(|| {
        let name = &volume.name;
        let restore = Command::new(&format!("volume restore {}", view.volume_argument(volume)));
        Problem::new(
            ProblemKind::VolumeUnavailable,
            Subject::volume(volume),
            format!("the nodes that had volume {name} are gone"),
            format!("run {restore}"),
        )
        .cleared_by(restore)
    })
}
