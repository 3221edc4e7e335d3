//! The problems of a volume's data: lost writes, a full disk, and waiting for a user.

use base::Timestamp;
use state::{Snapshot, StoredObject};
use types::{LossCause, Volume, VolumeCondition, WriteLoss};

use crate::remedy::Command;
use crate::{LiveFacts, Problem, ProblemKind, Subject};

/// Adds these problems to `found`, and corrects those of services that their volume explains.
pub(crate) fn add(view: &Snapshot, facts: &LiveFacts, now: Timestamp, found: &mut Vec<Problem>) {
    for volume in view.volumes() {
        view.isolate("volume-health", StoredObject::Volume(volume.key()), || {
            let losses = volume.losses.iter().filter(|loss| loss.is_problem(now));
            found.extend(losses.map(|loss| writes_lost(view, volume, loss)));
            if let Some(condition) = facts.volume_conditions.get(&volume.id) {
                add_condition(view, volume, condition, found);
            }
        });
    }
}

fn writes_lost(view: &Snapshot, volume: &Volume, loss: &WriteLoss) -> Problem {
    let name = &volume.name;
    let at = loss.at;
    let since = loss.since.map_or_else(|| "its last sync".to_owned(), |since| since.to_string());
    let event = match (loss.cause, loss.span.map(|span| span.0.div_ceil(1_000))) {
        (LossCause::Failover, Some(seconds)) => {
            format!("failed over, and lost up to {seconds} s of writes after {since}")
        }
        (LossCause::Failover, None) => {
            format!("failed over, and lost any writes between {since} and {at}")
        }
        (LossCause::Restore, _) => {
            format!("was restored from a backup, and lost any writes between {since} and {at}")
        }
        (LossCause::EmptyStart, _) => {
            format!("was started without its data, and lost the writes before {at}")
        }
        (LossCause::Rollback, _) => {
            format!("was rolled back on disk before {at}, and lost the writes since the snapshot")
        }
    };

    let node = view.node_name(loss.node);
    let place = match &loss.retained {
        Some(retained) => format!("; they were retained in {retained} on {node}"),
        None if view.node(loss.node).is_none() => String::new(),
        None => format!("; if {node} still has them, it will retain them as {name}.kept-TIME"),
    };

    let doubt = match loss.is_unverified {
        true => "; the copy was unverified, because it was new or its daemon had restarted",
        false => "",
    };
    let message = format!("volume {name} {event}{place}{doubt}");
    let argument = view.volume_argument(volume);
    let dismiss = Command::new(&format!("volume dismiss-loss {argument}"));
    let hint = format!("recover any data that you need, then run {dismiss}");
    // Each loss is an alert of its own, which stays open after the node has returned.
    Problem::new(ProblemKind::WritesLost, Subject::volume(volume), message, hint)
        .cleared_by(dismiss)
        .about(&format!("loss-{}", at.0))
}

fn add_condition(
    view: &Snapshot,
    volume: &Volume,
    condition: &VolumeCondition,
    found: &mut Vec<Problem>,
) {
    let Some(primary) = volume.primary else { return };
    let name = &volume.name;
    let node = view.node_name(primary);
    let subject = Subject::volume(volume);

    match condition {
        VolumeCondition::Unavailable { reason, hint } => {
            let symptom = format!("its volume {name} is unavailable");
            // If only a backup can bring it back, it has already been reported with that hint.
            let needs_restore =
                |it: &&Problem| it.kind == ProblemKind::VolumeUnavailable && it.subject == subject;
            if let Some(hint) = found.iter().find(needs_restore).map(|it| it.hint.clone()) {
                return explain_services(view, volume, &symptom, &hint, found);
            }

            explain_services(view, volume, &symptom, hint, found);
            let message = format!("volume {name} is unavailable: {reason}");
            let problem =
                Problem::new(ProblemKind::VolumeUnavailable, subject, message, hint.clone());
            let down = view.node(primary).filter(|node| node.is_lost()).map(|node| node.id);
            found.push(problem.caused_by(down));
        }
        VolumeCondition::Isolated => {
            let reason = format!(
                "a task is still running on {node} and serves the clients that reach it, but \
                 isn't counted because the managers can't reach that node"
            );
            let hint = format!("check the network between {node} and the managers");
            explain_services(view, volume, &reason, &hint, found);
        }
        VolumeCondition::CannotLeave => {
            let argument = view.volume_argument(volume);
            let message =
                format!("node {node} is drained, but no other node can take volume {name}");
            let hint =
                format!("add a node; `shoal volume move {argument} NODE` says why one can't");
            found.push(Problem::new(ProblemKind::DrainBlocked, subject, message, hint));
        }
        VolumeCondition::DiskFull { target } => {
            let argument = view.volume_argument(volume);
            let way_out = target.map(|to| {
                format!(", or run `shoal volume move {argument} {}`", view.node_name(to))
            });
            let hint = format!("free some space there{}", way_out.unwrap_or_default());
            let message = format!("volume {name} is running out of disk space on {node}");
            let kind = ProblemKind::DiskNearlyFull;
            // It shares an alert with the node's own disk problem.
            let cause = format!("node/{primary}/{}", kind.name());
            found.push(Problem { cause, ..Problem::new(kind, subject, message, hint) });
        }
    }
}

/// Replaces the reason why the volume's services lack tasks. How their last task ended is only a
/// symptom.
fn explain_services(
    view: &Snapshot,
    volume: &Volume,
    reason: &str,
    hint: &str,
    found: &mut [Problem],
) {
    for service in view.placing_services(volume) {
        let id = service.id.to_string();
        let lacks_tasks = |problem: &&mut Problem| {
            matches!(problem.kind, ProblemKind::BelowReplicas | ProblemKind::CrashLoop)
                && problem.subject.id == id
        };
        let Some(problem) = found.iter_mut().find(lacks_tasks) else { continue };

        let (running, desired) = state::task_counts(view, service);
        let name = &service.spec.name;
        problem.message =
            format!("service {name} has {running} of {desired} tasks running: {reason}");
        hint.clone_into(&mut problem.hint);
    }
}
