//! Finds the states of a volume that `shoal status` reports, with the way out of each.

use types::{TaskState, Volume, VolumeCondition, VolumePhase, WriterState};

use crate::group::VolumeGroup;
use crate::{VolumeInput, VolumeTimers, failover, moves, status};

/// `None` if the volume works, or is about to recover without help.
#[must_use]
pub fn condition(input: VolumeInput<'_>, volume: &Volume) -> Option<VolumeCondition> {
    let mut tasks = volume.services.iter().flat_map(|id| input.view.tasks_of_service(*id));
    let is_needed = volume.phase == VolumePhase::Missing
        || tasks.any(|task| task.desired <= TaskState::Running);
    if !is_needed || !input.has_all_reports() {
        return None;
    }

    if failover::is_isolated(input, volume) {
        let is_serving = input.replica(volume, volume.standby)?.writers == WriterState::Active;
        is_serving.then_some(VolumeCondition::Isolated)
    } else if failover::is_stranded(input, volume) {
        unavailable(input, volume)
    } else if moves::is_disk_full(input, volume) && volume.target.is_none() {
        let group = VolumeGroup::of(input.view, volume);
        let nodes = group.candidates(input, &VolumeTimers::default(), volume.primary?);
        let roomy =
            nodes.iter().map(|node| node.id).filter(|id| moves::has_spare_space(input, *id));
        Some(VolumeCondition::DiskFull {
            target: roomy.min_by_key(|id| volume.standby != Some(*id)),
        })
    } else {
        cannot_leave(input, volume).then_some(VolumeCondition::CannotLeave)
    }
}

fn cannot_leave(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let primary = volume.primary.and_then(|id| input.view.node(id));
    let is_drained = primary.is_some_and(|node| node.is_drained() && !node.is_rebooting());
    is_drained
        && input.view.moves_with_tasks(volume)
        && volume.target.is_none()
        && !VolumeGroup::of(input.view, volume).has_candidate(input)
}

fn unavailable(input: VolumeInput<'_>, volume: &Volume) -> Option<VolumeCondition> {
    let group = VolumeGroup::of(input.view, volume);
    let is_recovering = |item: &Volume| {
        item.accepts_loss || item.job.as_ref().is_some_and(|job| job.action.replaces_data())
    };
    if group.volumes.iter().any(is_recovering) {
        return None;
    }
    let blocker = failover::failover_blocker(input, &group)?;

    // Accepting the loss applies to the whole group, and empties each volume that has no copy.
    let lacks_copy = |item: &&Volume| {
        failover::is_stranded(input, item) && failover::best_copy(input, item).is_none()
    };
    let has_backup = |item: &Volume| item.backup_done.is_some() && item.policy().backup.is_some();
    let argument = |item: &Volume| input.view.volume_argument(item);
    let start = format!("run `shoal volume start {} --accept-loss`", argument(volume));
    let way_out = match group.volumes.iter().filter(lacks_copy).max_by_key(|item| has_backup(item))
    {
        Some(bare) if has_backup(bare) => format!("run `shoal volume restore {}`", argument(bare)),
        Some(bare) => format!("give up all data in {} and {start}", bare.name),
        None => format!("{start} to continue from the copy"),
    };

    let (cause, mut lost) = status::stranding(input, volume);
    let standby = volume.standby.filter(|_| volume.standby_is_complete);
    if let Some(node) = standby.and_then(|id| input.view.node(id)).filter(|node| node.is_lost()) {
        lost = format!("{lost} or the standby {}", node.hostname());
    }
    Some(VolumeCondition::Unavailable {
        reason: format!("{cause} and {blocker}"),
        hint: format!("bring {lost} back, or {way_out}"),
    })
}
