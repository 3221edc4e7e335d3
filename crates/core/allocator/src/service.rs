//! Allocates a service's virtual addresses and ports, and the addresses of its new tasks.
//!
//! The service is allocated before the tasks of its current revision, and a task gets all its
//! addresses or none.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Plan, Quarantined, Snapshot};
use types::{
    Attachment, EndpointMode, IpFamily, Network, NetworkAttachment, NetworkDriver, NetworkId,
    PortProtocol, PortSpec, PublishMode, ReasonCode, Revision, Service, ServiceEndpoint, ServiceId,
    Slot, Task, TaskId, TaskNetwork, VirtualAddress, limits,
};

use crate::addresses::Allocations;
use crate::{network, old_versions, reason};

/// Tasks attached by one plan: each is a change of its own.
const ATTACHED_PER_PLAN_MAX: usize = 2_000;
/// Tasks admitted by one plan that need nothing.
const ADMITTED_PER_PLAN_MAX: usize = 20_000;

/// Why something can't be allocated now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shortage {
    pub(crate) code: ReasonCode,
    pub(crate) text: String,
    /// A network that could be made larger.
    full: Option<(NetworkId, IpFamily)>,
}

impl Shortage {
    fn new(code: ReasonCode, text: String) -> Self {
        Self { code, text, full: None }
    }
}

pub(crate) fn decide(view: &Snapshot, now: Timestamp, id: ServiceId) -> Plan {
    let mut plan = Plan::default();
    let mut given = Allocations::new(view, now);
    let mut lack = None;
    if let Some(service) = view.service(id) {
        match endpoint(view, now, service, &mut given) {
            Ok(wanted) if wanted.as_ref() != service.endpoint.as_deref() => {
                let endpoint = wanted.map(Arc::new);
                let change = Change::SetEndpoint { service: id, endpoint };
                plan.change_sets.push(ChangeSet::one(ChangeAuthor::Allocator, change));
                plan.more = true;
                return plan;
            }
            Ok(_) => {}
            Err(shortage) => lack = Some(shortage),
        }
    }
    admit(view, now, id, lack, &mut given, &mut plan);
    plan
}

/// Grows a full network if possible. Otherwise records why the service waits.
fn handle_shortage(
    plan: &mut Plan,
    view: &Snapshot,
    now: Timestamp,
    service: &Service,
    lack: &Shortage,
    count: usize,
) {
    let larger = lack.full.and_then(|(id, family)| {
        let network = view.network(id)?;
        network::extend(view, network, family)
    });
    if let Some(atom) = larger {
        plan.change_sets.push(atom);
        plan.more = true;
        return;
    }
    reason::set(plan, now, service, count, lack.code.clone(), &lack.text);
    // A quarantine expires without an event, so set a timer. Everything else is freed with an
    // event.
    if let Some(at) = view.next_quarantine_expiry(now) {
        let early =
            Timestamp(at.0.saturating_sub(limits::QUARANTINE_PERIOD.0 - limits::QUARANTINE_MIN.0));
        plan.wake(if early > now { early } else { at });
    }
}

/// The endpoint that a service should have; `None`: none.
fn endpoint(
    view: &Snapshot,
    now: Timestamp,
    service: &Service,
    given: &mut Allocations<'_>,
) -> Result<Option<ServiceEndpoint>, Shortage> {
    let spec = view.serving_spec(service);
    let old = service.endpoint.as_deref();
    let mut vips = Vec::new();
    if spec.endpoint_mode() == EndpointMode::Vip {
        for (id, attached) in spec.networks().filter(|(id, _)| !id.is_predefined()) {
            let network = usable(view, id)?;
            if network.spec.driver == NetworkDriver::Overlay {
                let known = old.and_then(|old| old.vip(id));
                let is_kept =
                    |it: &&_| old_versions::is_move_premature(view, service, it, attached);
                vips.push(match known.filter(is_kept) {
                    Some(kept) => *kept,
                    None => vip(network, attached, known, given)?,
                });
            }
        }
        vips.extend(old_versions::vips_on_left_networks(view, service, &spec));
    }
    let mut ports = Vec::new();
    let mut taken: BTreeSet<(PortProtocol, u16)> = BTreeSet::new();
    for requested in spec.ports() {
        let port = match (requested.mode, requested.published) {
            (PublishMode::Ingress, 0) => dynamic_port(view, now, service, requested, &taken)?,
            _ => requested.clone(),
        };
        if let Some(other) = other_port_owner(view, service.id, &port) {
            let number = port.published;
            let protocol = port.protocol.name();
            let text =
                format!("port {number}/{protocol} is not free yet: service {other} is using it");
            return Err(Shortage::new(ReasonCode::PortTaken, text));
        }
        taken.insert((port.protocol, port.published));
        ports.push(port);
    }
    let is_empty = vips.is_empty() && ports.is_empty();
    Ok((!is_empty).then_some(ServiceEndpoint { vips, ports }))
}

