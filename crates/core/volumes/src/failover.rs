//! Promotes the standby when a primary or its disk is lost.
//!
//! A volume is *stranded* while its primary is down or its data is missing. It fails over only once
//! no task can still be running on a lease from a manager. Unless a user accepts the loss, the copy
//! must also be intact and within `shoal.max-loss`.

use base::Millis;
use state::SetAsideReasons;
use types::limits::{BEAT_PERIOD_MAX, SUSPICION_PERIOD};
use types::loss_bound::{self, Outage};
use types::volume_policy::LEASE_PROMISE;
use types::{
    DiskActivity, HandoverKind, JobOutcome, LossGuard, NodeId, ReplicaReport, ReplicaState,
    ScrubStatus, Task, TaskState, Volume, VolumePhase, WriterState,
};

use crate::group::{VolumeGroup, is_in_use, tasks};
use crate::namesakes::is_occupied;
use crate::status::seconds;
use crate::timers::Wait;
use crate::{CONFIRMATION_MAX, VolumeInput, VolumeTimers, jobs, moves};

/// A standby reports its copies every second.
const REPORT_DELAY_MAX: Millis = Millis(1_500);

/// Covers the nodes' clocks, and a primary that was heard while its tasks were paused.
const REVERT_MARGIN: Millis = Millis::from_secs(90);

pub(crate) fn is_stranded(input: VolumeInput<'_>, volume: &Volume) -> bool {
    volume.phase == VolumePhase::Missing || is_primary_down(input, volume)
}

pub(crate) fn is_primary_down(input: VolumeInput<'_>, volume: &Volume) -> bool {
    volume.primary.is_some_and(|primary| input.is_lost(primary))
}

/// Stops the tasks of a volume whose data has vanished until it is back, and those of a group
/// whose primary a user has given up on.
pub(crate) fn decide_missing(input: VolumeInput<'_>, group: &mut VolumeGroup) {
    let is_overruled =
        group.volumes.iter().any(|volume| volume.accepts_loss && is_impaired(input, volume));
    for volume in &mut group.volumes {
        if volume.phase == VolumePhase::Missing {
            continue;
        }
        if input.lacks_data(volume) || is_overruled && has_copy_to_promote(volume) {
            jobs::on_failover(input, volume, "its data is missing");
            volume.phase = VolumePhase::Missing;
            volume.target = None;
        }
    }
    // Once a user has given up on the primary, data that comes back must not cancel the failover.
    if group.volumes.iter().all(|volume| !volume.accepts_loss) {
        let is_back =
            |item: &&mut Volume| item.phase == VolumePhase::Missing && input.is_open(item);
        group.volumes.iter_mut().filter(is_back).for_each(|item| item.phase = VolumePhase::Open);
    }
}

fn has_copy_to_promote(volume: &Volume) -> bool {
    volume.standby_is_complete
        && !matches!(volume.phase, VolumePhase::Opening | VolumePhase::Replacing)
}

/// `true` if the primary is up but not doing its job, so that a user may promote the standby.
/// A healthy volume is moved instead, which loses nothing.
pub(crate) fn is_impaired(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let late = loss_bound::late_after(volume.policy().max_loss);
    let wanted = || tasks(input.view, volume).filter(|task| task.is_active());
    let is_down =
        wanted().next().is_some() && wanted().all(|task| task.status.state != TaskState::Running);
    !is_stranded(input, volume)
        && has_copy_to_promote(volume)
        && best_copy(input, volume).is_some()
        && (is_down
            || input.problem(volume, volume.primary).is_some()
            || input.copy_age(volume).is_none_or(|age| age > late))
}

/// `true` if no task can be writing to a stranded volume any more.
pub(crate) fn can_take_over(input: VolumeInput<'_>, volume: &Volume) -> bool {
    is_fenced(input, volume) && !may_have_standby_lease(input, volume)
}

/// For a stranded volume: `true` if no task is running on its primary, and none can start there.
fn is_fenced(input: VolumeInput<'_>, volume: &Volume) -> bool {
    match is_primary_down(input, volume) {
        true => volume.primary.is_some_and(|primary| input.is_fenced(primary)),
        // A primary that has confirmed this phase starts no task, even if the data returns.
        false => {
            input.is_known_to_primary(volume)
                && (!is_in_use(input.view, volume) || input.disk(volume) == DiskActivity::Hung)
        }
    }
}

/// `true` while the primary's disk has stalled, and the volume could fail over if it hangs.
pub(crate) fn awaits_disk(input: VolumeInput<'_>, volume: &Volume) -> bool {
    input.disk(volume) != DiskActivity::Working && has_working_standby(input, volume)
}

