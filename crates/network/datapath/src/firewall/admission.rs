//! Works out which sources the host's firewall admits to a published port.
//!
//! A published port is forwarded, so the chains that protect the host's own ports never see its
//! packets. It gets the sources that those chains would accept, and those that a forward rule
//! accepts. For example, `ufw allow from 10.0.0.0/8 to any port 5432` admits that subnet. The
//! kernel applies the bans that can't be worked out here.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use linux_net::netns::enter;
use linux_net::nft::evaluate::{Link, Packet, Request, Residue};
use linux_net::nft::expression::{ESTABLISHED, Family, NEW};
use linux_net::nft::ruleset::{Fork, Passage, Ruleset};
use linux_net::nft::table::{BaseChain, NftSocket};
use linux_net::nft::{INET, hook};
use netplan::{
    AddressSet, Ban, Entrance, HostFirewall, NamespaceId, StateChanges, address_range, without,
};
use parking_lot::Mutex;
use types::PortProtocol;

use super::host_firewall::tables_with;
use super::iptables_legacy::LegacyTable;
use super::tables::forwarding::has_guests;
use crate::is_own_link;
use crate::state::DataPathState;

/// What was last read of the host's firewall.
#[derive(Debug, Default)]
pub(crate) struct FirewallCopy {
    /// The nftables tables, and the generation at which they were read.
    tables: (u32, Vec<Arc<Ruleset>>),
    legacy: Vec<Arc<Ruleset>>,
    /// Until then, only a transaction of nftables makes the rules be read again.
    paused_until: Option<Instant>,
    /// `None` if the host has no chain that a client's packet passes.
    pub(super) view: Option<Arc<FirewallView>>,
    is_known: bool,
}

type NamespaceChanges = BTreeMap<NamespaceId, StateChanges>;

#[derive(Debug)]
struct UnknownFirewall;

impl HostFirewall for UnknownFirewall {
    fn entrances(&self, _: PortProtocol, _: u16, _: u16) -> Entrances {
        Some(Arc::default())
    }
}

/// The rules and the host's addresses at one moment.
#[derive(Debug)]
pub(super) struct FirewallView {
    tables: Vec<Arc<Ruleset>>,
    pub(super) doors: Vec<Door>,
    boundaries: BTreeSet<u16>,
    refused: RefusedCopies,
    /// By protocol, and the boundaries below the called and the forwarded port.
    known: Mutex<BTreeMap<(PortProtocol, u16, u16), Entrances>>,
}

/// The copies of bans that the kernel doesn't take.
#[derive(Clone, Debug)]
pub(super) enum RefusedCopies {
    /// Each is the tests of one ban.
    These(BTreeSet<Vec<Vec<u8>>>),
    All,
}

/// What the input chains do with a request.
pub(super) struct InputPassage<'a> {
    /// The sources that pass all of them, unless a fork applies.
    pub(super) sources: AddressSet,
    /// The last chain that has dropped any.
    pub(super) closer: Option<Closer<'a>>,
    /// These have no undecided sources.
    forks: Vec<Fork>,
}

/// A chain that keeps some sources out.
pub(super) struct Closer<'a> {
    pub(super) table: &'a Ruleset,
    pub(super) chain: &'a BaseChain,
    /// The chain with the rule that drops them, unless the policy does.
    pub(super) dropped_in: Option<String>,
    /// The chain's policy drops the last of them.
    pub(super) is_policy: bool,
}

impl<'a> Closer<'a> {
    pub(super) fn new(table: &'a Ruleset, chain: &'a BaseChain, passage: &Passage) -> Self {
        let is_policy = chain.drops && !passage.undecided.is_empty();
        Self { table, chain, dropped_in: passage.dropped_in.clone(), is_policy }
    }
}

type Entrances = Option<Arc<[Entrance]>>;

/// One of the host's addresses, and a link over which it can be called.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Door {
    link: Link,
    pub(super) address: IpAddr,
    /// This is the way by which other hosts are meant to reach the address.
    pub(super) is_front: bool,
}

impl DataPathState {
    /// Call this before a port is opened, so that it follows the rules of this moment.
    pub(crate) fn follow_firewall(&mut self) -> io::Result<()> {
        if self.host.may_have_changed() { self.apply_firewall() } else { Ok(()) }
    }

