//! Applies changes to networks, and the allocations made on them.
//!
//! The allocator chooses addresses, ports and VNIs. This module ensures that each has a single
//! owner, and rejects any change set that claims one in use.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use types::replay::Gate;
use types::{
    Attachment, ErrorCode, Fault, Network, NetworkId, NetworkSpec, PortSpec, Service,
    ServiceEndpoint, ServiceId, ServiceSpec, Subnet, Task, TaskId, TaskNetwork, TaskState,
    TaskStatus, limits, nets_overlap,
};

use crate::apply::conflicts::{conflict, conflict_with_hint, network_in_use};
use crate::apply::{EntryStamp, missing, new_meta, touch};
use crate::network_index::nets_of;
use crate::snapshot::Tables;
use crate::{AddressOwner, ApplyError, Change, Quarantined, Snapshot, StateEvent};

/// Where the next address search starts: network, subnet index and offset.
pub(crate) type Cursors = BTreeMap<(NetworkId, usize), u64>;

impl Snapshot {
    pub(crate) fn apply_network_change(
        &mut self,
        stamp: EntryStamp,
        change: &Change,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        match change {
            Change::CreateNetwork { id, spec } => self.create_network(stamp, *id, spec, events),
            Change::RemoveNetwork(id) => self.remove_network(stamp, *id, events),
            Change::AllocateNetwork { id, vni, mtu, subnets } => {
                self.allocate_network(stamp, *id, (*vni, *mtu), subnets, events)
            }
            Change::SetEndpoint { service, endpoint } => {
                self.set_endpoint(stamp, *service, endpoint.as_ref(), events)
            }
            Change::AttachTasks(list) => self.attach_tasks(stamp, list, events),
            Change::ConnectTask { task, connection } => {
                self.connect_task(stamp, *task, connection, events)
            }
            Change::SetExternalEndpoint(external) => {
                self.set_external_endpoint(stamp, external, events)
            }
            Change::DisconnectTask { task, network } => {
                self.disconnect_task(stamp, *task, *network, events)
            }
            _ => Ok(()),
        }
    }

    fn create_network(
        &mut self,
        stamp: EntryStamp,
        id: NetworkId,
        spec: &Arc<NetworkSpec>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        types::validate_network_spec(spec).map_err(ApplyError::Invalid)?;
        if id.is_predefined() || self.net.networks.contains_key(&id) {
            return Err(ApplyError::Exists { what: format!("network {id}") });
        }
        if self.net.networks.len() >= limits::NETWORKS_MAX {
            return Err(ApplyError::Full { what: "networks", max: limits::NETWORKS_MAX });
        }
        let name: Arc<str> = spec.name.to_lowercase().into();
        if self.net.names.contains_key(&name) {
            return Err(ApplyError::Invalid(types::network_name_taken(&spec.name)));
        }
        if let (true, Some(known)) = (spec.ingress, self.net.ingress) {
            let message = format!("ingress network ({known}) is already present");
            return Err(conflict("--ingress", message));
        }
        self.check_requested_subnets(spec)?;
        self.net.names.insert(name, id);
        if spec.ingress {
            self.net.ingress = Some(id);
            let Tables { services, net, .. } = &mut **self;
            for service in services.values().filter(|service| service.spec.needs_ingress()) {
                net.users.insert((id, service.id));
            }
        }
        let network = Network {
            id,
            meta: new_meta(stamp),
            spec: Arc::clone(spec),
            vni: 0,
            mtu: 0,
            subnets: Vec::new(),
        };
        self.net.store_network(network);
        events.push(StateEvent::Network(id));
        Ok(())
    }

