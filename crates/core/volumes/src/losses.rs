//! Records the events that may have cost a volume acknowledged writes.
//!
//! A loss is stored in the same change as the failover that causes it, so no leader can miss it.

use base::Millis;
use types::{
    HandoverKind, LocalVolume, LossCause, NodeId, RetainCause, Volume, WriteLoss, retained,
};

use crate::VolumeInput;

/// The number of losses, and of former standbys, that a record keeps.
const HISTORY_MAX: usize = 8;
/// A retained volume is named by its node's clock, which may be behind the leader's.
const CLOCK_MARGIN: Millis = Millis::from_secs(60);
/// Limits how often a node's reports can change the record.
const ROLLBACK_INTERVAL: Millis = Millis::from_secs(30);

/// Runs after all other decisions about the volume.
pub(crate) fn decide(input: VolumeInput<'_>, volume: &mut Volume) {
    let Some(stored) = input.view.volume(&volume.key()) else { return };

    let is_new = |node: &NodeId| volume.standby_is_complete && !volume.copied_to.contains(node);
    let standby = volume.standby.filter(is_new);
    append(&mut volume.copied_to, standby);

    let loss = if volume.generation == stored.generation {
        name_retained_volumes(input, volume);
        rollback(input, volume)
    } else if volume.handover.is_some_and(|handover| handover.is_reverted) {
        // The volume is back on the node that has every write.
        let undone = handover_loss(stored);
        volume.losses.retain(|loss| undone.as_ref().is_none_or(|undone| undone.at != loss.at));
        None
    } else {
        let copy = input.replica(volume, volume.primary).filter(|it| it.state.is_copy());
        let is_unverified = copy.is_some_and(|copy| !copy.is_verified());
        handover_loss(volume).map(|loss| WriteLoss {
            is_unverified: is_unverified && loss.cause == LossCause::Failover,
            ..loss
        })
    };

    // A rollback rests on one node's word, which must not push the other losses out of the record.
    if let Some(new) = loss.as_ref().filter(|it| it.cause == LossCause::Rollback)
        && volume.losses.len() == HISTORY_MAX
    {
        let is_same_report =
            |old: &WriteLoss| old.cause == LossCause::Rollback && old.node == new.node;
        if let Some(index) = volume.losses.iter().position(is_same_report) {
            volume.losses.remove(index);
        }
    }
    append(&mut volume.losses, loss);
}

fn append<T>(history: &mut Vec<T>, item: Option<T>) {
    history.extend(item);
    history.drain(..history.len().saturating_sub(HISTORY_MAX));
}

fn handover_loss(volume: &Volume) -> Option<WriteLoss> {
    let handover = volume.handover.filter(|handover| handover.loss != Some(Millis::ZERO))?;
    let cause = match handover.kind {
        HandoverKind::Move => return None,
        HandoverKind::Failover => LossCause::Failover,
        HandoverKind::Empty if handover.copy_of.is_some() => LossCause::Restore,
        HandoverKind::Empty => LossCause::EmptyStart,
    };
    let loss = WriteLoss::new(handover.at, cause, handover.from);
    Some(WriteLoss { since: handover.copy_of, span: handover.loss, ..loss })
}

/// A former primary retains its directory only when it returns, which may be much later.
fn name_retained_volumes(input: VolumeInput<'_>, volume: &mut Volume) {
    for index in 0..volume.losses.len() {
        let loss = &volume.losses[index];
        if loss.retained.is_some()
            || !loss.is_problem(input.now)
            || input.local(&volume.name, Some(loss.node)).is_some()
                && volume.primary != Some(loss.node)
        {
            continue;
        }

        let is_recent =
            |name: &String| retained::time(name).is_some_and(|at| at + CLOCK_MARGIN >= loss.at);
        let found = newest_retained(input, volume, loss.node, |local| !is_rolled_back(local));
        volume.losses[index].retained = found.filter(is_recent);
    }
}

/// A standby that finds the primary's data older than its copy retains that copy.
fn rollback(input: VolumeInput<'_>, volume: &Volume) -> Option<WriteLoss> {
    let is_fresh = |loss: &WriteLoss| {
        loss.cause == LossCause::Rollback && input.now.since(loss.at) < ROLLBACK_INTERVAL
    };
    if volume.losses.iter().any(is_fresh) {
        return None;
    }

    // An older rollback may have been recorded already, and pushed out of the history since.
    let horizon = volume.losses.first().filter(|_| volume.losses.len() == HISTORY_MAX);
    volume.copied_to.iter().find_map(|node| {
        let name = newest_retained(input, volume, *node, is_rolled_back)?;
        let at = retained::time(&name)?;
        let is_news =
            input.now.since(at) < WriteLoss::NOTICE && horizon.is_none_or(|oldest| at > oldest.at);
        let loss = WriteLoss::new(input.now, LossCause::Rollback, *node);
        is_news.then_some(WriteLoss { retained: Some(name), ..loss })
    })
}

pub(crate) fn is_rolled_back(local: &LocalVolume) -> bool {
    local.retained_reason.as_ref().is_some_and(|reason| reason.cause == RetainCause::RolledBack)
}

/// The node's latest retained version of the volume, unless a loss names it already.
fn newest_retained(
    input: VolumeInput<'_>,
    volume: &Volume,
    node: NodeId,
    is_meant: impl Fn(&LocalVolume) -> bool,
) -> Option<String> {
    // The name ends up in alerts, so a node must not be able to add anything to it.
    let is_version = |name: &&String| {
        retained::time(name).is_some_and(|at| retained::name(&volume.name, at) == **name)
    };
    let all = input.report(node)?.volumes.local.iter();
    let meant = all.filter(|local| local.retained_reason.is_some() && is_meant(local));
    let name = meant.map(|local| &local.name).filter(is_version).max()?;

    let names_it = |loss: &WriteLoss| loss.node == node && loss.retained.as_ref() == Some(name);
    (!volume.losses.iter().any(names_it)).then(|| name.clone())
}
