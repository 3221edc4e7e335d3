//! Reports that a cluster is a rehearsal, and finds the volumes that only a backup can bring back.

use state::Snapshot;
use types::Volume;

use crate::{Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot) -> impl Iterator<Item = Problem> {
    let rehearsal = view.is_rehearsal().then(|| {
        let message = "this cluster is a rehearsal: backups, jobs, alerts and certificate orders \
                       are off";
        let hint = "when you have finished, run `shoal swarm leave --force` on its hosts";
        Problem::new(ProblemKind::Rehearsal, Subject::cluster(), message.into(), hint.into())
    });
    view.volumes().filter_map(|volume| needs_restore(view, volume)).chain(rehearsal)
}

fn needs_restore(view: &Snapshot, volume: &Volume) -> Option<Problem> {
    // A node that is only down may return with newer data than the backup has.
    let is_gone = |id| view.node(id).is_none_or(|node| node.is_lost() && view.is_rehearsal());
    let has_no_copy = is_gone(volume.primary?) && volume.standby.is_none_or(is_gone);
    (has_no_copy && !volume.services.is_empty() && volume.policy().backup.is_some()).then(|| {
        let name = &volume.name;
        Problem::new(
            ProblemKind::VolumeUnavailable,
            Subject::volume(volume),
            format!("the nodes that had volume {name} are gone"),
            format!("run `shoal volume restore {}`", view.volume_argument(volume)),
        )
    })
}