pub(crate) fn has_working_standby(input: VolumeInput<'_>, volume: &Volume) -> bool {
    volume.standby.is_some_and(|standby| input.is_responsive(standby))
        && input.problem(volume, volume.standby).is_none()
}

/// `true` until the standby reports that its lease promise has expired. The standby would not
/// promote its copy any sooner, and a primary that comes back before then loses nothing.
fn may_have_standby_lease(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let Some(copy) = input.replica(volume, volume.standby) else { return false };
    let is_heard = copy.primary_silence.is_some_and(|silence| silence < LEASE_PROMISE);
    copy.is_resuming || volume.phase != VolumePhase::Missing && is_heard
}

/// `true` if the standby may not have reported the last sync before the primary lost its data. A
/// primary of an earlier release syncs each volume alone, so that sync may have parted the copies.
fn may_miss_last_sync(input: VolumeInput<'_>, memory: &mut VolumeTimers, volume: &Volume) -> bool {
    !is_primary_down(input, volume)
        && volume.loss_guard != LossGuard::Enforced
        && memory.timers.elapsed(input, volume.id, Wait::LastReport) < REPORT_DELAY_MAX
}

pub(crate) fn decide(input: VolumeInput<'_>, memory: &mut VolumeTimers, group: &mut VolumeGroup) {
    group.volumes.iter_mut().for_each(|volume| volume.accepts_loss &= is_stranded(input, volume));
    let stranded = || group.volumes.iter().filter(|volume| is_stranded(input, volume));
    if stranded().next().is_none() || !stranded().all(|volume| is_fenced(input, volume)) {
        return;
    }
    // The task couldn't start on the standby, so a failover would only lose the last writes.
    let is_useless = |volume: &Volume| {
        !volume.accepts_loss
            && volume.standby.is_some_and(|node| group.is_anchored_elsewhere(input.view, node))
    };
    if stranded().any(is_useless) {
        return;
    }
    // Accepting a loss skips the checks of the copy, but never the fencing above. The standby also
    // waits for its own lease promise to expire before it promotes the copy.
    let is_accepted = stranded().any(|volume| volume.accepts_loss);
    let is_needless = stranded().all(|volume| volume.services.is_empty())
        || !stranded().all(|volume| can_take_over(input, volume))
        || stranded().count() > 1 && stranded().any(|it| may_miss_last_sync(input, memory, it));
    if !is_accepted && (is_needless || failover_blocker(input, group).is_some()) {
        return;
    }
    let Ok(refuge) = fallback_node(input, group) else { return };
    for volume in group.volumes.iter_mut().filter(|volume| is_stranded(input, volume)) {
        jobs::on_failover(input, volume, "its node is down");
        let copy = if is_accepted {
            best_copy(input, volume)
        } else {
            volume.standby.zip(input.replica(volume, volume.standby))
        };
        let Some((node, copy)) = copy else {
            moves::change_primary(input, volume, refuge, HandoverKind::Empty);
            continue;
        };
        let loss = max_possible_loss(input, volume, node, copy);
        // After a cluster restore, the copy may be of a later generation than the record.
        volume.generation = volume.generation.max(copy.generation);
        moves::change_primary(input, volume, node, HandoverKind::Failover);
        if let Some(arrival) = &mut volume.handover {
            arrival.copy_of = copy.synced_at;
            arrival.loss = loss;
        }
        if let Some(blocks) = copy.scrub.map(|scrub| scrub.damaged_blocks).filter(|n| *n > 0) {
            // A damaged block may be of any age, so no bound holds.
            volume.handover.iter_mut().for_each(|arrival| arrival.loss = None);
            let warning = ScrubStatus::promotion_warning(blocks);
            volume.outcome = Some(JobOutcome::new(input.view.index() + 1, Err(warning)));
        }
    }
}

/// The node for volumes that have no copy, once a user has accepted the loss.
pub(crate) fn fallback_node(
    input: VolumeInput<'_>,
    group: &VolumeGroup,
) -> Result<NodeId, &'static str> {
    // Starting empty would be a needless loss, because the copy only has to wait for its node.
    if group.volumes.iter().any(|volume| is_copy_blocked(input, volume)) {
        return Err(
            "the node with its copy has another volume with that name: move or remove that",
        );
    }
    rescue_node(input, group)
}

/// `true` if the volume needs its copy, but a namesake has the directory on that node.
pub(crate) fn is_copy_blocked(input: VolumeInput<'_>, volume: &Volume) -> bool {
    is_stranded(input, volume)
        && best_copy(input, volume).is_some_and(|(node, _)| is_occupied(input, volume, node))
}

