//! Once the faults have ended, the operator does what `status` and `doctor` advise.
//!
//! Advice to force a cluster fails the seed if the cluster could have recovered without that, or if
//! following it loses a write that an intact manager has.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use recovery::{Advice, LogPlace, Usable};
use state::Snapshot;
use tokio::time::{Instant, sleep};
use types::NodeRole;

use super::daemon::ForceOptions;
use super::host::Host;
use super::scheduler::{fail, note};
use super::world::{self, HOSTS, SharedWorld, Stop, Store, TICK, World, host_of};
use super::{commands, convergence, invariants};
use crate::report::{self, is_quorum};
use crate::{DamageKind, tasks};

/// Long enough for every timeout of the store to pass.
const LIVENESS_LIMIT: Duration = Duration::from_secs(200);
/// How long the operator watches an unchanged situation before acting on it.
const PATIENCE: Duration = Duration::from_secs(6);
/// The same, if nothing is advised and the cluster has no intact quorum.
const LAST_RESORT_AFTER: Duration = Duration::from_secs(16);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Help {
    Anything,
    /// Commands may only be run on this host, and to remove its earlier nodes.
    OnlyTo(usize),
}

/// What the operator goes by, apart from the advice.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Situation {
    leader: Option<usize>,
    has_intact_quorum: bool,
}

/// Waits until the nodes agree and take writes. Returns `false` if they never will.
pub(super) async fn recover_cluster(shared: &SharedWorld, help: Help) -> bool {
    let deadline = Instant::now() + LIVENESS_LIMIT;
    let mut probes = Vec::new();
    let mut situation = Situation::of(&shared.lock());
    let mut since = Instant::now();
    loop {
        sleep(TICK * 3).await;
        let Err(reason) = convergence::check(shared, &mut probes) else { return true };
        if Instant::now() > deadline {
            fail(&format!("liveness: {reason}"));
            return false;
        }

        let now = Situation::of(&shared.lock());
        if std::mem::replace(&mut situation, now) != now {
            since = Instant::now();
        }
        if let Some(leader) = now.leader {
            remove_lost_nodes(shared, leader).await;
        }
        // A removal waits for seconds if the leader has just lost its quorum.
        if since.elapsed() < PATIENCE || Situation::of(&shared.lock()) != now {
            continue;
        }

        let has_acted = match now.leader {
            Some(leader) => help_nodes(shared, leader, now, help).await,
            None => help == Help::Anything && force_as_advised(shared, now).await,
        };
        let is_hopeless = !now.has_intact_quorum && since.elapsed() > LAST_RESORT_AFTER;
        if !has_acted && is_hopeless && help == Help::Anything && !last_resort(shared).await {
            invariants::check_all_lost(&shared.lock());
            return false;
        }
        if has_acted || is_hopeless {
            since = Instant::now();
        }
    }
}

impl Situation {
    fn of(world: &World) -> Self {
        Self { leader: world.leader(), has_intact_quorum: has_intact_quorum(world) }
    }
}

fn view_of(world: &World, manager: usize) -> Snapshot {
    world.hosts[manager].store().map(|store| store.view().cluster).unwrap_or_default()
}

fn other_managers(view: &Snapshot, host: usize) -> Vec<String> {
    let mut managers = view.manager_addresses();
    managers.retain(|address| *address != host.to_string());
    managers
}

/// The advice that a host has shown for long enough.
fn advice_of(host: &Host) -> Option<Advice> {
    let shown = host.memory.advice.clone().filter(|shown| shown.since.elapsed() >= PATIENCE / 2);
    shown.map(|shown| shown.advice)
}

fn suggests_force(advice: &Advice) -> bool {
    matches!(advice, Advice::ForceHere | Advice::ForceThere(_) | Advice::LastResort { .. })
}

/// Removes the nodes whose hosts have been installed again, or have left.
async fn remove_lost_nodes(shared: &SharedWorld, leader: usize) {
    let view = view_of(&shared.lock(), leader);
    for node in view.nodes() {
        if !shared.lock().is_present(node.id) {
            commands::remove(shared, leader, node.id).await;
        }
    }
}

