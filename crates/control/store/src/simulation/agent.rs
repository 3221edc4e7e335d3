//! Stands in for the agent's session: it calls the managers that it knows, and obeys a leader if
//! the `recovery` crate says so.
//!
//! It calls them in a random order, which covers any order that the real agent could choose.

use recovery::{Obedience, Seen, Stamp};
use tokio::time::sleep;
use types::NodeRole;

use super::host::Host;
use super::network::Interface;
use super::scheduler::{Process, choose, millis, note};
use super::services::{Directive, Refusal, Service};
use super::world::host_at;
use crate::tasks;

/// `own_manager` is this node's address, if its manager ran when the agent started.
pub(super) async fn run(net: Interface, mut own_manager: Option<String>) {
    loop {
        if net.world.lock().hosts[net.host].memory.orders.role == Some(NodeRole::Manager) {
            own_manager = Some(net.host.to_string());
        }
        let mut managers = net.world.lock().hosts[net.host].files().managers.clone();
        managers.extend(own_manager.clone());

        if let Some(address) = choose(&managers)
            && let Some(Refusal::NotLeader(Some(leader))) = session(&net, address).await
        {
            session(&net, leader).await;
        }
        sleep(millis(100..400)).await;
    }
}

/// Returns when the session ends, or with the reason why none has begun.
async fn session(net: &Interface, address: String) -> Option<Refusal> {
    let process = net.world.lock().hosts[host_at(&address)].memory.process.clone()?;
    match net.call(&address, Service::directive).await {
        Ok(welcome) => follow(net, address, &process, welcome).await,
        Err(refusal) => return Some(refusal),
    }
    None
}

async fn follow(net: &Interface, address: String, process: &Process, welcome: Directive) {
    if !accept(&mut net.world.lock().hosts[net.host], &address, &welcome) {
        return;
    }
    note(&format!("h{} obeys h{address}: {welcome:?}", net.host));

    let term = |directive: &Directive| directive.position.stamp.map(|stamp| stamp.term);
    loop {
        sleep(millis(300..600)).await;
        let next = net.call(&address, Service::directive).await.ok();
        let next = next.filter(|it| it.raft_id == welcome.raft_id && term(it) == term(&welcome));

        let host = &mut net.world.lock().hosts[net.host];
        // A connection doesn't outlive its process, even if the next one leads in the same term.
        match next.filter(|_| host.memory.orders.connected && !process.is_dead()) {
            Some(directive) => apply(host, &directive),
            None => return host.memory.orders.connected = false,
        }
    }
}

fn accept(host: &mut Host, address: &str, welcome: &Directive) -> bool {
    let leader = welcome.position;
    match host.files().seen.judge(&leader) {
        Obedience::Obey => {}
        Obedience::Ignore => {
            tasks::reached("leader ignored");
            host.memory.orders.ignored = Some(address.to_owned());
            return false;
        }
        Obedience::Reject => return false,
    }

    let seen = &mut host.files().seen;
    *seen = seen.entering(&leader);
    let orders = &mut host.memory.orders;
    orders.connected = true;
    orders.ignored = None;
    orders.leader = address.to_owned();
    host.withdraw_force_advice();
    apply(host, welcome);
    true
}

fn apply(host: &mut Host, directive: &Directive) {
    host.memory.orders.role = Some(directive.role);

    let files = host.files();
    files.seen = files.seen.advanced(directive.position.epoch, directive.position.stamp.unwrap());
    if !directive.managers.is_empty() {
        files.managers.clone_from(&directive.managers);
    }
}

/// This node's manager has found these managers, and may itself have been the outdated leader.
pub(super) fn follow_verified_managers(host: &mut Host, managers: Vec<String>) {
    if !host.memory.orders.connected && !managers.is_empty() {
        let files = host.files();
        files.managers = managers;
        files.seen = Seen { stamp: Stamp::default(), ..files.seen };
    }
}
