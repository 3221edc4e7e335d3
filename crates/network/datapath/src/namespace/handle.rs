//! Applies changes to one network namespace, and detects and repairs changes that others made to
//! it.
//!
//! Whatever has happened to the namespace, a repair either restores the desired state or returns an
//! error.

mod notifications;
mod observe;
mod udp_backends;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use linux_net::netlink::{Message, NetlinkSocket};
use linux_net::nexthops::NextHops;
use linux_net::nft::INET;
use linux_net::nft::table::{NftSocket, Table, TableState, UNKNOWN};
use linux_net::route::{self, ABSENT, PROTOCOL, RouteSocket, RouteTo};
use linux_net::sysctl;
use netplan::{
    DesiredState, ElementEdit, ElementValue, Elements, RouteKey, StateChanges, SurplusPolicy, link,
    vxlan_for,
};

pub(crate) use self::notifications::read_notifications;
use self::notifications::{GROUPS, listen_for_changes};
use crate::firewall::user_namespace;
use crate::probe::responder::ProbeResponder;

/// The sockets of one namespace. They stay in it, whichever thread uses them.
#[derive(Debug)]
pub(crate) struct NamespaceHandle {
    pub(crate) route: RouteSocket,
    /// If it is `false`, only the IPv4 part of a plan is applied.
    pub(crate) has_ipv6: bool,
    pub(crate) responder: Option<ProbeResponder>,
    kind: Ownership,
    links: BTreeMap<String, u32>,
    /// A link that the changes refer to is missing, even after listing the links again.
    missed: bool,
    filter: Option<Filter>,
    /// A change failed halfway, or something is not as it was left.
    needs_repair: bool,
}

/// How much of a namespace Shoal manages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// We own everything in the namespace.
    Own,
    /// We own only one link and one table.
    Host { link: String },
    /// A container's namespace, in which addresses get no route to their prefix.
    Container,
}

impl Ownership {
    /// In Shoal's own namespaces, only the kernel adds other routes.
    fn is_ours(&self, protocol: u8) -> bool {
        match self {
            Self::Own => protocol != libc::RTPROT_KERNEL,
            Self::Host { .. } | Self::Container => protocol == PROTOCOL,
        }
    }
}

/// A namespace's nftables tables, and the socket that reports changes there.
#[derive(Debug)]
pub(crate) struct Filter {
    socket: NftSocket,
    changes: NetlinkSocket,
    tables: Vec<InstalledTable>,
    /// The inputs that the tables were built from, as text.
    inputs: String,
    /// The ruleset's generation at the last check. No rule or element has changed while it stays
    /// the same.
    generation: u32,
    /// At that generation, everything was as desired.
    is_verified: bool,
    /// From when the first table's sets list the backends of all UDP flows.
    lists_udp_backends_from: Option<Instant>,
}

/// The tables that were just created.
#[derive(Clone, Copy, Debug, Default)]
struct CreatedTables {
    count: usize,
    /// They include the table that holds the elements.
    elements: bool,
}

#[derive(Debug)]
struct InstalledTable {
    table: Table,
    fingerprint: Option<u64>,
}

impl Filter {
    /// Creates the missing tables, with all their elements.
    fn install(
        &mut self,
        desired: &DesiredState,
        surplus: SurplusPolicy,
    ) -> io::Result<CreatedTables> {
        let mut created = CreatedTables::default();
        for (number, installed) in self.tables.iter_mut().enumerate() {
            match self.socket.find(&installed.table)? {
                TableState::Matching(print)
                    if installed.fingerprint.is_none_or(|known| known == print) =>
                {
                    installed.fingerprint = Some(print);
                }
                // An earlier build's table may be full of elements that we don't know about yet.
                TableState::Different
                    if surplus == SurplusPolicy::Keep && !installed.table.is_self_contained => {}
                TableState::Matching(_) | TableState::Different | TableState::Missing => {
                    let elements = if number == 0 { all_elements(desired) } else { Vec::new() };
                    let print = self.socket.install(&installed.table, &elements)?;
                    installed.fingerprint = Some(print);
                    created.count += 1;
                    created.elements |= number == 0;
                }
            }
        }
        if created.count > 0 {
            self.generation = self.socket.generation()?;
        }
        self.note_first_table(created.elements);
        Ok(created)
    }