/// Returns `true` if it has run a command.
async fn help_nodes(shared: &SharedWorld, leader: usize, now: Situation, help: Help) -> bool {
    let view = view_of(&shared.lock(), leader);
    // Two demotions at once can both pass their checks. The last manager then keeps running.
    if view.managers().all(|node| node.spec.role == NodeRole::Worker) {
        let node = shared.lock().hosts[leader].node;
        commands::set_role(shared, leader, node, NodeRole::Manager).await;
        return true;
    }

    let mut members = shared.lock().members();
    members.retain(|host| help == Help::Anything || help == Help::OnlyTo(*host));

    let mut has_acted = false;
    for host in members.iter().copied() {
        has_acted |= follow_advice(&mut shared.lock(), host, &view, now);
        if host != leader && is_stray(&shared.lock(), host, leader, &view) {
            tasks::reached("node joined again");
            commands::join(shared, leader, host, NodeRole::Worker).await;
            has_acted = true;
        }
    }

    // The leader's own agent may have followed a restore that was abandoned, and can't join again.
    let is_ahead = |host: &usize| {
        let Host { memory, files, .. } = &shared.lock().hosts[*host];
        let incarnation = files.as_ref().map(|files| files.seen.incarnation);
        memory.orders.ignored == Some(leader.to_string())
            || *host == leader && incarnation != Some(view.raft_group().incarnation)
    };
    if !has_acted && help == Help::Anything && members.iter().any(is_ahead) {
        continue_with_older_state(shared, leader, &view).await;
        return true;
    }
    has_acted
}

/// Follows the advice that a manager gives while the cluster has a leader.
fn follow_advice(world: &mut World, number: usize, view: &Snapshot, now: Situation) -> bool {
    // Only a running manager can name the leader.
    let mut others = other_managers(view, number);
    others.retain(|address| world.hosts[world::host_at(address)].store().is_some());
    let host = &mut world.hosts[number];

    match advice_of(host) {
        Some(Advice::FindCause { .. }) => host.files().kept_logs.clear(),
        Some(Advice::Unconfirmed) if !now.has_intact_quorum => {
            note(&format!("the operator moves the Raft directory of h{number} away"));
            world.stop(number, Stop::Kill, Duration::ZERO);
            world.hosts[number].empty_raft_dir();
        }
        Some(advice) if suggests_force(&advice) && host.knows_any_of(&others) => {
            if now.leader != Some(number) {
                fail(&format!("advice: h{number} suggests {advice:?} beside a leader"));
            }
            return false;
        }
        _ => return false,
    }
    true
}

/// `true` if this host can't be expected to find its way to the leader unaided.
fn is_stray(world: &World, number: usize, leader: usize, view: &Snapshot) -> bool {
    let host = &world.hosts[number];
    let Some(files) = &host.files else { return false };
    let is_manager =
        |host: usize| view.node(world.hosts[host].node).is_some_and(|node| node.manager.is_some());

    // A leader that the cluster counts as its own manager must be stopped by the others.
    let follows_other = host.leader().is_some_and(|it| it != leader && !is_manager(it));
    let is_of_other_restore = files.seen.incarnation != view.raft_group().incarnation;
    let is_called = is_manager(number) && host.store().is_some();
    view.node(host.node).is_none()
        || follows_other
        || is_of_other_restore
        || !host.knows_any_of(&other_managers(view, number)) && !is_called
}

/// What `status` advises if a node has seen changes that the managers have lost.
async fn continue_with_older_state(shared: &SharedWorld, leader: usize, view: &Snapshot) {
    note("the operator continues with the older state");
    {
        let oracle = &shared.lock().oracle;
        if !oracle.has_amnesia && !oracle.has_forced {
            return fail(&format!("orders: h{leader} has lost nothing, but a node ignores it"));
        }
    }

    for node in view.managers().filter(|node| host_of(node.id) != leader) {
        commands::set_role(shared, leader, node.id, NodeRole::Worker).await;
        sleep(TICK * 5).await;
    }
    if commands::force(shared, leader, ForceOptions::default()).await.is_none() {
        commands::force(shared, leader, ForceOptions { accepts_loss: true, may_crash: false })
            .await;
    }
}

/// A manager that advises forcing a cluster on itself.
struct Candidate {
    host: usize,
    kept: Option<LogPlace>,
    accepts_loss: bool,
}