/// Another service that still has this mesh port.
fn other_port_owner(view: &Snapshot, own: ServiceId, port: &PortSpec) -> Option<ServiceId> {
    let holder = match port.mode {
        PublishMode::Ingress => view.mesh_port(port.protocol, port.published),
        PublishMode::Host => None,
    };
    holder.filter(|other| *other != own)
}

fn usable(view: &Snapshot, id: NetworkId) -> Result<&Network, Shortage> {
    let network = view.network(id).map(Arc::as_ref);
    let Some(network) = network else {
        return Err(Shortage::new(ReasonCode::NoNetwork, format!("network {id} does not exist")));
    };
    let waits = network.spec.driver == NetworkDriver::Overlay && !network.is_allocated();
    match waits {
        true => {
            let name = &network.spec.name;
            Err(Shortage::new(
                ReasonCode::NoSubnet,
                format!("network {name} has no subnet: the address pools are exhausted"),
            ))
        }
        false => Ok(network),
    }
}

fn vip(
    network: &Network,
    attached: &NetworkAttachment,
    known: Option<&VirtualAddress>,
    given: &mut Allocations<'_>,
) -> Result<VirtualAddress, Shortage> {
    let mut vip = Attachment::without_addresses(network.id);
    for family in families(network) {
        let fixed = attached.vips.iter().find(|address| IpFamily::of(**address) == family).copied();
        let kept = known.and_then(|known| known.addresses().find(|a| IpFamily::of(*a) == family));
        let address = match (fixed, kept) {
            (Some(fixed), kept) if kept == Some(fixed) || given.take(network.id, fixed) => fixed,
            (Some(fixed), _) => return Err(not_free(network, fixed)),
            (None, Some(kept)) => kept,
            (None, None) => given.next(network, family).ok_or_else(|| full(network, family))?,
        };
        vip.set(address);
    }
    Ok(vip)
}

/// Families that a network has addresses of.
fn families(network: &Network) -> impl Iterator<Item = IpFamily> {
    let has = |family: &IpFamily| network.subnets.iter().any(|subnet| subnet.family() == *family);
    IpFamily::ALL.into_iter().filter(has).collect::<Vec<_>>().into_iter()
}

fn full(network: &Network, family: IpFamily) -> Shortage {
    let name = &network.spec.name;
    let text = format!("network {name} has no free {} address left", family.name());
    Shortage { full: Some((network.id, family)), ..Shortage::new(ReasonCode::NetworkFull, text) }
}

fn not_free(network: &Network, address: IpAddr) -> Shortage {
    let name = &network.spec.name;
    Shortage::new(
        ReasonCode::AddressTaken,
        format!("address {address} of network {name} is not free yet"),
    )
}

/// The port that was allocated before, or else the next free one.
fn dynamic_port(
    view: &Snapshot,
    now: Timestamp,
    service: &Service,
    requested: &PortSpec,
    taken: &BTreeSet<(PortProtocol, u16)>,
) -> Result<PortSpec, Shortage> {
    let protocol = requested.protocol;
    let free_here = |number: u16| !taken.contains(&(protocol, number));
    let given = service.endpoint.iter().flat_map(|endpoint| endpoint.mesh_ports());
    let same = |port: &&PortSpec| {
        PortSpec { published: 0, ..(*port).clone() } == *requested && free_here(port.published)
    };
    if let Some(known) = given.into_iter().find(same) {
        return Ok(known.clone());
    }
    let min = limits::MESH_PORT_MIN;
    let max = limits::MESH_PORT_MAX;
    let cluster = view.cluster();
    let next = cluster.and_then(|cluster| cluster.next_ports.get(&protocol)).copied();
    let next = next.unwrap_or(min).clamp(min, max);
    let free = |number: &u16| {
        let rests = view.is_quarantined(Quarantined::Port(protocol, *number), now);
        let own = protocol == PortProtocol::Udp
            && cluster.is_some_and(|cluster| cluster.owner_of_udp_port(*number).is_some());
        free_here(*number)
            && !own
            && view.mesh_port(protocol, *number).is_none()
            && view.services_requesting_port(protocol, *number).next().is_none()
            && !rests
    };
    let number = (next..=max).chain(min..next).find(free).ok_or_else(|| {
        let text = format!("no {} port is left between {min} and {max}", protocol.name());
        Shortage::new(ReasonCode::NoPort, text)
    })?;
    Ok(PortSpec { published: number, ..requested.clone() })
}

