//! Turns a node's slices into the updates that its data path applies.
//!
//! This is also where suspicion is applied, so that a silent node changes one small slice, and not
//! all that have its tasks. A task on a suspected node gets no new connections, with two
//! exceptions. Its own node still uses it, because the problem lies between that node and the
//! leader. And if all of a service's tasks are suspected, they all keep serving.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use types::site::FarMap;
use types::{Fault, LocalNodePart, NetworkMapUpdate, ServiceId};

use crate::difference;
use crate::inventory::Inventory;
use crate::key::{Item, Scope, SliceKey};
use crate::part::{Endpoint, SliceContent};
use crate::set::{Replaced, SliceSet};
use crate::slice::Slice;
use crate::update::SliceUpdate;

/// One node's copy of the network map.
#[derive(Debug, Default)]
pub struct SliceReader {
    slices: SliceSet,
    own: Option<LocalNodePart>,
    far: FarMap,
    suspects: Suspects,
    index: u64,
    /// The data path has had a full update, and all updates since.
    has_started: bool,
}

/// The numbers of the nodes that the leader suspects.
#[derive(Debug, Default, PartialEq)]
struct Suspects(BTreeSet<u32>);

/// The endpoints of one service on one network, which can span several slices.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Pool {
    scope: Scope,
    service: Option<ServiceId>,
}

/// Whether a pool has a serving endpoint that isn't suspected.
#[derive(Clone, Copy, Default)]
struct Responsive {
    before: bool,
    after: bool,
}

impl Suspects {
    fn read(set: &SliceSet) -> Result<Self, Fault> {
        let mut content = SliceContent::default();
        let mut slices = set.range(Scope::Suspects, Item::Peers(0)..=Item::Peers(u32::MAX));
        slices.try_for_each(|slice| slice.read_into(&mut content))?;
        Ok(Self(content.suspected_nodes.into_iter().collect()))
    }

    /// Returns `true` if the slice has a serving endpoint that isn't suspected.
    fn spare(&self, slice: &Slice) -> bool {
        slice.serving_nodes.iter().any(|node| !self.0.contains(node))
    }
}

impl Pool {
    fn of(key: &SliceKey) -> Option<Self> {
        let Item::Endpoints(service, _) = key.item else { return None };
        Some(Self { scope: key.scope, service })
    }

    fn slices(self, set: &SliceSet) -> impl Iterator<Item = &Arc<Slice>> {
        let items = Item::Endpoints(self.service, 0)..=Item::Endpoints(self.service, u32::MAX);
        set.range(self.scope, items)
    }
}

impl SliceReader {
    /// Continues from a [`Self::snapshot`]. The first result of [`Self::apply`] is a full update.
    ///
    /// # Errors
    /// Fails if the list of suspected nodes is malformed.
    pub fn resume(snapshot: SliceUpdate) -> Result<Self, Fault> {
        let mut slices = SliceSet::default();
        slices.apply(&snapshot);
        Ok(Self {
            suspects: Suspects::read(&slices)?,
            slices,
            own: snapshot.own,
            far: snapshot.far.unwrap_or_default(),
            index: snapshot.index,
            has_started: false,
        })
    }

    /// Returns the whole map as a full update, or `None` if the node has no number yet.
    #[must_use]
    pub fn snapshot(&self) -> Option<SliceUpdate> {
        Some(SliceUpdate {
            full: true,
            index: self.index,
            own: Some(self.own.clone()?),
            far: Some(self.far.clone()),
            slices: self.slices.iter().cloned().collect(),
            ..SliceUpdate::default()
        })
    }

    #[must_use]
    pub fn inventory(&self) -> Inventory {
        self.slices.inventory()
    }

    /// Makes the next result of [`Self::apply`] a full update. The slices are kept.
    pub fn restart(&mut self) {
        self.has_started = false;
    }

    /// Applies an update, and returns the parts that it has changed.
    ///
    /// # Errors
    /// Fails if a slice is malformed. The reader is then empty, and the session has to start again.
    pub fn apply(&mut self, update: SliceUpdate) -> Result<NetworkMapUpdate, Fault> {
        self.try_apply(update).inspect_err(|_| *self = Self::default())
    }

