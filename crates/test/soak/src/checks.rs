//! What must hold during and after every event, whatever it is.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value as Json;

use crate::client::Order;
use crate::events::Cost;
use crate::machine::Machine;
use crate::operator::Problem;
use crate::shop::VOLUME;
use crate::world::{World, shell};

/// How long the client may fail before `status` has to report a problem.
const SILENT_OUTAGE_MAX: Duration = Duration::from_secs(30);
/// How long the administrator waits before following the advice of `status`.
const PATIENCE: Duration = Duration::from_secs(45);
/// This many confirmed orders in a row have used every node, web task and pooled connection.
const STEADY_ORDERS: usize = 20;
/// The commands that the administrator runs during an outage, if `status` prints them.
const REMEDIES: [&str; 3] = ["volume start", "volume restore", "volume move"];
const WRITES_LOST: &str = "writes-lost";

/// A broken promise, as opposed to a command that has reported its own failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("the volume had two writers: {0} and {1}")]
    TwoWriters(String, String),
    #[error("the last copy of {0} was destroyed")]
    LastCopyDestroyed(String),
    #[error("{count} confirmed writes were lost, from {span:.1?}, which this event doesn't allow")]
    WritesLost { count: usize, span: Duration },
    #[error("{0} confirmed writes were lost, and no alert says so")]
    LossNotReported(usize),
    #[error("an alert reports lost writes after a planned event")]
    FalseLossReported,
    #[error("the application did not recover, and `status` has no command that helps")]
    NoRecovery,
    #[error("maintenance left a gap in failover, so that the administrator had to run: {0}")]
    NoFailover(String),
    #[error("`status` on {0} says \"No problems\", but the client has failed for 30 s")]
    SilentOutage(String),
    #[error("the floating IP does not have exactly one owner that serves it")]
    NoSoleOwner,
    #[error("the web tier failed through {0}, although that host was not rebooting")]
    WebInterrupted(String),
    #[error("two migrations ran at once: {0} and {1}")]
    TwoMigrations(String, String),
    #[error("a version that failed has replaced the stable task {0}")]
    StableTaskReplaced(String),
    #[error("a pause or a stalled disk has stopped or replaced the healthy task {0}")]
    HealthyTaskStopped(String),
    #[error("a request got past the restrictions of {0}")]
    RouteOpen(String),
    #[error("a broken commit has changed a stack that follows Git")]
    BrokenCommitApplied,
    #[error("the managers have stored different states, or their files are damaged")]
    ManagersDiffer,
    #[error("a problem stays after the recovery")]
    ProblemStays,
    #[error("a command reported success, but {0}")]
    NoEffect(String),
}

/// The state before an event.
pub(crate) struct Baseline {
    pub time: Instant,
    alerts: usize,
}

impl Baseline {
    pub(crate) fn take(world: &World) -> Self {
        Self { time: Instant::now(), alerts: world.webhook.received("/").len() }
    }

    fn has_loss_alert(&self, world: &World) -> bool {
        let is_loss = |it: &Json| it["kind"] == WRITES_LOST && it["object"] == VOLUME;
        let bodies = world.webhook.received("/");
        let mut alerts = bodies[self.alerts..].iter().flat_map(|it| it.parse::<Json>());
        alerts.any(|alert| {
            alert["status"] == "firing"
                && alert["problems"].as_array().is_some_and(|list| list.iter().any(is_loss))
        })
    }
}

pub(crate) fn expect_effect(holds: bool, otherwise: &str) -> Result<()> {
    ensure!(holds, Violation::NoEffect(otherwise.to_owned()));
    Ok(())
}

/// Checks the rules that hold at every moment, until the run ends.
pub(crate) fn watch(world: &World) {
    while world.pause(2).is_ok() {
        // A rehearsal on the spare host has a volume of its own.
        let writers = fs::read_to_string(world.path("witness/writers")).unwrap_or_default();
        let lines = writers.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let real = lines.filter(|line| !line.starts_with(world.spare().host().name()));
        if let Some(violation) = find_overlap(real).or_else(|| find_silent_outage(world)) {
            world.report(violation);
        }
    }
}

/// Checks that no pre-deploy command was still running when another one started.
pub(crate) fn check_migrations(world: &World) -> Result<()> {
    let text = fs::read_to_string(world.path("witness/migrations"))?;
    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    if let Some(Violation::TwoWriters(first, second)) = find_overlap(lines) {
        bail!(Violation::TwoMigrations(first, second));
    }
    Ok(())
}