    /// A port that has lost its list may still have idle connections from the removed sources.
    pub(crate) fn inherit_lists(&mut self) -> io::Result<()> {
        let mut keys = BTreeSet::new();
        for set in [netplan::set::ACL_PORTS4, netplan::set::ACL_PORTS6] {
            keys.extend(self.host.elements_of(set)?.into_keys());
        }
        if keys.is_empty() {
            return Ok(());
        }
        let changes = self.planner.inherit_lists(keys);
        let whole = changes.keys().copied().collect();
        self.apply_changes(changes, &whole)
    }

    pub(super) fn apply_firewall(&mut self) -> io::Result<()> {
        let changes = self.read_firewall();
        self.apply_changes(changes, &BTreeSet::new())
    }

    /// Gives the planner the current rules, and returns the changes that follow from them. If they
    /// can't be read, the last ones stay in force. Without any, the ports that follow them close.
    pub(crate) fn read_firewall(&mut self) -> NamespaceChanges {
        // A legacy table can't be read while it changes.
        let read = (1..READ_ATTEMPTS)
            .fold(self.try_read_firewall(), |last, _| last.or_else(|_| self.try_read_firewall()));
        match self.repairs.firewall.record(read) {
            Some(changes) => changes,
            None if self.firewall.is_known => NamespaceChanges::new(),
            None => self.planner.set_firewall(Some(Arc::new(UnknownFirewall))),
        }
    }

    fn read_tables(&mut self) -> io::Result<Vec<Arc<Ruleset>>> {
        let copy = &mut self.firewall;
        let is_due = copy.paused_until.is_none_or(|end| end <= Instant::now());
        if let Some(socket) = self.host.filter() {
            let is_outdated = is_due && copy.tables.1.iter().any(|table| table.is_volatile);
            refresh_tables(
                socket,
                &self.namespace,
                &self.names.table,
                &mut copy.tables,
                is_outdated,
            )?;
        }
        if is_due {
            let legacy = enter(&self.namespace, LegacyTable::read_all)?;
            let read = |mut table: Ruleset| {
                if let Some(socket) = self.host.filter() {
                    table.read_module_lists(socket, &self.namespace)?;
                }
                Ok(Arc::new(table))
            };
            let legacy = legacy.iter().map(LegacyTable::to_ruleset);
            copy.legacy = legacy.map(read).collect::<io::Result<_>>()?;
        }

        let tables = [&copy.tables.1[..], &copy.legacy].concat();
        if is_due {
            let ranges: usize = tables.iter().filter(|it| it.is_volatile).map(|it| it.size()).sum();
            let pause = Duration::from_secs((ranges / RANGES_PER_SECOND) as u64);
            copy.paused_until = Some(Instant::now() + pause);
        }
        Ok(tables)
    }

    fn try_read_firewall(&mut self) -> io::Result<NamespaceChanges> {
        let tables = self.read_tables()?;
        let now = match tables.is_empty() {
            true => None,
            false => Some((tables, self.doors()?)),
        };
        let known = self.firewall.view.as_ref().map(|view| (&view.tables, &view.doors));
        let was_known = std::mem::replace(&mut self.firewall.is_known, true);
        if was_known && known == now.as_ref().map(|(tables, doors)| (tables, doors)) {
            return Ok(BTreeMap::new());
        }

        let view = now.map(|(tables, doors)| {
            FirewallView::new(tables, doors, RefusedCopies::These(BTreeSet::new()))
        });
        Ok(self.set_view(view))
    }

    /// Plans without these copies, until the rules change.
    pub(super) fn refuse_copies(&mut self, mut refused: RefusedCopies) {
        let Some(view) = self.firewall.view.clone() else { return };
        if let (RefusedCopies::These(new), RefusedCopies::These(known)) =
            (&mut refused, &view.refused)
        {
            new.extend(known.iter().cloned());
        }
        self.set_view(Some(FirewallView::new(view.tables.clone(), view.doors.clone(), refused)));
    }

    fn set_view(&mut self, view: Option<FirewallView>) -> NamespaceChanges {
        self.firewall.view = view.map(Arc::new);
        let view = self.firewall.view.clone();
        self.planner.set_firewall(view.map(|view| view as Arc<dyn HostFirewall>))
    }