    /// Edits the elements. A concurrent change by someone else is noticed at the next check.
    pub(crate) fn edit(&mut self, edits: &[ElementEdit]) -> io::Result<()> {
        if let Some(first) = self.tables.first().filter(|_| !edits.is_empty()) {
            self.generation = self.socket.edit(&first.table, edits, self.generation)?;
        }
        Ok(())
    }

    /// A table from another build is checked again.
    fn update_verified(&mut self) {
        self.is_verified = self.tables.iter().all(|table| table.fingerprint.is_some());
    }
}

impl NamespaceHandle {
    /// Opens the calling thread's namespace.
    pub(crate) fn open(kind: Ownership) -> io::Result<Self> {
        let filter = match kind {
            Ownership::Container => None,
            Ownership::Own | Ownership::Host { .. } => Some(Filter {
                socket: NftSocket::open()?,
                changes: listen_for_changes()?,
                tables: Vec::new(),
                inputs: String::new(),
                generation: UNKNOWN,
                is_verified: false,
                lists_udp_backends_from: None,
            }),
        };
        let route = RouteSocket::open()?;
        Ok(Self {
            route,
            has_ipv6: sysctl::new_links_have_ipv6(),
            responder: None,
            kind,
            links: BTreeMap::new(),
            missed: false,
            filter,
            needs_repair: true,
        })
    }

    /// Sets the tables that the namespace should have, of which the first holds all elements.
    /// `make` is called only if `reason`, which describes their inputs, has changed.
    pub(crate) fn set_tables(&mut self, reason: String, make: impl FnOnce() -> Vec<Table>) {
        if let Some(filter) = self.filter.as_mut().filter(|filter| filter.inputs != reason) {
            let installed = |table| InstalledTable { table, fingerprint: None };
            filter.tables = make().into_iter().map(installed).collect();
            filter.inputs = reason;
            filter.is_verified = false;
            self.needs_repair = true;
        }
    }

    /// Returns `true` if a table with this name has such a set, whoever created it.
    pub(crate) fn has_set(&mut self, table: &str, set: &str) -> io::Result<bool> {
        self.filter.as_mut().map_or(Ok(false), |filter| filter.socket.has_set(INET, table, set))
    }

    pub(crate) fn remove_table(&mut self, family: u8, name: &str) -> io::Result<()> {
        match &mut self.filter {
            Some(filter) => filter.socket.remove(family, name),
            None => Ok(()),
        }
    }

    pub(crate) fn filter(&mut self) -> Option<&mut NftSocket> {
        self.filter.as_mut().map(|filter| &mut filter.socket)
    }

    /// Returns a link's index, or `None` if it does not exist.
    pub(crate) fn index(&mut self, name: &str) -> io::Result<Option<u32>> {
        if !self.links.contains_key(name) {
            self.refresh_links()?;
        }
        Ok(self.links.get(name).copied())
    }

    /// The links from the last listing, with their indexes.
    pub(crate) fn links(&self) -> &BTreeMap<String, u32> {
        &self.links
    }

    /// Like [`NamespaceHandle::index`], but queries the kernel only once, however many links are
    /// missing.
    fn cached_index(&mut self, name: &str) -> io::Result<Option<u32>> {
        if self.missed {
            return Ok(self.links.get(name).copied());
        }
        let found = self.index(name)?;
        self.missed = found.is_none();
        Ok(found)
    }

    /// Like [`NamespaceHandle::index`], but always queries the kernel.
    pub(crate) fn index_of(&mut self, name: &str) -> io::Result<Option<u32>> {
        let found = self.route.index_of(name)?;
        match found {
            Some(index) => self.links.insert(name.to_owned(), index),
            None => self.links.remove(name),
        };
        Ok(found)
    }

    /// Records that a link has been renamed.
    pub(crate) fn record_name(&mut self, index: u32, name: &str) {
        self.links.retain(|_, known| *known != index);
        self.links.insert(name.to_owned(), index);
    }

    pub(crate) fn refresh_links(&mut self) -> io::Result<Vec<route::Link>> {
        let links = self.route.links()?;
        self.links = links.iter().map(|link| (link.name.clone(), link.index)).collect();
        Ok(links)
    }

