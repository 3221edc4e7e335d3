//! Indexes the network map for DNS lookups by name and by address.
//!
//! The indexes hold only the numbers of parts, and each match is confirmed against the part itself.
//! Removing a part removes all of its names.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::IpAddr;

use ipnet::IpNet;
use types::{EndpointMode, NetworkId, ServiceId, TaskId};

use crate::codec::CodecError;
use crate::index::HashIndex;
use crate::part::{
    EndpointEntry, Item, MapChange, ObjectKey, Part, PartKey, ServiceEntry, both, chunks,
    endpoint_addresses, items,
};

/// The TTL of a response with virtual IPs.
pub(crate) const VIRTUAL_TTL_SECS: u32 = 30;
/// The TTL of a response with the addresses of tasks.
pub(crate) const TASK_TTL_SECS: u32 = 1;

/// All networks of one network map.
#[derive(Debug, Default)]
pub(crate) struct NetworkMap {
    networks: HashMap<NetworkId, NetworkZone>,
}

/// The DNS names of one network.
#[derive(Debug, Default)]
pub(crate) struct NetworkZone {
    own: Option<NetworkRecord>,
    /// The parts by number. An empty one marks a free number.
    parts: Vec<Box<[u8]>>,
    free: Vec<u32>,
    hashing: RandomState,
    by_key: HashIndex,
    by_name: HashIndex,
    by_address: HashIndex,
    services: HashMap<ServiceId, BalancedService>,
}

/// The network's own name and subnets.
#[derive(Debug)]
struct NetworkRecord {
    part: Box<[u8]>,
    name: String,
    /// The name in key form.
    suffix: Box<[u8]>,
    subnets: Vec<IpNet>,
}

/// A service and the endpoints that serve it.
#[derive(Debug, Default)]
struct BalancedService {
    /// The service's own part, which may arrive after its endpoints.
    part: Option<u32>,
    serving: Vec<u32>,
}

/// What a name refers to: a service, its tasks or one endpoint, by the number of its part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Service(u32),
    Tasks(u32),
    Endpoint(u32),
}

/// A name that was found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NameMatch<'a> {
    network: &'a NetworkZone,
    name: NameLookup<'a>,
    /// The rest of the name after the prefix `tasks.`.
    tasks_of: Option<NameLookup<'a>>,
    /// If set, only this stack's services and tasks count.
    stack: Option<&'a str>,
}

/// A name to look up, and its hash.
#[derive(Clone, Copy, Debug)]
struct NameLookup<'a> {
    key: &'a [u8],
    hash: u32,
}

/// One endpoint or service behind a named port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SrvTarget {
    pub(crate) port: u16,
    /// Without a trailing dot. If it is empty, the queried name is meant.
    pub(crate) host: String,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) ttl: u32,
}

/// The result of looking up an address on a container's networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReverseLookup {
    Named {
        name: String,
        ttl: u32,
    },
    /// The address is in one of the subnets, but is not assigned.
    Unused,
    Foreign,
}

impl NetworkMap {
    /// Applies a change. An unreadable part is skipped and counted.
    pub(crate) fn apply(&mut self, change: MapChange) -> usize {
        for key in &change.removed {
            self.remove(key);
        }
        change.parts.into_iter().map(|(network, part)| self.put(network, part)).sum()
    }

    /// Applies one chunk of a change.
    pub(crate) fn apply_chunk(&mut self, chunk: &[u8]) -> Result<usize, CodecError> {
        let mut unreadable = 0;
        for item in items(chunk) {
            match item? {
                Item::Removed(key) => self.remove(&key),
                Item::Part(network, part) => unreadable += self.put(network, part.into()),
            }
        }
        Ok(unreadable)
    }

    /// Returns the number of parts in all networks.
    pub(crate) fn len(&self) -> usize {
        self.networks.values().map(NetworkZone::len).sum()
    }