/// The best node for a stranded group: one that has some of its data, or else any that fits.
pub(crate) fn rescue_node(
    input: VolumeInput<'_>,
    group: &VolumeGroup,
) -> Result<NodeId, &'static str> {
    let present = |volume: &Volume| match is_stranded(input, volume) {
        // If the move never completed, the former primary still has the data and reopens it.
        true => best_copy(input, volume)
            .filter(|(node, _)| !is_occupied(input, volume, *node))
            .or_else(|| {
                input.replicas(volume).find(|(node, item)| {
                    let has_dead_disk = item.failure.is_some() && item.problem.is_some();
                    !item.state.is_copy()
                        && !has_dead_disk
                        && !input.is_lost(*node)
                        && !is_occupied(input, volume, *node)
                })
            })
            .map(|(node, _)| node),
        false => volume.primary,
    };
    let any = || {
        group.choose_standby(
            input,
            &VolumeTimers::default(),
            group.volumes.iter().find_map(|volume| volume.primary)?,
        )
    };
    group.volumes.iter().find_map(present).or_else(any).ok_or("no other node can run its tasks")
}

/// The newest complete copy, even if its node is no longer the standby.
pub(crate) fn best_copy<'a>(
    input: VolumeInput<'a>,
    volume: &Volume,
) -> Option<(NodeId, &'a ReplicaReport)> {
    let whole = input
        .replicas(volume)
        .filter(|(node, item)| item.state == ReplicaState::Complete && !input.is_lost(*node));
    let is_record_current = input.newer_copy(volume).is_none();
    whole.max_by_key(|(node, item)| {
        let is_standby = Some(*node) == volume.standby;
        // Any node can claim a higher generation, so an up-to-date standby comes first.
        (
            is_record_current && is_standby && item.generation >= volume.generation,
            item.generation,
            is_standby,
        )
    })
}

/// The longest span of writes that this copy can lack.
fn max_possible_loss(
    input: VolumeInput<'_>,
    volume: &Volume,
    standby: NodeId,
    copy: &ReplicaReport,
) -> Option<Millis> {
    let is_standby = volume.standby == Some(standby) && copy.generation == volume.generation;
    let is_enforced = is_standby && volume.loss_guard == LossGuard::Enforced;
    if is_enforced && has_every_write(input, volume, standby, copy) {
        return Some(Millis::ZERO);
    }

    if copy.copy_age.is_none() {
        let max_loss = volume.policy().max_loss;
        let kept = copy.kept_max_loss.filter(|_| is_enforced)?.max(max_loss);
        // That record goes back in time with the standby's disk, if that is reverted to a snapshot.
        let heard = input.facts.last_heard.get(&volume.primary?).map(|at| input.since(*at));
        let age = input.now.since(copy.synced_at?);
        let is_reverted = heard.is_some_and(|silence| age.0 > silence.0 + kept.0 + REVERT_MARGIN.0);
        return (!is_reverted).then_some(kept);
    }

    // A standby that has restarted may have answered the primary up to then, and a former standby
    // doesn't know who else did.
    let standby_silence = input.age_now(standby, copy.primary_silence).filter(|_| is_standby);
    let outage = Outage {
        copy_age: input.age_now(standby, copy.copy_age)?,
        standby_silence: standby_silence.unwrap_or(Millis::ZERO),
        // The previous leader may have renewed leases for a moment after this one took over.
        manager_silence: input
            .silence(volume.primary?)
            .min(Millis(input.since(input.facts.leads_since).0.saturating_sub(CONFIRMATION_MAX.0))),
        enforced: is_enforced.then(|| volume.policy().max_loss),
    };
    // Once the primary has reported its tasks as stopped, the copy cannot lack more than its age.
    let has_stopped = !is_primary_down(input, volume) && is_fenced(input, volume);
    let by_age = Millis(outage.copy_age.0.saturating_add(BEAT_PERIOD_MAX.0));
    Some(if has_stopped { outage.loss().min(by_age) } else { outage.loss() })
}

/// `true` if nothing has written to the volume since the standby's last sync. This holds only while
/// the loss guard is enforced, because a task then cannot resume without the standby's knowledge.
fn has_every_write(
    input: VolumeInput<'_>,
    volume: &Volume,
    standby: NodeId,
    copy: &ReplicaReport,
) -> bool {
    match copy.writers {
        WriterState::Active => false,
        WriterState::Held => true,
        // Without a service, whatever writes to it is unknown to the cluster.
        WriterState::Idle if volume.services.is_empty() => false,
        // A task may have started just after the primary's last request.
        WriterState::Idle => {
            let Some((primary, age)) = volume.primary.zip(input.age_now(standby, copy.copy_age))
            else {
                return false;
            };
            let may_have_run = |task: &Task| {
                let has_ended =
                    task.status.state.is_terminal() && input.now.since(task.status.at) > age;
                volume.services.contains(&task.service) && !has_ended
            };
            // If the managers reached the primary for longer, that task may be deleted by now.
            let is_latest = input
                .age_now(standby, copy.primary_silence)
                .is_some_and(|silence| silence.0 <= input.silence(primary).0 + SUSPICION_PERIOD.0);
            is_latest && !input.view.tasks_on_node(primary).any(|task| may_have_run(task))
        }
    }
}