    /// Makes the next repair compare everything.
    pub(crate) fn invalidate(&mut self) {
        self.needs_repair = true;
        self.mark_unverified();
    }

    /// Applies changes, assuming that the namespace is as it was left.
    pub(crate) fn apply(&mut self, changes: &StateChanges) -> io::Result<()> {
        self.apply_after(Vec::new(), changes)
    }

    /// Like [`NamespaceHandle::apply`], but drops the notifications about the changes, which would
    /// cause a comparison of the whole network. An outside change at the same moment is left to the
    /// periodic comparison.
    pub(crate) fn apply_quietly(&mut self, changes: &StateChanges) -> io::Result<()> {
        // Removing an address also removes routes, which only a comparison restores.
        self.needs_repair |= !changes.addresses_gone.is_empty();
        self.needs_repair |= self.has_notifications();
        let result = self.apply(changes);
        self.has_notifications();
        result
    }

    /// Like [`NamespaceHandle::apply`], but sends the messages in `first` before the changes.
    pub(crate) fn apply_after(
        &mut self,
        first: Vec<Message>,
        changes: &StateChanges,
    ) -> io::Result<()> {
        let result = match self.has_ipv6 {
            true => self.try_apply(first, changes),
            false => self.try_apply(first, &changes.clone().into_ipv4_only()),
        };
        if result.is_err() {
            self.invalidate();
        }
        result
    }

    fn try_apply(&mut self, first: Vec<Message>, changes: &StateChanges) -> io::Result<()> {
        self.missed = false;
        let mut hops = NextHops::default();
        self.prepare_nexthops(&mut hops, &changes.routes, NextHops::ROUTES_MIN)?;
        let mut additions = first;
        additions.extend(self.additions(changes, &hops)?);
        self.route.batch(additions, route::PRESENT)?;
        self.edit(&changes.edits)?;
        self.edit(&changes.later)?;
        let removals = self.removals(changes)?;
        self.route.batch(removals, ABSENT)
    }

    fn edit(&mut self, edits: &[ElementEdit]) -> io::Result<()> {
        self.filter.as_mut().map_or(Ok(()), |filter| filter.edit(edits))
    }

    /// Separates the tables from the routes, so that they can be changed in parallel under the
    /// kernel's separate locks. Notifications are off until they are joined again, since they would
    /// only be about Shoal's own routes.
    pub(crate) fn split_filter(&mut self) -> io::Result<Option<Filter>> {
        if let Some(filter) = &self.filter {
            filter.changes.leave(GROUPS)?;
        }
        Ok(self.filter.take())
    }

    pub(crate) fn join(&mut self, filter: Filter) -> io::Result<()> {
        let filter = self.filter.insert(filter);
        filter.changes.join(GROUPS)
    }

    /// Installs one batch of very many routes. `hops` are the nexthop objects of earlier batches,
    /// and `all` is the approximate total.
    pub(crate) fn install_routes(
        &mut self,
        mut routes: Vec<(RouteKey, netplan::RouteTarget)>,
        hops: &mut NextHops,
        all: usize,
    ) -> io::Result<()> {
        if !self.has_ipv6 {
            routes = routes.into_iter().filter_map(netplan::ipv4_route).collect();
        }

        self.missed = false;
        let least = NextHops::ROUTES_MIN * routes.len() / all.max(routes.len()).max(1);
        self.prepare_nexthops(hops, &routes, least)?;
        let mut additions = Vec::new();
        self.route_additions(&routes, hops, &mut additions)?;
        self.route.batch(additions, route::PRESENT)
    }

    /// Creates nexthop objects for hops that many routes share, in Shoal's own namespaces only.
    fn prepare_nexthops(
        &mut self,
        hops: &mut NextHops,
        routes: &[(RouteKey, netplan::RouteTarget)],
        least: usize,
    ) -> io::Result<()> {
        if self.kind != Ownership::Own || routes.len() < NextHops::ROUTES_MIN {
            return Ok(());
        }
        let Some(index) = self.cached_index(link::VXLAN)? else { return Ok(()) };
        let on_it = |to: &&netplan::RouteTarget| to.link.as_deref() == Some(link::VXLAN);
        let routes = routes.iter().map(|(_, to)| to).filter(on_it);
        hops.prepare(&mut self.route, routes.filter_map(|to| Some((index, to.via?))), least)
    }