    /// Encodes the whole map in at least one chunk.
    pub(crate) fn chunks(&self, bytes_max: usize) -> impl Iterator<Item = Vec<u8>> + '_ {
        let parts = self.networks.iter().flat_map(|(id, names)| {
            let own = names.own.iter().map(|own| &own.part);
            let others = names.parts.iter().filter(|part| !part.is_empty());
            own.chain(others).map(|part| Item::Part(*id, part))
        });
        chunks(parts, bytes_max)
    }

    /// Returns `None` for a network that has no parts.
    pub(crate) fn network(&self, id: NetworkId) -> Option<&NetworkZone> {
        self.networks.get(&id)
    }

    /// Returns the number of unreadable parts, which is zero or one.
    fn put(&mut self, network: NetworkId, part: Box<[u8]>) -> usize {
        let names = match Part::read(&part) {
            Ok(Some(_)) => self.networks.entry(network).or_default(),
            Ok(None) => return 0,
            Err(CodecError::Short | CodecError::Text | CodecError::Value(_)) => return 1,
        };
        names.put(part);
        0
    }

    fn remove(&mut self, key: &PartKey) {
        if key.is_network() {
            self.networks.remove(&key.network);
            return;
        }
        let Some(names) = self.networks.get_mut(&key.network) else { return };
        if let Some(number) = names.number_of(&key.object) {
            names.remove(number);
        }
        if names.len() == 0 {
            self.networks.remove(&key.network);
        }
    }
}

impl NetworkZone {
    fn len(&self) -> usize {
        self.parts.len() - self.free.len() + usize::from(self.own.is_some())
    }

    /// Adds a readable part, replacing the one with the same key.
    fn put(&mut self, bytes: Box<[u8]>) {
        let Ok(Some(part)) = Part::read(&bytes) else { return };
        if let Part::Network(part) = part {
            let suffix = key_of(part.name).unwrap_or_default();
            let name = part.name.to_owned();
            let subnets = part.subnets;
            self.own = Some(NetworkRecord { part: bytes, name, suffix, subnets });
            return;
        }
        let Some(PartKey { object, .. }) = PartKey::of(NetworkId::MIN, &bytes) else { return };
        if let Some(old) = self.number_of(&object) {
            self.remove(old);
        }
        let number = self.free.pop().unwrap_or_else(|| {
            self.parts.push(Box::default());
            self.parts.len() as u32 - 1
        });
        self.by_key.insert(self.hash(&object), number);
        match part {
            Part::Service(part) => self.add_service(number, &object, &part),
            Part::Endpoint(part) => self.add_endpoint(number, &part),
            Part::Network(_) => {}
        }
        self.parts[number as usize] = bytes;
    }

    fn remove(&mut self, number: u32) {
        let bytes = std::mem::take(&mut self.parts[number as usize]);
        self.free.push(number);
        let Some(PartKey { object, .. }) = PartKey::of(NetworkId::MIN, &bytes) else { return };
        self.by_key.remove(self.hash(&object), number);
        // It was validated when it arrived.
        match Part::read(&bytes) {
            Ok(Some(Part::Service(part))) => self.remove_service(number, &object, &part),
            Ok(Some(Part::Endpoint(part))) => self.remove_endpoint(number, &part),
            _ => {}
        }
    }

    fn add_service(&mut self, number: u32, object: &ObjectKey, part: &ServiceEntry<'_>) {
        for name in part.names.clone() {
            self.add_name(name, number);
        }
        for address in both(part.v4, part.v6) {
            self.by_address.insert(self.hash_address(address), number);
        }
        // Endpoints may arrive before their service, and stay when it is replaced.
        let Some(id) = ServiceId::from_bytes(&object[1..]) else { return };
        self.services.entry(id).or_default().part = Some(number);
    }

    fn remove_service(&mut self, number: u32, object: &ObjectKey, part: &ServiceEntry<'_>) {
        for name in part.names.clone() {
            self.remove_name(name, number);
        }
        for address in both(part.v4, part.v6) {
            self.by_address.remove(self.hash_address(address), number);
        }
        let Some(id) = ServiceId::from_bytes(&object[1..]) else { return };
        let Some(balanced) = self.services.get_mut(&id) else { return };
        balanced.part = None;
        if balanced.serving.is_empty() {
            self.services.remove(&id);
        }
    }