    /// Rejects a subnet or VNI that another network has or has requested.
    fn check_requested_subnets(&self, spec: &NetworkSpec) -> Result<(), ApplyError> {
        let mut rivals = self.networks_near(spec.ipam.iter().filter_map(|pool| pool.subnet));
        if let Some(vni) = spec.vni() {
            rivals.extend(self.networks_requesting_vni(vni).chain(self.network_of_vni(vni)));
        }

        for network in rivals.into_iter().filter_map(|id| self.network(id)) {
            let requested = spec.ipam.iter().filter_map(|pool| pool.subnet);
            for wanted in requested.filter(|_| !may_overlap(spec, &network.spec)) {
                if let Some(other) = nets_of(network).find(|net| nets_overlap(*net, wanted)) {
                    let name = &network.spec.name;
                    let message =
                        format!("subnet {wanted} overlaps with subnet {other} of network {name}");
                    let hint = "choose another range, or leave the subnet out to get a free one";
                    return Err(conflict_with_hint("--subnet", message, hint));
                }
            }
            let theirs = network.spec.vni().or((network.vni != 0).then_some(network.vni));
            if spec.vni().is_some() && spec.vni() == theirs {
                let key = NetworkSpec::VNI;
                let name = &network.spec.name;
                return Err(conflict("--opt", format!("{key} is already used by network {name}")));
            }
        }
        Ok(())
    }

    /// The networks that keep a new one from getting this subnet.
    pub fn subnet_rivals(
        &self,
        spec: &NetworkSpec,
        wanted: IpNet,
    ) -> impl Iterator<Item = &Network> {
        let near = self.networks_near([wanted]).into_iter().filter_map(|id| self.network(id));
        near.map(|network| &**network).filter(move |network| {
            !may_overlap(spec, &network.spec)
                && nets_of(network).any(|net| nets_overlap(net, wanted))
        })
    }

    /// Includes every network that overlaps one of these subnets.
    fn networks_near(&self, nets: impl IntoIterator<Item = IpNet>) -> BTreeSet<NetworkId> {
        nets.into_iter().flat_map(|net| self.net.subnets.owners_near(net)).map(NetworkId).collect()
    }

    fn remove_network(
        &mut self,
        stamp: EntryStamp,
        id: NetworkId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let network = Arc::clone(self.network(id).ok_or_else(|| missing("network", &id))?);
        let name = &network.spec.name;
        if let Some(service) = self.services_needing_network(id).next() {
            let service = &service.spec.name;
            let message = match network.spec.ingress {
                true => format!(
                    "ingress network cannot be removed because service {service} depends on it"
                ),
                false => format!("network {name} is in use by service {service}"),
            };
            return Err(network_in_use(message));
        }
        if let Some(task) =
            self.tasks_on_network(id).find(|task| !self.is_stopping_on_lost_node(task))
        {
            return Err(network_in_use(self.network_in_use_error(name, id, task)));
        }
        self.evict_external_endpoints(stamp, &network, events)?;
        let left: Vec<TaskId> = self.tasks_on_network(id).map(|task| task.id).collect();
        for task in left {
            self.with_task(stamp, task, events, |task| {
                task.network.iter_mut().for_each(|given| given.remove_network(id));
            })?;
        }
        self.net.remove_network(id);
        self.net.names.remove(name.to_lowercase().as_str());
        if self.net.ingress == Some(id) {
            self.net.ingress = None;
        }
        if network.vni != 0 {
            self.net.vnis.remove(&network.vni);
            self.net.start_quarantine(stamp.time, Quarantined::Vni(network.vni));
        }
        events.push(StateEvent::Network(id));
        Ok(())
    }

    /// Such a task doesn't block removing a network. As in Swarm, its node learns of both when it
    /// returns.
    fn is_stopping_on_lost_node(&self, task: &Task) -> bool {
        let is_lost = self.node_of(task).is_some_and(|node| node.is_lost());
        self.follows(Gate::LostTaskNetworks) && task.desired > TaskState::Running && is_lost
    }