/// `true` if the managers cannot reach the primary, but its standby can.
pub(crate) fn is_isolated(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let copy = volume.standby.zip(input.replica(volume, volume.standby));
    let silence = copy.and_then(|(standby, copy)| input.age_now(standby, copy.primary_silence));
    is_primary_down(input, volume)
        && volume.phase != VolumePhase::Missing
        && silence.is_some_and(|silence| silence < SUSPICION_PERIOD)
}

/// Explains why the group does not fail over automatically.
pub(crate) fn failover_blocker(input: VolumeInput<'_>, group: &VolumeGroup) -> Option<String> {
    let mut stranded = group.volumes.iter().filter(|volume| is_stranded(input, volume));
    let of_member = stranded.find_map(|volume| {
        let name = &volume.name;
        let policy = volume.policy();
        if let Some(node) = input.newer_copy(volume) {
            let node = input.view.node_name(node);
            return Some(format!(
                "{node} has a newer copy of {name}, from a primary that has not come back since \
                 the cluster was restored"
            ));
        }
        let Some(standby) = volume.standby.filter(|_| policy.is_replicated) else {
            return Some(format!("{name} has no copy"));
        };
        let standby_name = input.view.node_name(standby);
        if !input.is_responsive(standby) {
            return Some(format!(
                "{standby_name}, which has the copy of {name}, is not responding"
            ));
        }
        let is_whole = volume.standby_is_complete
            && input.state(volume, volume.standby) == Some(ReplicaState::Complete);
        let Some(copy) = input.replica(volume, volume.standby).filter(|_| is_whole) else {
            return Some(format!("the copy of {name} on {standby_name} is incomplete"));
        };
        if copy.scrub.is_some_and(|scrub| scrub.damaged_blocks > 0) {
            return Some(format!("the copy of {name} on {standby_name} is damaged"));
        }
        if is_occupied(input, volume, standby) {
            return Some(format!(
                "{standby_name} has the copy of {name}, and another volume with that name"
            ));
        }
        if is_isolated(input, volume) {
            return Some(format!(
                "{standby_name} can still reach it, so its tasks keep running there"
            ));
        }
        match max_possible_loss(input, volume, standby, copy) {
            None => Some(format!("the age of the copy of {name} is not known")),
            Some(loss) if loss > policy.max_loss => Some(format!(
                "the copy of {name} is up to {} behind, but only {} are allowed",
                seconds(loss),
                seconds(policy.max_loss)
            )),
            Some(_) => set_aside_services(input, group, name),
        }
    });
    of_member.or_else(|| inconsistency(input, group))
}

/// A failover gives up the latest writes, which gains nothing if no task can start afterwards.
/// Only the orchestrator counts, because it is retried even while the volume stays where it is.
fn set_aside_services(input: VolumeInput<'_>, group: &VolumeGroup, name: &str) -> Option<String> {
    let reasons = SetAsideReasons::for_steps(input.view, |step| step == "orchestrator");
    let mut services = group.volumes.iter().flat_map(|volume| &volume.services).peekable();
    let is_pointless = services.peek().is_some() && services.all(|id| reasons.of(*id).is_some());
    is_pointless.then(|| format!("every service that uses {name} is set aside"))
}

/// Volumes of one task fail over only together, and only to copies of the same moment. Otherwise a
/// database could find its data ahead of its log.
fn inconsistency(input: VolumeInput<'_>, group: &VolumeGroup) -> Option<String> {
    let moment = |volume: &Volume| {
        let copy = input.replica(volume, volume.standby).filter(|_| is_stranded(input, volume));
        copy.map(|copy| (volume.standby, copy.synced_at))
    };
    let first = group.volumes.iter().find(|volume| is_stranded(input, volume))?;
    let on_same_node = |other: &&Volume| other.primary == first.primary;
    let other =
        group.volumes.iter().filter(on_same_node).find(|item| moment(item) != moment(first))?;
    Some(format!(
        "the copies of {} and {} are not from the same point in time",
        first.name, other.name
    ))
}