    /// Linux takes a packet for any of its addresses on any link.
    fn doors(&mut self) -> io::Result<Vec<Door>> {
        let links = self.host.refresh_links()?;
        let own = self.host.route.addresses()?.into_iter().map(|(link, net)| (link, net.addr()));
        let addresses = own.chain(self.host.route.floating_addresses()?);
        let addresses = addresses.filter(|(_, address)| netplan::is_routable(*address));
        let places = Vec::from_iter(addresses.filter_map(|(index, address)| {
            let link = links.iter().find(|link| link.index == index && !is_own_link(&link.name))?;
            Some((Link { name: link.name.clone(), index }, address))
        }));

        let mut doors = Vec::new();
        let entries = BTreeMap::from_iter(places.iter().map(|(link, _)| (link.index, link)));
        for link in entries.into_values().filter(|link| link.name != LOOPBACK) {
            let seen = places.iter().filter(|(home, _)| home == link || !has_guests(&home.name));
            doors.extend(seen.map(|(home, address)| Door {
                link: link.clone(),
                address: *address,
                is_front: !has_guests(&link.name) && (home == link || home.name == LOOPBACK),
            }));
        }
        Ok(doors)
    }
}

/// Rules from before and after a transaction could add up to more than either admits.
fn refresh_tables(
    socket: &mut NftSocket,
    namespace: &OwnedFd,
    own_comment: &str,
    known: &mut (u32, Vec<Arc<Ruleset>>),
    mut is_outdated: bool,
) -> io::Result<()> {
    for _ in 0..READ_ATTEMPTS {
        let generation = socket.generation()?;
        if !std::mem::take(&mut is_outdated) && generation == known.0 {
            break;
        }
        let chains = socket.base_chains()?;
        let early = tables_with(&chains, BaseChain::is_before_dnat);
        let tables =
            tables_with(&chains, |it| is_input(it) || is_forward(it)).into_iter().chain(early);
        let tables =
            tables.map(|table| Ruleset::read(socket, namespace, table, own_comment).map(Arc::new));
        *known = (generation, tables.collect::<io::Result<_>>()?);
    }
    Ok(())
}

impl HostFirewall for FirewallView {
    fn entrances(&self, protocol: PortProtocol, port: u16, forwarded: u16) -> Entrances {
        let key = (protocol, self.class_of(port), self.class_of(forwarded));
        let find = || self.find_entrances(protocol, port, forwarded);
        self.known.lock().entry(key).or_insert_with(find).clone()
    }
}

impl FirewallView {
    fn new(tables: Vec<Arc<Ruleset>>, doors: Vec<Door>, refused: RefusedCopies) -> Self {
        let mut boundaries = BTreeSet::new();
        tables.iter().for_each(|table| table.port_boundaries(&mut boundaries));
        Self { tables, doors, boundaries, refused, known: Mutex::default() }
    }

    /// The rules treat all ports of one class alike.
    pub(super) fn class_of(&self, port: u16) -> u16 {
        self.boundaries.range(..=port).next_back().copied().unwrap_or(0)
    }

    /// Returns one entrance for each door. A port is only unrestricted if it would also be open on
    /// a link and an address that the host may get later.
    fn find_entrances(&self, protocol: PortProtocol, port: u16, forwarded: u16) -> Entrances {
        let entrance = |door: &Door| self.entrance(door, protocol, port, forwarded).0;
        let future = |address: IpAddr| {
            entrance(&Door { link: Link { name: "?".into(), index: 0 }, address, is_front: false })
        };

        let all: Arc<[Entrance]> = self.doors.iter().map(entrance).collect();
        let is_open = |it: &Entrance| *it.sources == all_sources(it.address) && it.bans.is_empty();
        let is_unrestricted =
            all.iter().all(is_open) && OTHER_ADDRESSES.map(future).iter().all(is_open);
        (!is_unrestricted).then_some(all)
    }