    fn add_endpoint(&mut self, number: u32, part: &EndpointEntry<'_>) {
        for name in part.names.clone() {
            self.add_name(name, number);
        }
        // An endpoint without a name gets no reverse record.
        for address in both(part.v4, part.v6).filter(|_| !part.name().is_empty()) {
            self.by_address.insert(self.hash_address(address), number);
        }
        if let (Some(service), true) = (part.service, part.serving) {
            self.services.entry(service).or_default().serving.push(number);
        }
    }

    fn remove_endpoint(&mut self, number: u32, part: &EndpointEntry<'_>) {
        for name in part.names.clone() {
            self.remove_name(name, number);
        }
        for address in both(part.v4, part.v6) {
            self.by_address.remove(self.hash_address(address), number);
        }
        let Some(service) = part.service.filter(|_| part.serving) else { return };
        let Some(balanced) = self.services.get_mut(&service) else { return };
        balanced.serving.retain(|other| *other != number);
        if balanced.serving.is_empty() && balanced.part.is_none() {
            self.services.remove(&service);
        }
    }

    fn add_name(&mut self, name: &str, number: u32) {
        if let Some(hash) = self.hash_name(name) {
            self.by_name.insert(hash, number);
        }
    }

    fn remove_name(&mut self, name: &str, number: u32) {
        if let Some(hash) = self.hash_name(name) {
            self.by_name.remove(hash, number);
        }
    }
}

impl NetworkZone {
    pub(crate) fn find<'a>(
        &'a self,
        key: &'a [u8],
        stack: Option<&'a str>,
    ) -> Option<NameMatch<'a>> {
        let looked = |key: &'a [u8]| NameLookup { key, hash: self.hash(key) };
        let tasks_of = key.strip_prefix(TASKS).filter(|rest| !rest.is_empty()).map(looked);
        let found = NameMatch { network: self, name: looked(key), tasks_of, stack };
        found.targets().next().is_some().then_some(found)
    }

    /// Returns the stack of a task whose service is on this network.
    pub(crate) fn stack_of_task(&self, task: TaskId) -> Option<&str> {
        self.stack_of(self.number_of(&PartKey::endpoint(NetworkId::MIN, task).object)?)
    }

    fn stack_of(&self, number: u32) -> Option<&str> {
        match self.part(number)? {
            Part::Service(part) => Some(part.stack).filter(|stack| !stack.is_empty()),
            Part::Endpoint(part) => self.stack_of(self.services.get(&part.service?)?.part?),
            Part::Network(_) => None,
        }
    }

    /// Strips this network's name from the end of `key`.
    pub(crate) fn prefix_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let suffix = self.own.as_ref().map_or(&[][..], |own| &own.suffix);
        if suffix.is_empty() || !key.ends_with(suffix) {
            return None;
        }
        let end = key.len() - suffix.len();
        let mut at = 0;
        while at < end {
            at += 1 + usize::from(key[at]);
        }
        // Otherwise the suffix begins in the middle of a label.
        (at == end && end > 0).then(|| &key[..end])
    }

    /// Looks up the name of the service or task that has an address on this network.
    pub(crate) fn reverse(&self, address: IpAddr) -> ReverseLookup {
        let owners = self.by_address.find(self.hash_address(address));
        let named = owners.filter_map(|number| match self.part(number)? {
            Part::Service(part) if both(part.v4, part.v6).any(|own| own == address) => {
                Some((part.name(), VIRTUAL_TTL_SECS))
            }
            Part::Endpoint(part) if both(part.v4, part.v6).any(|own| own == address) => {
                Some((part.name(), TASK_TTL_SECS))
            }
            _ => None,
        });
        let own = self.own.as_ref();
        // The most recent one wins.
        if let Some((name, ttl)) = named.last() {
            let name = match own.filter(|own| !own.name.is_empty()) {
                Some(own) => format!("{name}.{}", own.name),
                None => name.to_owned(),
            };
            return ReverseLookup::Named { name, ttl };
        }
        let mut subnets = own.iter().flat_map(|own| &own.subnets);
        if subnets.any(|net| net.contains(&address)) {
            ReverseLookup::Unused
        } else {
            ReverseLookup::Foreign
        }
    }

    /// Returns the parts with this name, in the order in which they were added.
    fn named<'a>(&'a self, name: NameLookup<'a>) -> impl Iterator<Item = (u32, Part<'a>)> + 'a {
        self.by_name.find(name.hash).filter_map(move |number| {
            let part = self.part(number)?;
            let mut names = match &part {
                Part::Service(part) => part.names.clone(),
                Part::Endpoint(part) => part.names.clone(),
                Part::Network(_) => return None,
            };
            names.any(|own| is_named(own, name.key)).then_some((number, part))
        })
    }

    fn part(&self, number: u32) -> Option<Part<'_>> {
        Part::read(self.parts.get(number as usize)?).ok().flatten()
    }

    /// A part starts with its key, which for a service is a kind and the ID.
    fn service_id(&self, number: u32) -> Option<ServiceId> {
        ServiceId::from_bytes(self.parts.get(number as usize)?.get(1..size_of::<ObjectKey>())?)
    }

    fn number_of(&self, object: &ObjectKey) -> Option<u32> {
        let mut numbers = self.by_key.find(self.hash(object));
        numbers.find(|number| self.parts[*number as usize].starts_with(object))
    }

    fn hash(&self, bytes: &[u8]) -> u32 {
        let mut hasher = self.hashing.build_hasher();
        hasher.write(bytes);
        hasher.finish() as u32
    }

    fn hash_address(&self, address: IpAddr) -> u32 {
        match address {
            IpAddr::V4(v4) => self.hash(&v4.octets()),
            IpAddr::V6(v6) => self.hash(&v6.octets()),
        }
    }

    /// Returns `None` if the name cannot appear in a query.
    fn hash_name(&self, name: &str) -> Option<u32> {
        let mut key = [0; NAME_BYTES_MAX];
        key_into(name, &mut key).map(|length| self.hash(&key[..length]))
    }
}