    /// Builds the messages for the additions. Those for a missing link are left out until it
    /// exists.
    fn additions(&mut self, changes: &StateChanges, hops: &NextHops) -> io::Result<Vec<Message>> {
        let mut all = Vec::new();
        for (name, net) in &changes.addresses {
            let Some(index) = self.cached_index(name)? else { continue };
            all.push(match self.kind {
                Ownership::Container => route::add_address(index, *net),
                Ownership::Own | Ownership::Host { .. } => {
                    route::add_connected_address(index, *net)
                }
            });
        }
        for ((name, address), hardware) in &changes.neighbours {
            let Some(index) = self.cached_index(name)? else { continue };
            all.push(route::add_neighbour(index, *address, *hardware));
        }
        for (hardware, at) in &changes.forwarding {
            let Some(index) = self.cached_index(vxlan_for(*hardware))? else { continue };
            all.push(route::add_forwarding(index, *hardware, *at));
        }
        self.route_additions(&changes.routes, hops, &mut all)?;
        Ok(all)
    }

    fn route_additions(
        &mut self,
        routes: &[(RouteKey, netplan::RouteTarget)],
        hops: &NextHops,
        all: &mut Vec<Message>,
    ) -> io::Result<()> {
        all.reserve(routes.len());
        for (key, to) in routes {
            let index = match to.link {
                Some(name) => match self.cached_index(&name)? {
                    Some(index) => Some(index),
                    None => continue,
                },
                None => None,
            };
            let hop = index.zip(to.via).and_then(|(index, via)| hops.get(index, via));
            let to = RouteTo { link: index, via: to.via, hop, source: to.source, mtu: to.mtu };
            all.extend(user_namespace::add_peer_rule(key));
            all.push(route::add_route(key.table, key.net, to));
        }
        Ok(())
    }

    fn removals(&mut self, changes: &StateChanges) -> io::Result<Vec<Message>> {
        let mut all = Vec::new();
        for key in &changes.routes_gone {
            all.extend(user_namespace::delete_peer_rule(key));
            all.push(route::delete_route(key.table, key.net));
        }
        for (name, address) in &changes.neighbours_gone {
            let Some(index) = self.cached_index(name)? else { continue };
            all.push(route::delete_neighbour(index, *address));
        }
        for hardware in &changes.forwarding_gone {
            let Some(index) = self.cached_index(vxlan_for(*hardware))? else { continue };
            all.push(route::delete_forwarding(index, *hardware));
        }
        for (name, net) in &changes.addresses_gone {
            let Some(index) = self.cached_index(name)? else { continue };
            all.push(route::delete_address(index, *net));
        }
        Ok(all)
    }

    /// Compares everything with the kernel, repairs it, and returns the number of differences.
    pub(crate) fn repair(
        &mut self,
        desired: &DesiredState,
        surplus: SurplusPolicy,
    ) -> io::Result<usize> {
        let desired = self.supported_part(desired);
        let result = self.try_repair(&desired, surplus);
        self.needs_repair = result.is_err();
        if result.is_err() {
            self.mark_unverified();
        }
        result
    }

