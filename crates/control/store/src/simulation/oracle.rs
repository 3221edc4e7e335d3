//! The true history of a run, and how far its faults have gone beyond what Raft assumes.
//!
//! A manager that is reverted forgets what it has confirmed. No protocol can then protect a write
//! that depended on that confirmation. So a write only counts as *secured* once every voter has it,
//! and secured writes must survive as long as the reverted managers are a minority.

use std::collections::{BTreeMap, BTreeSet};

use super::chain::{Chain, Link};
use super::scheduler::fail;
use super::world::{self, World, host_at};

#[derive(Default)]
pub(super) struct Oracle {
    /// By lineage and index.
    applied: BTreeMap<[u64; 2], Link>,
    pub(super) acknowledged: Vec<Link>,
    /// When each of those writes was acknowledged.
    pub(super) acknowledged_at: Vec<tokio::time::Instant>,
    pub(super) rejected: Vec<u64>,
    /// By lineage.
    secured: BTreeMap<u64, Secured>,
    /// The lineage of the cluster that has recovered. The operator keeps it from then on.
    settled: Option<u64>,
    /// Some manager may have forgotten entries or votes without a trace.
    pub(super) has_amnesia: bool,
    /// Half of a cluster's voters or more have done so at the same time.
    pub(super) has_lost_majority: bool,
    pub(super) has_misapplied: bool,
    /// There has been more than one cluster.
    pub(super) has_forced: bool,
}

#[derive(Default)]
struct Secured {
    last: Option<Link>,
    /// The hosts of the cluster's voters.
    voters: BTreeSet<usize>,
}

impl Oracle {
    pub(super) fn check_agreement(&mut self, link: &Link) {
        let first = *self.applied.entry([link.lineage, link.index]).or_insert(*link);
        if first != *link && !self.has_amnesia {
            fail(&format!("agreement: {link:?} was applied, and elsewhere {first:?}"));
        }
    }

    /// Checks that the state has every entry that any manager has applied before `end`.
    pub(super) fn check_has_entries(&self, invariant: &str, state: &Chain, end: u64) {
        let mut applied = self.applied.range([state.lineage, 0]..[state.lineage, end]);
        if let Some((_, link)) = applied.next_back().filter(|(_, it)| !state.links.contains(it))
            && !self.has_amnesia
        {
            fail(&format!("{invariant}: {link:?} is lost"));
        }
    }

    pub(super) fn check_rejected(&self, state: &Chain) {
        if let Some(write) = self.rejected.iter().find(|write| state.has(**write)) {
            fail(&format!("durability: write {write} was rejected, but has been applied"));
        }
    }

    /// Each link covers those before it, so a state that has this one has all of them.
    pub(super) fn last_acknowledged(&self, links: &[Link]) -> Option<Link> {
        links.iter().rfind(|link| self.acknowledged.contains(link)).copied()
    }

    /// `false` for a state that lacks secured writes, which the cluster must not continue from.
    pub(super) fn is_genuine(&self, state: &Chain) -> bool {
        self.settled.is_none_or(|lineage| lineage == state.lineage)
            && (self.has_lost_majority || self.has_secured_writes(state.lineage, &state.links))
    }

    fn has_secured_writes(&self, lineage: u64, links: &[Link]) -> bool {
        let last = self.secured.get(&lineage).and_then(|secured| secured.last);
        last.is_none_or(|last| links.iter().rev().any(|link| *link == last))
    }

    /// Starts afresh from a cluster whose managers all have this state.
    pub(super) fn settle(&mut self, state: &Chain) {
        self.settled = Some(state.lineage);
        self.has_lost_majority = false;
        self.secured.retain(|lineage, _| *lineage == state.lineage);
        self.secured.entry(state.lineage).or_default().last = state.links.last().copied();
    }
}

/// Records the writes that every voter has, and who may still lack them.
pub(super) fn update(world: &mut World) {
    let World { hosts, oracle, .. } = world;
    for host in hosts.iter_mut().filter(|host| host.is_forgetful) {
        let state = host.store().map(world::Store::view).filter(|it| !it.links.is_empty());
        host.is_forgetful = !state.is_some_and(|state| {
            oracle.secured.contains_key(&state.lineage)
                && oracle.has_secured_writes(state.lineage, &state.links)
        });
    }

    let stores = hosts.iter().filter(|host| !host.is_forgetful).filter_map(|host| host.store());
    for leader in stores.filter(|store| world::leads(store)) {
        let state = leader.view();
        if !oracle.has_secured_writes(state.lineage, &state.links) {
            continue;
        }

        let voters = Vec::from_iter(leader.members().into_iter().filter(|member| member.voter));
        let stored = voters.iter().map(|voter| voter.matched).min().flatten();
        let secured = oracle.secured.entry(state.lineage).or_default();
        let last = state.links.iter().rfind(|link| Some(link.index) <= stored).copied();
        secured.last = [secured.last, last].into_iter().flatten().max_by_key(|link| link.index);
        secured.voters = voters.iter().map(|voter| host_at(&voter.address)).collect();
    }

    oracle.has_lost_majority |= oracle.secured.values().any(|Secured { voters, .. }| {
        let forgetful = voters.iter().filter(|host| hosts[**host].is_forgetful).count();
        forgetful > 0 && forgetful * 2 >= voters.len()
    });
}
