//! Allocates node numbers, VNIs, subnets, virtual addresses, ports and task addresses, and moves
//! tasks from New to Pending.
//!
//! Each resource has one owner at a time. Allocation is round-robin and freed resources are
//! quarantined, so they are not reused soon.

mod addresses;
mod connect;
mod network;
mod old_versions;
mod reason;
mod service;

use std::collections::BTreeSet;

use state::{
    Change, ChangeAuthor, ChangeSet, Decider, DecisionContext, Plan, Snapshot, StateEvent,
    StoredObject,
};
use types::{NetworkId, NodeId, Service, ServiceId};

pub use connect::{ConnectOutcome, allocate_external_endpoint, connect};
pub use network::{check_new_network, resolve_size_requests};

/// Node numbers fit 24 bits: they become part of addresses.
const NODE_NUMBER_MAX: u32 = (1 << 24) - 2;

/// The decider that allocates network resources.
#[derive(Debug)]
pub struct Allocator;

/// Object that may lack an allocation, in order of dependency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AllocatorKey {
    Node(NodeId),
    Network(NetworkId),
    Service(ServiceId),
}

impl From<AllocatorKey> for StoredObject {
    fn from(key: AllocatorKey) -> Self {
        match key {
            AllocatorKey::Node(id) => Self::Node(id),
            AllocatorKey::Network(id) => Self::Network(id),
            AllocatorKey::Service(id) => Self::Service(id),
        }
    }
}

impl Decider for Allocator {
    type Key = AllocatorKey;
    const NAME: &'static str = "allocator";

    fn mark_all(view: &Snapshot, dirty: &mut BTreeSet<AllocatorKey>) {
        dirty.extend(
            view.nodes().filter(|node| node.number == 0).map(|node| AllocatorKey::Node(node.id)),
        );
        dirty.extend(waiting_networks(view));
        dirty.extend(view.services_with_new_tasks().map(AllocatorKey::Service));
        let networked = view.services().filter(|service| is_networked(service));
        dirty.extend(networked.map(|service| AllocatorKey::Service(service.id)));
    }

    fn mark(view: &Snapshot, event: &StateEvent, dirty: &mut BTreeSet<AllocatorKey>) {
        if let StateEvent::Task { service, .. } = event
            && view.service(*service).is_some_and(|it| old_versions::has_outdated_vip(it))
        {
            dirty.insert(AllocatorKey::Service(*service));
        }

        match event {
            StateEvent::Node(id) if view.node(*id).is_some_and(|node| node.number == 0) => {
                dirty.insert(AllocatorKey::Node(*id));
            }
            StateEvent::Network(id) => {
                dirty.insert(AllocatorKey::Network(*id));
                if view.network(*id).is_none() {
                    dirty.extend(waiting_networks(view));
                }
                let users = view.services_on_network(*id);
                dirty.extend(users.map(|service| AllocatorKey::Service(service.id)));
            }
            StateEvent::Service(id) => match view.service(*id) {
                Some(service) if is_networked(service) => {
                    dirty.insert(AllocatorKey::Service(*id));
                }
                Some(_) => {}
                // Its resources are free now, and other services may be waiting for them.
                None => dirty.extend(waiting_services(view)),
            },
            // Only new tasks wait for an allocation.
            StateEvent::Task { .. } if !view.has_new_tasks() => {}
            StateEvent::Task { task, service, .. } => {
                let key = AllocatorKey::Service(*service);
                if !dirty.contains(&key) && view.new_tasks(*service).next().is_some() {
                    dirty.insert(key);
                }
                if view.task(*task).is_none_or(|task| task.status.state.is_terminal()) {
                    dirty.extend(waiting_services(view));
                }
            }
            // There may be further pools.
            StateEvent::Cluster => {
                dirty.extend(waiting_networks(view));
                dirty.extend(waiting_services(view));
            }
            // An address may have become free.
            StateEvent::ExternalEndpoint(_) => dirty.extend(waiting_services(view)),
            StateEvent::Node(_)
            | StateEvent::SecretOrConfig(_)
            | StateEvent::Records
            | StateEvent::Images
            | StateEvent::Volume(_) => {}
        }
    }

    fn decide(ctx: &mut DecisionContext<'_>, key: AllocatorKey) -> Plan {
        match key {
            AllocatorKey::Node(id) => allocate_node_number(ctx.view, id),
            AllocatorKey::Network(id) => network::decide(ctx.view, ctx.now, id),
            AllocatorKey::Service(id) => service::decide(ctx.view, ctx.now, id),
        }
    }
}

/// `true` if the service has or needs network resources.
fn is_networked(service: &Service) -> bool {
    service.endpoint.is_some()
        || !service.spec.ports().is_empty()
        || !service.spec.task.networks.is_empty()
}

/// Services whose tasks wait for an allocation. Usually none, since tasks only stay New when
/// something is exhausted.
fn waiting_services(view: &Snapshot) -> impl Iterator<Item = AllocatorKey> {
    view.services_with_new_tasks().map(AllocatorKey::Service)
}

/// Networks without a subnet or VNI. Only removing another network frees one.
fn waiting_networks(view: &Snapshot) -> impl Iterator<Item = AllocatorKey> {
    view.unallocated_networks().map(AllocatorKey::Network)
}

fn allocate_node_number(view: &Snapshot, id: NodeId) -> Plan {
    let mut plan = Plan::default();
    let wanting = view.node(id).is_some_and(|node| node.number == 0);
    let (true, Some(cluster)) = (wanting, view.cluster()) else { return plan };
    let next = cluster.next_node_number.clamp(1, NODE_NUMBER_MAX);
    let circle = (next..=NODE_NUMBER_MAX).chain(1..next);
    let Some(number) = circle.into_iter().find(|number| view.node_with_number(*number).is_none())
    else {
        plan.note("no-node-number", None, format!("node {id}: all node numbers are in use"));
        return plan;
    };
    plan.change_sets
        .push(ChangeSet::one(ChangeAuthor::Allocator, Change::SetNodeNumber { id, number }));
    plan
}

#[cfg(test)]
mod tests {
    use base::IdGenerator;
    use testkit::{assert_text, fixture, print_plan};

    use super::*;

    fn check(text: &str, want: &str) {
        let fixture = fixture(text);
        let mut ids = IdGenerator::new(1);
        let mut dirty = BTreeSet::new();
        let mut out = String::new();
        Allocator::mark_all(&fixture.view, &mut dirty);
        for key in dirty {
            let mut ctx = DecisionContext {
                view: &fixture.view,
                now: fixture.now,
                silent: &Default::default(),
                unheard: &Default::default(),
                disconnected: &Default::default(),
                ids: &mut ids,
            };
            out += &print_plan(&fixture.view, &Allocator::decide(&mut ctx, key));
            out.push('\n');
        }
        assert_text(&out, want);
    }

    #[test]
    fn new_tasks_of_each_service_are_admitted() {
        check(
            "node a ready
             service web replicas=2
             task web.1 new
             task web.2 @a running
             service db replicas=1
             task db.1 new",
            "admit db.1
             admit web.1",
        );
    }
}