    fn allocate_network(
        &mut self,
        stamp: EntryStamp,
        id: NetworkId,
        (vni, mtu): (u32, u32),
        subnets: &[Subnet],
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = Arc::clone(self.network(id).ok_or_else(|| missing("network", &id))?);
        let unfit = |what: String, reason| Err(ApplyError::NotAllocatable { what, why: reason });
        if !(1..=limits::VNI_MAX).contains(&vni) || (old.vni != 0 && old.vni != vni) {
            return unfit(
                format!("identifier {vni}"),
                "it is out of range, or differs from the network's current one",
            );
        }
        if let Some(other) = self.net.vnis.get(&vni).filter(|other| **other != id) {
            let what = format!("identifier {vni}");
            let by = format!("network {other}");
            return Err(ApplyError::Taken { what, by });
        }
        let kept = old.subnets.iter().map(|subnet| subnet.net);
        if !kept.eq(subnets.iter().take(old.subnets.len()).map(|subnet| subnet.net)) {
            return unfit(format!("subnets of network {id}"), "existing subnets cannot be changed");
        }
        if subnets.is_empty() || subnets.len() > limits::SUBNETS_PER_NETWORK_MAX {
            return unfit(format!("subnets of network {id}"), "there are none, or too many");
        }
        for (nth, subnet) in subnets.iter().enumerate().skip(old.subnets.len()) {
            self.check_subnet(&old, subnet, &subnets[..nth])?;
        }
        if old.vni == 0 {
            self.net.vnis.insert(vni, id);
            self.net.end_quarantine(Quarantined::Vni(vni));
            if old.spec.vni().is_none() {
                self.move_cluster_cursors(|cluster| cluster.next_vni = vni.wrapping_add(1));
            }
        }
        let mut network = (*old).clone();
        network.subnets.extend(subnets.iter().skip(old.subnets.len()).cloned());
        network.vni = vni;
        network.mtu = mtu;
        touch(&mut network.meta, stamp);
        self.net.store_network(network);
        events.push(StateEvent::Network(id));
        Ok(())
    }

    fn check_subnet(
        &self,
        own: &Network,
        new: &Subnet,
        before: &[Subnet],
    ) -> Result<(), ApplyError> {
        let what = || format!("subnet {}", new.net);
        if new.net != new.net.trunc() || !new.net.contains(&new.gateway) {
            return Err(ApplyError::NotAllocatable {
                what: what(),
                why: "it is not a valid subnet and gateway",
            });
        }
        if before.iter().any(|other| nets_overlap(other.net, new.net)) {
            return Err(ApplyError::Taken { what: what(), by: format!("network {}", own.id) });
        }
        let others = self.networks_near([new.net]).into_iter().filter(|id| *id != own.id);
        let others = others.filter_map(|id| self.network(id));
        // A subnet that was not requested explicitly must overlap nothing.
        let requested = own.spec.ipam.iter().any(|pool| pool.subnet == Some(new.net));
        for network in others.filter(|other| !(requested && may_overlap(&own.spec, &other.spec))) {
            if nets_of(network).any(|net| nets_overlap(net, new.net)) {
                return Err(ApplyError::Taken {
                    what: what(),
                    by: format!("network {}", network.id),
                });
            }
        }
        Ok(())
    }

    fn set_endpoint(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        endpoint: Option<&Arc<ServiceEndpoint>>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = Arc::clone(self.services.get(&id).ok_or_else(|| missing("service", &id))?);
        let mut new = Service { endpoint: endpoint.cloned(), ..(*old).clone() };
        let mut cursors = Cursors::new();
        for vip in new.virtual_addresses() {
            for address in vip.addresses() {
                let place = self.check_address(vip.network, address, AddressOwner::Service(id))?;
                if self.address_owner(vip.network, address).is_none() {
                    self.record_cursor(&mut cursors, (vip.network, place), address);
                    self.net.end_quarantine(Quarantined::Address(vip.network, address));
                }
            }
        }
        let ports = new.endpoint.clone();
        for port in ports.iter().flat_map(|endpoint| endpoint.mesh_ports()) {
            self.claim_mesh_port(&old, port)?;
        }
        self.net.reindex_service(Some(&old), Some(&new));
        self.net.quarantine_freed_by_service(stamp.time, &old, Some(&new));
        self.move_cursors(&cursors);
        touch(&mut new.meta, stamp);
        self.services.insert(new);
        events.push(StateEvent::Service(id));
        Ok(())
    }

    fn claim_mesh_port(&mut self, service: &Service, port: &PortSpec) -> Result<(), ApplyError> {
        let protocol = port.protocol;
        let number = port.published;
        let what = || format!("port {number}/{}", protocol.name());
        if number == 0 {
            return Err(ApplyError::NotAllocatable {
                what: what(),
                why: "the routing mesh needs a port number",
            });
        }
        match self.mesh_port(protocol, number) {
            Some(other) if other != service.id => {
                Err(ApplyError::Taken { what: what(), by: format!("service {other}") })
            }
            Some(_) => Ok(()),
            None => {
                self.net.end_quarantine(Quarantined::Port(protocol, number));
                if !service.spec.mesh_ports().any(|requested| requested == port) {
                    self.move_cluster_cursors(|cluster| {
                        cluster.next_ports.insert(protocol, number.wrapping_add(1));
                    });
                }
                Ok(())
            }
        }
    }