    /// Also returns the chain of a ban that can't be copied. Such a ban keeps out every source that
    /// it may apply to.
    pub(super) fn entrance(
        &self,
        door: &Door,
        protocol: PortProtocol,
        port: u16,
        forwarded: u16,
    ) -> (Entrance, Option<String>) {
        let InputPassage { mut sources, forks, .. } = self.through_input(door, protocol, port);
        for limit in self.forward_limits(door, protocol, port, forwarded) {
            sources = &sources & &limit;
        }
        // A rule about the payload can only match a later packet.
        let later = self.follow_input(door, protocol, port, ESTABLISHED).forks;
        let forks = [(NEW, forks), (ESTABLISHED, later)].into_iter();
        let forks = Vec::from_iter(
            forks.flat_map(|(state, all)| all.into_iter().map(move |it| (state, it))),
        );
        let accepted = match sources == all_sources(door.address) && forks.is_empty() {
            true => AddressSet::new(),
            false => self.through_forward(door, protocol, port, forwarded),
        };
        sources.extend(accepted.iter().cloned());

        let mut bans = Vec::new();
        let mut opaque_chain = None;
        for (state, Fork { residue, chain, dropped, exceptions, .. }) in forks {
            let banned = without(&dropped & &sources, &accepted);
            if banned.is_empty() {
                continue;
            }

            let everyone = address_range(IpNet::new_assert(door.address, 0));
            let spared: AddressSet =
                banned.gaps(&everyone).filter(|it| sources.overlaps(it)).collect();
            let is_accepted = |ban: &Ban| match &self.refused {
                RefusedCopies::These(refused) => !refused.contains(&ban.tests()),
                RefusedCopies::All => false,
            };
            let copy = residue.alternatives.filter(|_| spared.len() <= SPARED_RANGES_MAX);
            let ban = copy.map(|alternatives| Ban { alternatives, state, spared, exceptions });
            match ban.iter().flat_map(Ban::forms).find(is_accepted) {
                Some(ban) => bans.push(ban),
                None => {
                    sources = without(sources, &banned);
                    opaque_chain = Some(chain);
                }
            }
        }

        let Door { link: Link { index: link, .. }, address, .. } = *door;
        (Entrance { link, address, sources: Arc::new(sources), bans: bans.into() }, opaque_chain)
    }

    pub(super) fn through_input(
        &self,
        door: &Door,
        protocol: PortProtocol,
        port: u16,
    ) -> InputPassage<'_> {
        self.follow_input(door, protocol, port, NEW)
    }

    /// Returns the input chains that each close the port to everybody.
    pub(super) fn closers(
        &self,
        door: &Door,
        protocol: PortProtocol,
        port: u16,
    ) -> Vec<Closer<'_>> {
        let request =
            Request { destination: Some(door.address), ..door.request(protocol, port, port) };
        let closers = self.chains(is_input, door).filter_map(|(table, chain)| {
            let passage = table.pass(&chain.name, &request, all_sources(door.address));
            let closes =
                passage.accepted.is_empty() && (chain.drops || passage.undecided.is_empty());
            closes.then(|| Closer::new(table, chain, &passage))
        });
        closers.collect()
    }

    fn follow_input(
        &self,
        door: &Door,
        protocol: PortProtocol,
        port: u16,
        state: u32,
    ) -> InputPassage<'_> {
        let mut request = door.request(protocol, port, port);
        request.packet.state = state;
        request.destination = Some(door.address);
        let mut sources = all_sources(door.address);
        let mut closer = None;
        let mut forks = Vec::new();
        let mut sets_mark = false;
        for (table, chain) in self.chains(is_input, door) {
            let mut passage = table.pass(&chain.name, &request, sources.clone());
            if chain.is_after_dnat && !passage.forks.is_empty() {
                // The chain itself applies a ban that holds for any translated packet.
                let mut elsewhere = door.request(protocol, 0, 0);
                elsewhere.packet = Packet { state, translated: true, ..elsewhere.packet };
                elsewhere.destination = Some(OTHER_ADDRESSES[usize::from(door.address.is_ipv6())]);
                for applied in table.pass(&chain.name, &elsewhere, sources.clone()).forks {
                    // Two bans that can't be copied look the same.
                    passage.forks.extract_if(.., |fork| *fork == applied).next();
                }
            }
            if !chain.drops {
                passage.accepted.extend(std::mem::take(&mut passage.undecided));
            }
            if passage.accepted != sources {
                closer = Some(Closer::new(table, chain, &passage));
            }
            sources = passage.accepted;

            for fork in &mut passage.forks {
                let undecided = std::mem::take(&mut fork.undecided);
                fork.dropped.extend(undecided.into_iter().filter(|_| chain.drops));
            }
            forks.extend(passage.forks);
            sets_mark |= passage.sets_mark;
        }

        // The copies run before these chains have set their marks.
        for fork in forks.iter_mut().filter(|fork| sets_mark && fork.residue.reads_mark) {
            fork.residue = Residue::OPAQUE;
        }
        InputPassage { sources, closer, forks }
    }

    /// A rule that accepts any port from nearly everybody, as firewalld's `ct status dnat accept`
    /// does, says nothing about this one.
    fn through_forward(
        &self,
        door: &Door,
        protocol: PortProtocol,
        port: u16,
        forwarded: u16,
    ) -> AddressSet {
        let mut sources = AddressSet::new();
        for (table, chain) in self.chains(is_forward, door) {
            let accepted =
                |port, forwarded| door.forward(table, chain, (protocol, port), forwarded).accepted;
            if !is_most(&accepted(0, 0), door.address) {
                sources.extend(accepted(port, forwarded));
            }
        }
        sources
    }

    /// Docker makes the forward chain drop by default, so that alone closes nothing. But if such a
    /// chain names a port, and the input rules leave every port open, it says who may connect. For
    /// example, `-P FORWARD DROP` with `-s 10.0.0.0/8 -p tcp --dport 5432 -j ACCEPT` admits only
    /// that subnet.
    fn forward_limits(
        &self,
        door: &Door,
        protocol: PortProtocol,
        port: u16,
        forwarded: u16,
    ) -> impl Iterator<Item = AddressSet> {
        self.chains(is_forward, door).filter_map(move |(table, chain)| {
            let own = |door: &Door| door.forward(table, chain, (protocol, port), forwarded);
            let names_port = |door: &Door| {
                let others = door.forward(table, chain, (protocol, 0), 0).accepted;
                !without(own(door).accepted, &others).is_empty()
            };
            let sees = |other: &&Door| {
                other.is_front && [INET, Family::of(other.address).number()].contains(&chain.family)
            };

            let passage = own(door);
            let is_limit = (chain.drops || passage.has_catch_all)
                && self.doors.iter().filter(sees).any(names_port)
                && is_most(&self.through_input(door, protocol, 0).sources, door.address);
            is_limit.then_some(passage.accepted)
        })
    }

    pub(super) fn chains(
        &self,
        is_wanted: fn(&BaseChain) -> bool,
        door: &Door,
    ) -> impl Iterator<Item = (&Ruleset, &BaseChain)> {
        let families = [INET, Family::of(door.address).number()];
        let all =
            self.tables.iter().flat_map(|it| it.base_chains.iter().map(|chain| (&**it, chain)));
        all.filter(move |(_, chain)| is_wanted(chain) && families.contains(&chain.family))
    }
}