impl<'a> NameMatch<'a> {
    fn targets(&self) -> impl Iterator<Item = Target> + 'a {
        let network = self.network;
        let own = network.named(self.name).map(|(number, part)| match part {
            Part::Service(_) | Part::Network(_) => Target::Service(number),
            Part::Endpoint(_) => Target::Endpoint(number),
        });
        let tasks_of = self.tasks_of.into_iter().flat_map(|name| network.named(name));
        let services = tasks_of.filter(|(_, part)| matches!(part, Part::Service(_)));

        let stack = self.stack;
        own.chain(services.map(|(number, _)| Target::Tasks(number))).filter(move |target| {
            let (Target::Service(number) | Target::Tasks(number) | Target::Endpoint(number)) =
                *target;
            stack.is_none() || network.stack_of(number) == stack
        })
    }

    /// Returns `true` if only tasks have this name, and as their last one. That is where the
    /// managers put the host name.
    pub(crate) fn is_only_host_name(&self) -> bool {
        self.targets().all(|target| {
            let Target::Endpoint(number) = target else { return false };
            let Some(Part::Endpoint(part)) = self.network.part(number) else { return false };
            part.service.is_some()
                && part.names.last().is_some_and(|it| is_named(it, self.name.key))
        })
    }

    /// Adds all addresses of both families, and returns their TTL in seconds. `found` is told each
    /// service that has the name.
    pub(crate) fn addresses(
        &self,
        into: &mut Vec<IpAddr>,
        mut found: impl FnMut(ServiceId),
    ) -> u32 {
        let mut ttl = VIRTUAL_TTL_SECS;
        let mut is_service = false;
        for target in self.targets() {
            let (number, of_tasks) = match target {
                Target::Service(number) => (number, false),
                Target::Tasks(number) => (number, true),
                Target::Endpoint(_) => continue,
            };
            is_service = true;
            self.network.service_id(number).into_iter().for_each(&mut found);
            ttl = ttl.min(self.network.service_addresses(number, of_tasks, into));
        }
        // A service's name takes precedence over the same name of a container.
        if is_service {
            return ttl;
        }
        for only_serving in [true, false] {
            for target in self.targets() {
                let Target::Endpoint(number) = target else { continue };
                if let Some(Part::Endpoint(part)) = self.network.part(number)
                    && (part.serving || !only_serving)
                {
                    into.extend(both(part.v4, part.v6));
                }
            }
            if !into.is_empty() {
                break;
            }
        }
        TASK_TTL_SECS
    }

    /// Returns where each service with this name serves the port with this name and protocol.
    pub(crate) fn srv_targets(&self, port: &str, protocol: &str) -> Vec<SrvTarget> {
        let mut all = Vec::new();
        for target in self.targets() {
            let (Target::Service(number) | Target::Tasks(number)) = target else { continue };
            let Some(Part::Service(service)) = self.network.part(number) else { continue };
            let mut ports = service.ports().filter(|own| {
                own.name.eq_ignore_ascii_case(port)
                    && own.protocol.name().eq_ignore_ascii_case(protocol)
            });
            let Some(port) = ports.next().map(|port| port.target) else { continue };
            if matches!(target, Target::Service(_)) && service.mode == EndpointMode::Vip {
                let addresses = both(service.v4, service.v6).collect();
                let host = String::new();
                let ttl = VIRTUAL_TTL_SECS;
                all.push(SrvTarget { port, host, addresses, ttl });
                continue;
            }
            for number in self.network.serving(number) {
                let Some(Part::Endpoint(part)) = self.network.part(*number) else { continue };
                let addresses = both(part.v4, part.v6).collect();
                let host = part.name().to_owned();
                all.push(SrvTarget { port, host, addresses, ttl: TASK_TTL_SECS });
            }
        }
        all
    }
}