/// Finds a task that was still alive after its successor had started.
fn find_overlap<'a>(writers: impl Iterator<Item = &'a str>) -> Option<Violation> {
    let mut seen = BTreeSet::new();
    let mut current = "";
    for writer in writers {
        if writer != current && !seen.insert(writer) {
            return Some(Violation::TwoWriters(writer.to_owned(), current.to_owned()));
        }
        current = writer;
    }
    None
}

fn find_silent_outage(world: &World) -> Option<Violation> {
    // A manager can't notice an outage while it is paused.
    if world.paused_until.lock().is_some_and(|end| Instant::now() < end + SILENT_OUTAGE_MAX) {
        return None;
    }

    let is_failing = || world.client.has_failed_for(SILENT_OUTAGE_MAX);
    let mut managers = world.running_managers().filter(|_| is_failing());
    let silent = managers.find(|it| it.problems().is_ok_and(|problems| problems.is_empty()))?;

    // `status` may be first to see a recovery, because the client's requests take time.
    world.note(&format!("{silent} reports no problems during an outage"));
    world.pause(5).ok()?;
    let is_over = world.client.outage().as_secs() < 5 && world.pause(3).is_ok() && !is_failing();
    (!is_over).then(|| Violation::SilentOutage(silent.to_string()))
}

/// Waits for a series of confirmed orders that were all sent after `since`.
fn steady_orders(world: &World, since: Instant) -> Result<Vec<Order>> {
    let mut orders = world.client.orders_since(since);
    orders.drain(..orders.len().saturating_sub(STEADY_ORDERS));
    if let Some(error) = orders.iter().rev().find_map(|order| order.result.as_ref().err()) {
        bail!("the client gets: {error}");
    }
    ensure!(orders.len() == STEADY_ORDERS, "the client gets too few responses");
    Ok(orders)
}

/// Waits until the application works, and follows the advice of `status` if that takes too long.
pub(crate) fn recover(world: &World) -> Result<()> {
    let since = Instant::now();
    let recovered = world.retry(150, || {
        if since.elapsed() >= PATIENCE && world.client.has_failed_for(PATIENCE) {
            follow_advice(world)?;
        }
        steady_orders(world, since)
    });
    blame(recovered, Violation::NoRecovery).map(drop)
}

fn follow_advice(world: &World) -> Result<()> {
    let problems = world.manager()?.problems()?;
    let is_remedy = |command: &&str| REMEDIES.iter().any(|start| command.starts_with(start));
    if let Some(command) = problems.iter().flat_map(Problem::commands).find(is_remedy) {
        world.note(&format!("{problems:?}"));
        world.run(command)?;
        world.manual_steps.lock().push(command.to_owned());
        world.pause(10)?;
    }
    Ok(())
}

/// Checks that the application keeps working for this long, apart from brief interruptions.
pub(crate) fn expect_service(world: &World, seconds: u64) -> Result<()> {
    for _ in 0..seconds {
        world.pause(1)?;
        let is_down = world.client.has_failed_for(Duration::from_secs(15));
        ensure!(!is_down, "the application should have kept working");
    }
    Ok(())
}

/// Checks the loss of an event against its cost, and returns the number of lost writes.
pub(crate) fn check_writes(world: &World, cost: Cost, before: &Baseline) -> Result<usize> {
    let lost = world.retry(60, || world.client.take_lost_orders())?;
    let (Some(first), Some(last)) = (lost.first(), lost.last()) else {
        if cost == Cost::Nothing {
            let problems = world.retry(60, || world.manager()?.problems())?;
            ensure!(problems.iter().all(|it| it.kind != WRITES_LOST), Violation::FalseLossReported);
        }
        return Ok(0);
    };
    let count = lost.len();
    let span = last.sent.saturating_duration_since(first.ended);
    world.note(&format!("lost {count} writes, {} to {}", first.name, last.name));

    let was_accepted = world.manual_steps.lock().iter().any(|it| it.contains("--accept-loss"));
    let is_allowed = match cost {
        Cost::Nothing => false,
        Cost::MaxLoss => was_accepted || span <= Duration::from_secs(world.plan.max_loss_secs),
        Cost::RolledBack | Cost::Restored => first.ended >= before.time,
    };
    ensure!(is_allowed, Violation::WritesLost { count, span });
    if cost == Cost::Restored {
        return Ok(count);
    }

    let alert = world.retry(60, || before.has_loss_alert(world).then_some(()).context("no alert"));
    blame(alert, Violation::LossNotReported(count))?;

    // After a rollback, the newest writes were only on the disk that the event itself replaced.
    let order = if cost == Cost::RolledBack { first } else { last };
    let retained = world.retry(60, || find_in_retained_volumes(world, &order.name));
    blame(retained, Violation::LastCopyDestroyed(order.name.clone())).map(|()| count)
}