/// `true` if the chain only sees the called address and port if those are the host's own.
fn is_input(chain: &BaseChain) -> bool {
    chain.hook == hook::INPUT || chain.is_after_dnat
}

pub(super) fn is_forward(chain: &BaseChain) -> bool {
    chain.hook == hook::FORWARD
}

impl Door {
    fn forward(
        &self,
        table: &Ruleset,
        chain: &BaseChain,
        (protocol, port): (PortProtocol, u16),
        forwarded: u16,
    ) -> Passage {
        let mut request = self.request(protocol, port, forwarded);
        request.packet.translated = true;
        table.pass(&chain.name, &request, all_sources(self.address))
    }

    pub(super) fn request(&self, protocol: PortProtocol, called_port: u16, port: u16) -> Request {
        let packet = Packet {
            family: Family::of(self.address),
            input: Some(self.link.clone()),
            output: None,
            service: Some((protocol as u8, port)),
            state: NEW,
            translated: false,
        };
        Request { packet, destination: None, called_port }
    }
}

/// Returns the sources of this address's family that a forwarded packet can have.
pub(super) fn all_sources(address: IpAddr) -> AddressSet {
    let mut all =
        AddressSet::from_iter(std::iter::once(address_range(IpNet::new_assert(address, 0))));
    let martians = MARTIANS.iter().flat_map(|subnet| subnet.parse::<IpNet>());
    let martians = martians.filter(|subnet| subnet.addr().is_ipv4() == address.is_ipv4());
    martians.for_each(|subnet| all.remove(address_range(subnet)));
    all
}

/// `true` for more than half of the addresses of this one's family, so for all but some bans.
pub(super) fn is_most(sources: &AddressSet, address: IpAddr) -> bool {
    let count: u128 = sources.iter().map(|range| range.end() - range.start()).sum();
    count > address_range(IpNet::new_assert(address, 0)).end() / 2
}

const LOOPBACK: &str = "lo";
/// Each takes a rule.
const SPARED_RANGES_MAX: usize = 1_024;
const READ_ATTEMPTS: usize = 4;
/// Strangers decide how often a list of bans changes, so a long one is read less often.
const RANGES_PER_SECOND: usize = 2_000;
const MARTIANS: [&str; 6] =
    ["0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", "::/127", "fe80::/10", "ff00::/8"];
/// No host has these (RFC 7600, RFC 6666).
const OTHER_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8)),
    IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1)),
];