impl NetworkZone {
    /// Adds a service's virtual IPs or the addresses of its tasks, and returns their TTL in
    /// seconds.
    fn service_addresses(&self, number: u32, of_tasks: bool, into: &mut Vec<IpAddr>) -> u32 {
        let Some(Part::Service(service)) = self.part(number) else { return VIRTUAL_TTL_SECS };
        if of_tasks || service.mode == EndpointMode::Dnsrr {
            for number in self.serving(number) {
                let (v4, v6) = endpoint_addresses(&self.parts[*number as usize]);
                into.extend(both(v4, v6));
            }
            return TASK_TTL_SECS;
        }
        into.extend(both(service.v4, service.v6));
        VIRTUAL_TTL_SECS
    }

    /// Returns the endpoints that serve a service.
    fn serving(&self, number: u32) -> &[u32] {
        let bytes = self.parts.get(number as usize).map_or(&[][..], |part| part);
        let id = bytes.get(1..17).and_then(ServiceId::from_bytes);
        let balanced = id.and_then(|id| self.services.get(&id));
        balanced.map_or(&[], |balanced| &balanced.serving)
    }
}

/// Converts a name to its lookup key: lower-case labels with length prefixes, as in a query, but
/// without the empty root label. Returns `None` for an invalid name.
pub(crate) fn key_of(name: &str) -> Option<Box<[u8]>> {
    let mut key = [0; NAME_BYTES_MAX];
    key_into(name, &mut key).map(|length| key[..length].into())
}

/// Writes the key, and returns its length.
fn key_into(name: &str, key: &mut [u8; NAME_BYTES_MAX]) -> Option<usize> {
    let mut at = 0;
    for label in name.trim_end_matches('.').split('.') {
        let length = u8::try_from(label.len()).ok().filter(|length| (1..=63).contains(length))?;
        let end = at + 1 + label.len();
        // One byte is left for the empty label.
        let place = key.get_mut(at..end).filter(|_| end < NAME_BYTES_MAX)?;
        place[0] = length;
        place[1..].copy_from_slice(label.as_bytes());
        place[1..].make_ascii_lowercase();
        at = end;
    }
    Some(at)
}

/// Returns `true` if the name has this key.
pub(crate) fn is_named(name: &str, key: &[u8]) -> bool {
    let mut own = [0; NAME_BYTES_MAX];
    key_into(name, &mut own).is_some_and(|length| own[..length] == *key)
}

/// The length of the longest name in a message, including the root label (RFC 1035, 3.1).
pub(crate) const NAME_BYTES_MAX: usize = 255;
/// The label that selects a service's tasks instead of its virtual IP.
const TASKS: &[u8] = b"\x05tasks";