    fn supported_part<'a>(&self, desired: &'a DesiredState) -> Cow<'a, DesiredState> {
        match self.has_ipv6 {
            true => Cow::Borrowed(desired),
            false => Cow::Owned(desired.clone().into_ipv4_only()),
        }
    }

    fn try_repair(&mut self, desired: &DesiredState, surplus: SurplusPolicy) -> io::Result<usize> {
        let mut certain = self.filter.is_none();
        if let Some(filter) = &mut self.filter {
            // Changes from here on are seen by the next check.
            filter.changes.has_notifications();
            let generation = filter.socket.generation()?;
            certain = filter.is_verified && generation == filter.generation;
            filter.generation = generation;
        }
        if !certain && self.needs_bulk_fill(desired)? {
            return self.fill(desired, surplus);
        }
        let mut installed = 0;
        let mut observed = self.observe()?;
        let changes = if certain {
            desired.route_changes_from(&observed, surplus)
        } else {
            let created = match &mut self.filter {
                Some(filter) => filter.install(desired, surplus)?,
                None => CreatedTables::default(),
            };
            installed = created.count;
            if created.elements {
                // They were created with the table.
                desired.route_changes_from(&observed, surplus)
            } else {
                observed.elements = self.observe_elements()?;
                desired.changes_from(&observed, surplus)
            }
        };
        if !changes.is_empty() {
            tracing::debug!(?changes, "cannot configure a network namespace");
        }
        self.try_apply(Vec::new(), &changes)?;
        if let Some(filter) = &mut self.filter {
            filter.update_verified();
        }
        Ok(changes.len() + installed + self.restore_prefix_routes(desired)?)
    }

    /// These routes come with the addresses, so the plan doesn't list them.
    fn restore_prefix_routes(&mut self, desired: &DesiredState) -> io::Result<usize> {
        let mut restored = 0;
        for (index, address) in self.prefixed_addresses(desired) {
            restored += usize::from(self.route.restore_prefix_route(index, address)?);
        }
        Ok(restored)
    }

    /// Returns `true` if there is no table yet, and it will have many elements.
    fn needs_bulk_fill(&mut self, desired: &DesiredState) -> io::Result<bool> {
        let Some(filter) = &mut self.filter else { return Ok(false) };
        let Some(first) = filter.tables.first() else { return Ok(false) };
        let count: usize = desired.elements.values().map(Elements::len).sum();
        Ok(count > FILLED_MIN && !filter.socket.exists(&first.table)?)
    }

    /// Creates tables and routes in parallel, since the kernel has a lock for each.
    fn fill(&mut self, desired: &DesiredState, surplus: SurplusPolicy) -> io::Result<usize> {
        let Some(mut filter) = self.split_filter()? else { return Ok(0) };
        let (created, routed) = std::thread::scope(|scope| {
            let created = scope.spawn(|| filter.install(desired, surplus));
            let routed = self.repair_routes(desired, surplus);
            (created.join(), routed)
        });
        filter.update_verified();
        self.join(filter)?;
        let created = created.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok(created?.count + routed?)
    }

    fn repair_routes(
        &mut self,
        desired: &DesiredState,
        surplus: SurplusPolicy,
    ) -> io::Result<usize> {
        let changes = desired.route_changes_from(&self.observe()?, surplus);
        self.try_apply(Vec::new(), &changes)?;
        Ok(changes.len())
    }

    fn mark_unverified(&mut self) {
        if let Some(filter) = &mut self.filter {
            filter.is_verified = false;
        }
    }

    /// Returns how the namespace differs from the desired state.
    pub(crate) fn differences(&mut self, desired: &DesiredState) -> io::Result<StateChanges> {
        let mut observed = self.observe()?;
        observed.elements = self.observe_elements()?;
        Ok(self.supported_part(desired).changes_from(&observed, SurplusPolicy::Remove))
    }

    /// Reads one set of the first table. A missing table or set is empty.
    pub(crate) fn elements_of(&mut self, set: &str) -> io::Result<Elements> {
        let Some(filter) = &mut self.filter else { return Ok(Elements::new()) };
        let Some(first) = filter.tables.first() else { return Ok(Elements::new()) };
        match filter.socket.elements_of(&first.table, set) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Elements::new()),
            elements => elements,
        }
    }

    /// Reads the counters of the first table, by name.
    pub(crate) fn counts(&mut self) -> io::Result<BTreeMap<String, u64>> {
        let Some(filter) = &mut self.filter else { return Ok(BTreeMap::new()) };
        let Some(first) = filter.tables.first() else { return Ok(BTreeMap::new()) };
        filter.socket.counts(&first.table)
    }
}

/// Returns all elements as additions, with the slots before whatever refers to them.
fn all_elements(desired: &DesiredState) -> Vec<ElementEdit> {
    let mut slots = Vec::new();
    let mut verdicts = Vec::new();
    for (set, elements) in &desired.elements {
        for (key, value) in elements {
            let edit = ElementEdit::Put { set, key: *key, value: *value };
            match value {
                ElementValue::Class(_) => verdicts.push(edit),
                _ => slots.push(edit),
            }
        }
    }
    slots.extend(verdicts);
    slots
}

/// This many elements take longer than starting a thread.
const FILLED_MIN: usize = 2_000;