fn find_in_retained_volumes(world: &World, text: &str) -> Result<()> {
    for node in world.nodes() {
        for name in node.host().run("volume ls -q -f name=.kept-")?.lines() {
            let dir = node.host().run(&format!("volume inspect -f {{{{.Mountpoint}}}} {name}"))?;
            if shell("grep -rqF $1 $2", &[&text, &dir.trim()]).is_ok() {
                return Ok(());
            }
        }
    }
    bail!("no retained volume has it")
}

/// Waits until the application works and `status` is clean. The administrator dismisses a reported
/// loss, and deletes old Raft logs and the retained volumes, which [`check_writes`] has looked at
/// by then.
pub(crate) fn settle(world: &World) -> Result<()> {
    let since = Instant::now();
    if world.plan.shape.has_workers() {
        world.standby()?;
    }

    let clean = world.retry(150, || {
        for node in world.nodes() {
            for name in node.host().run("volume ls -q -f name=.kept-")?.lines() {
                node.run(&format!("volume rm {name}"))?;
            }
            for log in node.host().kept_logs() {
                shell("rm -r --one-file-system $1", &[&log])?;
            }
        }

        let mut problems = world.manager()?.problems()?;
        if world.has_damaged_snapshot.load(Ordering::Relaxed) {
            problems.retain(|it| !it.message.contains("written again from memory: snapshot"));
        }
        for loss in problems.iter().filter(|problem| problem.kind == WRITES_LOST) {
            world.note(&loss.message);
            world.run(loss.commands().last().context("the loss can't be dismissed")?)?;
        }
        ensure!(problems.is_empty(), "{problems:?}");
        Ok(())
    });
    blame(clean, Violation::ProblemStays)?;
    blame(world.retry(60, || steady_orders(world, since)), Violation::NoRecovery).map(drop)
}

/// Checks that every manager, and not only the leader, has the same state in intact files.
pub(crate) fn check_managers(world: &World) -> Result<()> {
    let agreed = world.retry(60, || {
        let unlock_key = fs::read_to_string(world.path("unlock.key")).ok();
        let managers = || world.running_managers().map(Machine::host);
        managers().try_for_each(|host| host.verify_raft_files(unlock_key.as_deref()))?;
        integration::common_state(managers(), unlock_key.as_deref()).map(drop)
    });
    blame(agreed, Violation::ManagersDiffer)
}

/// Checks that every response comes from the release that was deployed last.
pub(crate) fn check_release(world: &World, since: Instant) -> Result<()> {
    let expected = world.release.lock().signature();
    let orders = world.client.orders_since(since);
    match orders.into_iter().flat_map(|order| order.result).find(|it| *it != expected) {
        Some(other) => expect_effect(false, &format!("release {other} responds, not {expected}")),
        None => Ok(()),
    }
}

/// Checks that a settled cluster still has everything that was deployed.
pub(crate) fn check_application(world: &World) -> Result<()> {
    check_release(world, Instant::now() - Duration::from_secs(3))?;

    let image = world.release.lock().tools_image.clone();
    let mut lists = world.nodes().flat_map(|node| node.host().run("image ls -aq --no-trunc"));
    let is_kept = lists.any(|list| list.contains(&image));
    ensure!(is_kept, Violation::LastCopyDestroyed("the image shop/tools".to_owned()));
    Ok(())
}

/// Names the promise that a failed wait has broken, unless another violation ended the wait.
pub(crate) fn blame<T>(result: Result<T>, violation: Violation) -> Result<T> {
    result.map_err(|error| if error.is::<Violation>() { error } else { error.context(violation) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_overlap_only_if_an_earlier_one_reappears() {
        assert_eq!(find_overlap("a a b b c".split(' ')), None);
        let overlap = Violation::TwoWriters("a".into(), "b".into());
        assert_eq!(find_overlap("a a b a b".split(' ')), Some(overlap));
    }
}