impl Candidate {
    fn of(world: &World, host: usize) -> Option<Self> {
        let (kept, accepts_loss) = match advice_of(&world.hosts[host])? {
            Advice::ForceHere => {
                (report::own_summary(world.hosts[host].store()?.core()).place(), false)
            }
            Advice::LastResort { own: Usable::All(kept), .. } => (Some(kept), false),
            Advice::LastResort { own: Usable::Prefix(kept), .. } => (Some(kept), true),
            Advice::LastResort { own: Usable::Distrusted, .. } => (None, false),
            _ => return None,
        };
        Some(Self { host, kept, accepts_loss })
    }
}

/// Forces a cluster on the manager that can keep most. Returns `true` if that has worked.
async fn force_as_advised(shared: &SharedWorld, now: Situation) -> bool {
    let candidates = (0..HOSTS).filter_map(|host| Candidate::of(&shared.lock(), host));
    let best = candidates.max_by_key(|it| it.kept.map(|kept| (kept.epoch, kept.end)));
    let Some(Candidate { host, accepts_loss, .. }) = best else { return false };
    // The cluster may be electing a leader, while this host has lost touch with it.
    if now.has_intact_quorum {
        return false;
    }

    note(&format!("the operator forces a cluster on h{host}, as advised"));
    let how = ForceOptions { accepts_loss, may_crash: false };
    let Some(kept) = commands::force(shared, host, how).await else { return false };
    tasks::reached("advice followed");
    if !accepts_loss {
        invariants::check_nothing_lost(&shared.lock(), &kept);
    }
    true
}

/// Switches the other hosts off, and accepts any loss. Returns `false` if no host has any state.
async fn last_resort(shared: &SharedWorld) -> bool {
    note("the operator takes the last resort");
    tasks::reached("last resort");
    let mut members = shared.lock().members();
    members.sort_by_key(|host| std::cmp::Reverse(shared.lock().hosts[*host].log.applied.len()));

    for host in members.iter().copied() {
        for other in members.iter().filter(|other| **other != host) {
            shared.lock().stop(*other, Stop::Kill, LIVENESS_LIMIT);
        }
        shared.lock().hosts[host].starts_at = Instant::now();
        sleep(TICK * 10).await;

        let how = ForceOptions { accepts_loss: true, may_crash: false };
        if commands::force(shared, host, how).await.is_some() {
            shared.lock().hosts.iter_mut().for_each(|host| host.starts_at = Instant::now());
            return true;
        }
    }
    false
}

/// `true` if the cluster should be able to recover without the operator.
fn has_intact_quorum(world: &World) -> bool {
    let stores = || world.hosts.iter().filter_map(Host::store);
    let last_entry = |store: &Store| store.core().raft.data_metrics().borrow_watched().last_log;
    let is_intact = |store: &&Store| {
        let health = store.health();
        let core = store.core();
        let has_caught_up = core.reversion.is_undone(last_entry(store), &core.history.lock());
        health.dispute.is_none()
            && health.damage.is_none_or(|it| it.kind == DamageKind::Reverted && has_caught_up)
    };
    // A reverted manager keeps its Raft ID, even if it has gone on with other members.
    let has_other_leader = |store: &&Store| {
        !world.oracle.is_genuine(&store.view()) && store.leadership().borrow().leader.is_some()
    };
    let available = stores().filter(is_intact).filter(|store| !has_other_leader(store));
    let intact: BTreeSet<u64> = available.map(Store::raft_id).collect();

    // Older images can leave managers that don't know each other.
    let voters = |store: &Store| Vec::from_iter(store.core().raft.voter_ids());
    let views: BTreeSet<Vec<u64>> = stores().map(voters).collect();
    if world.oracle.has_lost_majority && views.len() > 1 && !stores().any(world::leads) {
        return false;
    }

    // Only the manager with the newest log can be elected by all the others.
    let genuine = stores().filter(is_intact).filter(|store| world.oracle.is_genuine(&store.view()));
    genuine.max_by_key(|store| (store.view().rank(), last_entry(store))).is_some_and(|newest| {
        let membership = newest.core().raft.metrics().borrow_watched().membership_config.clone();
        is_quorum(membership.membership(), &intact)
    })
}