/// Moves new tasks to Pending: in bulk if they need no addresses, otherwise with their addresses.
/// `lack` is what the service itself waits for, which doesn't concern the tasks of older versions.
fn admit(
    view: &Snapshot,
    now: Timestamp,
    id: ServiceId,
    mut lack: Option<Shortage>,
    given: &mut Allocations<'_>,
    plan: &mut Plan,
) {
    let mut plain = Vec::new();
    let mut attached = Vec::new();
    let blocked = view.service(id).filter(|_| lack.is_some()).map(|service| service.revision);
    let mut waiting = 0;
    let mut known: Option<&Arc<Revision>> = None;
    for task in view.new_tasks(id) {
        if plain.len() >= ADMITTED_PER_PLAN_MAX || attached.len() >= ATTACHED_PER_PLAN_MAX {
            plan.more = true;
            break;
        }
        let Some(task) = view.task(task) else { continue };
        if blocked == Some(task.revision) {
            waiting += 1;
            continue;
        }
        if known.is_none_or(|known| known.number != task.revision) {
            known = view.revision(id, task.revision);
        }
        let Some(revision) = known.filter(|revision| revision.needs_network()) else {
            plain.push(task.id);
            continue;
        };
        match attach(view, task, revision, given) {
            Ok(network) => attached.push((task.id, network)),
            Err(reason) => {
                waiting += 1;
                lack.get_or_insert(reason);
            }
        }
    }
    put(plan, plain, attached);
    match (lack, view.service(id)) {
        (Some(lack), Some(service)) => handle_shortage(plan, view, now, service, &lack, waiting),
        (None, Some(service)) if !plan.more => reason::clear(plan, service),
        _ => {}
    }
}

fn put(plan: &mut Plan, plain: Vec<TaskId>, attached: Vec<(TaskId, TaskNetwork)>) {
    if !plain.is_empty() {
        plan.change_sets.push(ChangeSet::one(ChangeAuthor::Allocator, Change::AdmitTasks(plain)));
    }
    if !attached.is_empty() {
        plan.change_sets
            .push(ChangeSet::one(ChangeAuthor::Allocator, Change::AttachTasks(attached)));
    }
}

fn attach(
    view: &Snapshot,
    task: &Task,
    revision: &Revision,
    given: &mut Allocations<'_>,
) -> Result<TaskNetwork, Shortage> {
    let mut all = TaskNetwork::default();
    for wanted in &revision.spec.networks {
        let Some(id) = wanted.network() else { continue };
        let attachment = match id.is_predefined() {
            true => Attachment::without_addresses(id),
            false => addresses(usable(view, id)?, Some((wanted, task.slot)), given)?,
        };
        all.attachments.push(attachment);
    }
    if revision.mesh {
        let ingress = view.ingress().map(|network| network.id);
        let id = ingress.ok_or_else(|| {
            Shortage::new(ReasonCode::NoIngress, "no ingress network is present".to_owned())
        })?;
        all.mesh = Some(addresses(usable(view, id)?, None, given)?);
    }
    Ok(all)
}

fn addresses(
    network: &Network,
    fixed: Option<(&NetworkAttachment, Slot)>,
    given: &mut Allocations<'_>,
) -> Result<Attachment, Shortage> {
    let mut attachment = Attachment::without_addresses(network.id);
    for family in families(network) {
        let fixed = fixed.and_then(|(wanted, slot)| wanted.address_of(slot, family));
        let address = match fixed {
            Some(fixed) if given.take(network.id, fixed) => fixed,
            Some(fixed) => return Err(not_free(network, fixed)),
            None => given.next(network, family).ok_or_else(|| full(network, family))?,
        };
        attachment.set(address);
    }
    Ok(attachment)
}