    fn attach_tasks(
        &mut self,
        stamp: EntryStamp,
        list: &[(TaskId, TaskNetwork)],
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let mut cursors = Cursors::new();
        for (id, network) in list {
            let task = self.task(*id).ok_or_else(|| missing("task", id))?;
            if task.status.state != TaskState::New {
                let state = task.status.state.name();
                let wanted = TaskState::New.name();
                return Err(ApplyError::WrongState { task: *id, state, wanted });
            }
            for item in network.all() {
                self.check_attachment(*id, item, &mut cursors)?;
            }
            let mut networks: Vec<NetworkId> = network.all().map(|item| item.network).collect();
            networks.sort_unstable();
            if networks.windows(2).any(|pair| pair[0] == pair[1]) {
                let what = format!("two attachments of task {id}");
                return Err(ApplyError::NotAllocatable {
                    what,
                    why: "they are to the same network",
                });
            }
            self.with_task(stamp, *id, events, |task| {
                let state = TaskState::Pending;
                task.status = TaskStatus { state, at: stamp.time, ..TaskStatus::default() };
                task.network = Some(Box::new(network.clone()));
            })?;
        }
        self.move_cursors(&cursors);
        Ok(())
    }

    pub(crate) fn check_attachment(
        &mut self,
        task: TaskId,
        item: &Attachment,
        cursors: &mut Cursors,
    ) -> Result<(), ApplyError> {
        let bare = item.addresses().next().is_none();
        let known = self.network(item.network);
        let of_nodes = known.is_some_and(|network| network.spec.driver.is_per_node());
        if bare != (item.network.is_predefined() || of_nodes) {
            let what = format!("attachment to network {}", item.network);
            return Err(ApplyError::NotAllocatable {
                what,
                why: "it has too few or too many addresses",
            });
        }
        for address in item.addresses() {
            let place = self.check_address(item.network, address, AddressOwner::Task(task))?;
            self.record_cursor(cursors, (item.network, place), address);
            self.net.end_quarantine(Quarantined::Address(item.network, address));
        }
        Ok(())
    }

    /// Returns the index of the address's subnet, if `holder` may have the address.
    fn check_address(
        &self,
        network: NetworkId,
        address: IpAddr,
        standby: AddressOwner,
    ) -> Result<usize, ApplyError> {
        let known = self.network(network).ok_or_else(|| missing("network", &network))?;
        let what = || format!("address {address} of network {}", known.spec.name);
        match self.address_owner(network, address) {
            Some(AddressOwner::Service(id)) if standby != AddressOwner::Service(id) => {
                return Err(ApplyError::Taken { what: what(), by: format!("service {id}") });
            }
            Some(AddressOwner::Task(id)) if standby != AddressOwner::Task(id) => {
                return Err(ApplyError::Taken { what: what(), by: format!("task {id}") });
            }
            _ => {}
        }
        let place = known.subnets.iter().position(|subnet| subnet.is_assignable(address));
        place.ok_or_else(|| ApplyError::NotAllocatable {
            what: what(),
            why: "it is outside the subnets, or is a reserved address",
        })
    }

    /// The next search starts after an allocated address. Fixed addresses don't move the cursor.
    fn record_cursor(
        &self,
        cursors: &mut Cursors,
        (network, place): (NetworkId, usize),
        address: IpAddr,
    ) {
        if self.fixed_address_owner(network, address).is_some() {
            return;
        }
        let subnet = self.network(network).and_then(|known| known.subnets.get(place));
        if let Some((subnet, offset)) = subnet.and_then(|s| Some((s, s.offset_of(address)?))) {
            cursors.insert((network, place), (offset + 1) % subnet.size());
        }
    }

    /// Cursors concern no watcher, so this emits no event and changes no version.
    pub(crate) fn move_cursors(&mut self, cursors: &Cursors) {
        for ((id, place), offset) in cursors {
            let Some(known) = self.net.networks.get(id) else { continue };
            let mut network = (**known).clone();
            if let Some(subnet) = network.subnets.get_mut(*place) {
                subnet.cursor = *offset;
            }
            self.net.networks.insert(*id, Arc::new(network));
        }
    }

