//! Checks whether the nodes have settled on one cluster, and what that cluster has kept.

use openraft::async_runtime::watch::WatchReceiver;

use super::chain::Chain;
use super::host::Host;
use super::scheduler::fail;
use super::world::{self, SharedWorld, World, host_of};
use crate::files;

/// Returns what the nodes still lack. `probes` are the writes that have been tried for this check.
pub(super) fn check(shared: &SharedWorld, probes: &mut Vec<u64>) -> Result<(), String> {
    let leader = shared.lock().leader().ok_or("no manager with every secured write leads")?;
    let state = shared.lock().hosts[leader].store().unwrap().view();

    let probe = state.links.iter().rfind(|link| probes.contains(&link.write));
    if probe.is_none_or(|link| link.lineage != state.lineage) {
        // Probes that don't wait for each other would be more than a slow link can carry.
        let metrics = shared.lock().hosts[leader].store().unwrap().core().raft.metrics();
        let is_idle = {
            let now = metrics.borrow_watched();
            now.last_log_index == now.last_applied.map(|id| id.index)
        };
        if is_idle {
            probes.push(world::write(shared, leader));
        }
        return Err("no write succeeds".to_owned());
    }

    let world = shared.lock();
    check_nodes(&world, leader, &state)?;
    for number in world.members() {
        let host = &world.hosts[number];
        check_files(&world, host).map_err(|error| format!("h{number}: {error}"))?;
        // A failing disk may also refuse the removal. The next start then makes up for it.
        let is_leftover = |name: &&String| name.ends_with(".tmp") && !host.log.had_errors;
        if let Some(name) = host.disk.contents().keys().find(is_leftover) {
            return Err(format!("h{number} keeps {name}"));
        }
    }

    let oracle = &world.oracle;
    oracle.check_rejected(&state);
    let mut acknowledged = oracle.acknowledged.iter().filter(|it| it.lineage == state.lineage);
    if let Some(link) = acknowledged.find(|link| !state.links.contains(link))
        && !oracle.has_amnesia
    {
        fail(&format!("durability: {link:?} was acknowledged, and is lost"));
    }
    Ok(())
}

fn check_nodes(world: &World, leader: usize, state: &Chain) -> Result<(), String> {
    let view = &state.cluster;
    if let Some(lost) = view.nodes().find(|node| !world.is_present(node.id)) {
        return Err(format!("an earlier node of h{} is still listed", host_of(lost.id)));
    }

    for number in world.members() {
        let host = &world.hosts[number];
        let node = view.node(host.node).ok_or(format!("h{number} is not in the cluster"))?;
        let role = host.files.as_ref().unwrap().role;
        if host.leader() != Some(leader) || role != node.spec.role {
            return Err(format!("h{number} is a {role:?}, with {:?}", host.memory.orders));
        }
        if host.files.as_ref().unwrap().managers != view.manager_addresses() {
            return Err(format!("h{number} has an old list of managers"));
        }
        if role == types::NodeRole::Worker {
            continue;
        }

        let store = host.store().ok_or(format!("h{number} is down: {:?}", host.memory.stopped))?;
        if !store.is_voter() || store.members().len() != view.managers().count() {
            return Err(format!("h{number} has the members {:?}", store.members()));
        }
        if let Some(damage) = store.health().damage {
            return Err(format!("h{number} isn't repaired: {}", damage.reason));
        }
        if store.view() != *state {
            return Err(format!("h{number} has another state"));
        }
    }
    Ok(())
}

/// Reads the files as the next start would.
pub(super) fn check_files(world: &World, host: &Host) -> Result<(), String> {
    if host.files.as_ref().is_some_and(|files| files.role == types::NodeRole::Worker) {
        return if host.has_log() { Err("it keeps its log".to_owned()) } else { Ok(()) };
    }

    let keys = host.keys.unlock(&world.unlock_keys).ok_or("no key unlocks it")?;
    let key = keys.require_data().map_err(|_| "its key is lost")?;
    let dir = world::copy_of(&host.disk);
    files::verify_in_use(&dir, &key, None).map_err(|error| error.to_string())
}