    fn try_apply(&mut self, update: SliceUpdate) -> Result<NetworkMapUpdate, Fault> {
        let mut replaced = self.slices.apply(&update);
        self.index = update.index;
        let earlier = match replaced.keys().any(|key| key.scope == Scope::Suspects) {
            true => Some(std::mem::replace(&mut self.suspects, Suspects::read(&self.slices)?)),
            false => None,
        };
        let own = update.own.filter(|own| self.own.as_ref() != Some(own));
        let far = update.far.filter(|far| *far != self.far);

        // The data path ignores the networks that it gets before the node's number.
        let is_newly_numbered = self.own.is_none() && own.is_some();
        let full = !std::mem::replace(&mut self.has_started, true) || is_newly_numbered;
        self.own = own.clone().or(self.own.take());
        if let Some(far) = &far {
            self.far.clone_from(far);
        }
        if full {
            replaced = self.slices.iter().map(|slice| (*slice.key(), None)).collect();
        }

        let mut result = self.changes(replaced, earlier.as_ref())?;
        result.full = full;
        result.index = update.index;
        result.own = if full { self.own.clone() } else { own };
        result.far = match full {
            true => Some(self.far.clone()).filter(|far| *far != FarMap::default()),
            false => far,
        };
        let removed = result.removed_endpoints.iter().copied();
        result.closed_endpoints =
            removed.filter(|(_, task)| update.closed_tasks.contains(task)).collect();
        Ok(result)
    }

    /// `earlier` are the suspects before the update, if it has touched them.
    fn changes(
        &self,
        mut replaced: Replaced,
        earlier: Option<&Suspects>,
    ) -> Result<NetworkMapUpdate, Fault> {
        replaced.retain(|key, old| old.as_ref() != self.slices.get(key));
        if let Some(earlier) = earlier {
            let changed = &earlier.0 ^ &self.suspects.0;
            for slice in self.slices.iter() {
                if slice.serving_nodes.iter().any(|node| changed.contains(node)) {
                    replaced.entry(*slice.key()).or_insert_with(|| Some(Arc::clone(slice)));
                }
            }
        }
        let earlier = earlier.unwrap_or(&self.suspects);

        // If suspicion starts or stops to apply to a pool, its other slices are affected too.
        let pools = self.responsiveness(&replaced, earlier);
        for (pool, _) in pools.iter().filter(|(_, it)| it.before != it.after) {
            for slice in pool.slices(&self.slices) {
                replaced.entry(*slice.key()).or_insert_with(|| Some(Arc::clone(slice)));
            }
        }

        let mut before = SliceContent::default();
        let mut after = SliceContent::default();
        for (key, old) in &replaced {
            let responsive = Pool::of(key).and_then(|pool| pools.get(&pool).copied());
            let responsive = responsive.unwrap_or_default();
            let avoided_before = responsive.before.then_some(earlier);
            let avoided_after = responsive.after.then_some(&self.suspects);
            let starts = [before.endpoints.len(), after.endpoints.len()];

            // Equal parts only mean the same if the same nodes are avoided.
            let [was, is] =
                [avoided_before, avoided_after].map(|it| it.filter(|it| !it.0.is_empty()));
            match (old, self.slices.get(key)) {
                (Some(old), Some(new)) if was == is => {
                    new.read_changes(old, &mut before, &mut after)?
                }
                (old, new) => {
                    old.iter().try_for_each(|old| old.read_into(&mut before))?;
                    new.iter().try_for_each(|new| new.read_into(&mut after))?;
                }
            }
            self.avoid(was, &mut before.endpoints[starts[0]..]);
            self.avoid(is, &mut after.endpoints[starts[1]..]);
        }

        // A node is not its own peer.
        let own = self.own.as_ref().map(|own| own.node);
        before.peers.retain(|peer| Some(peer.node) != own);
        after.peers.retain(|peer| Some(peer.node) != own);
        Ok(difference::between(before, after))
    }

    /// Looks at each pool of which a slice was replaced.
    fn responsiveness(
        &self,
        replaced: &Replaced,
        earlier: &Suspects,
    ) -> BTreeMap<Pool, Responsive> {
        let mut pools = BTreeMap::<Pool, Responsive>::new();
        for pool in BTreeSet::from_iter(replaced.keys().filter_map(Pool::of)) {
            let responsive = pools.entry(pool).or_default();
            for slice in pool.slices(&self.slices).filter(|it| self.suspects.spare(it)) {
                responsive.after = true;
                responsive.before |= !replaced.contains_key(slice.key());
            }
        }

        let old = replaced.values().flatten().filter(|old| earlier.spare(old));
        for pool in old.filter_map(|old| Pool::of(old.key())) {
            pools.entry(pool).or_default().before = true;
        }
        pools
    }

    /// The tasks on the `avoided` nodes don't serve, except for this node's own.
    fn avoid(&self, avoided: Option<&Suspects>, endpoints: &mut [Endpoint]) {
        let Some(avoided) = avoided else { return };
        let own = self.own.as_ref().map(|own| own.node);
        for Endpoint { part, .. } in endpoints {
            if avoided.0.contains(&part.number) && Some(part.node) != own {
                part.serving = false;
            }
        }
    }
}