    fn move_cluster_cursors(&mut self, change: impl FnOnce(&mut types::Cluster)) {
        if let Some(known) = &self.cluster {
            let mut cluster = (**known).clone();
            change(&mut cluster);
            self.cluster = Some(Arc::new(cluster));
        }
    }

    /// Checks that the networks, addresses and ports that a service asks for exist, and are not
    /// held by somebody else.
    pub(crate) fn check_service_networking(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
    ) -> Result<(), ApplyError> {
        for item in &spec.task.networks {
            let missing = || {
                ApplyError::Invalid(Fault {
                    code: ErrorCode::NotFound,
                    ..Fault::invalid("--network", format!("network {} not found", item.target))
                })
            };
            let network = item.network().ok_or_else(missing)?;
            if network.is_predefined() {
                continue;
            }
            let known = self.network(network).ok_or_else(missing)?;
            if known.spec.ingress {
                let name = &known.spec.name;
                return Err(ApplyError::Invalid(Fault::invalid(
                    "--network",
                    format!(
                        "Service cannot be explicitly attached to the ingress network \"{name}\""
                    ),
                )));
            }
            for address in item.addresses.iter().chain(&item.vips) {
                self.check_fixed_address(id, known, *address)?;
            }
            let before = spec.networks().take_while(|(other, _)| *other != network);
            let others = before.filter_map(|(other, _)| self.network(other));
            check_no_overlap(known, others.map(|other| &**other))?;
        }
        if spec.needs_ingress() && self.net.ingress.is_none() {
            return Err(ApplyError::Invalid(Fault {
                field: "--publish".into(),
                ..Fault::new(
                    ErrorCode::FailedPrecondition,
                    "service needs ingress network, but no ingress network is present",
                )
            }));
        }
        spec.ports().iter().try_for_each(|port| self.check_port(id, port))
    }

    fn check_fixed_address(
        &self,
        id: ServiceId,
        network: &Network,
        address: IpAddr,
    ) -> Result<(), ApplyError> {
        let name = &network.spec.name;
        let subnets = &network.subnets;
        if !subnets.is_empty() && !subnets.iter().any(|subnet| subnet.is_assignable(address)) {
            let nets: Vec<String> = subnets.iter().map(|subnet| subnet.net.to_string()).collect();
            let message = format!("{address} is not a valid task address on network {name}");
            let hint = format!("the network has {}", nets.join(", "));
            return Err(ApplyError::Invalid(Fault::invalid("--network", message).hint(hint)));
        }
        let by = self.fixed_address_owner(network.id, address).filter(|other| *other != id);
        let by = by.or(match self.address_owner(network.id, address) {
            Some(AddressOwner::Service(other)) => Some(other),
            Some(AddressOwner::Task(task)) => self.task(task).map(|task| task.service),
            None => None,
        });
        match by.filter(|other| *other != id) {
            Some(other) => {
                let message = format!(
                    "address {address} on network {name} already belongs to service {}",
                    self.service_label(other)
                );
                Err(conflict("--network", message))
            }
            None => Ok(()),
        }
    }

    pub(super) fn service_label(&self, id: ServiceId) -> String {
        self.services
            .get(&id)
            .map_or_else(|| id.to_string(), |service| format!("'{}' ({id})", service.spec.name))
    }
}

/// `true` if both networks were created with permission to have the same subnets.
fn may_overlap(item: &NetworkSpec, other: &NetworkSpec) -> bool {
    item.may_overlap() && other.may_overlap()
}

/// A container can't be on two networks that overlap, since an address would be ambiguous.
pub(crate) fn check_no_overlap<'a>(
    network: &Network,
    mut others: impl Iterator<Item = &'a Network>,
) -> Result<(), ApplyError> {
    if !network.spec.may_overlap() {
        return Ok(());
    }
    let meets = |other: &&Network| {
        nets_of(network).any(|own| nets_of(other).any(|net| nets_overlap(own, net)))
    };
    match others.find(meets) {
        None => Ok(()),
        Some(other) => {
            let item = &network.spec.name;
            let two = &other.spec.name;
            let message = format!(
                "networks {item} and {two} have overlapping subnets: a task cannot be attached to \
                 both"
            );
            Err(conflict("--network", message))
        }
    }
}
