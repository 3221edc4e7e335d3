//! The slices that the leader sends to one node at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use types::site::FarMap;
use types::{Fault, LocalNodePart, TaskId};
use wire::{id_bytes, v1};

use crate::inventory::Buckets;
use crate::key::Scope;
use crate::slice::Slice;

/// The changes to a node's slices since its last update.
#[derive(Debug, Default)]
pub struct SliceUpdate {
    /// The node first drops all of its slices.
    pub full: bool,
    /// The Raft index that the node reaches with this update.
    pub index: u64,
    pub own: Option<LocalNodePart>,
    pub far: Option<FarMap>,
    /// The node drops these buckets before it adds the slices.
    pub cleared: BTreeMap<Scope, Buckets>,
    pub slices: Vec<Arc<Slice>>,
    /// The removed tasks that had closed their connections, so that none has to be reset.
    pub closed_tasks: BTreeSet<TaskId>,
}

impl SliceUpdate {
    /// Returns `true` if the update changes nothing but the index.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.full
            && self.own.is_none()
            && self.far.is_none()
            && self.cleared.is_empty()
            && self.slices.is_empty()
    }

    /// Adds the next message of an update that was split. The first one has the node's own parts.
    pub fn join(&mut self, piece: Self) {
        self.cleared.extend(piece.cleared);
        self.slices.extend(piece.slices);
        self.closed_tasks.extend(piece.closed_tasks);
    }
}

impl From<&SliceUpdate> for v1::SliceUpdate {
    fn from(update: &SliceUpdate) -> Self {
        let cleared = update.cleared.iter().map(|(scope, buckets)| v1::ClearedBuckets {
            scope: Some((*scope).into()),
            buckets: buckets.0,
        });
        Self {
            epoch: 0,
            index: update.index,
            full: update.full,
            more: false,
            own: update.own.as_ref().map(Into::into),
            far: update.far.as_ref().map(Into::into),
            cleared: cleared.collect(),
            slices: update.slices.iter().map(|slice| slice.encoded.clone()).collect(),
            closed_tasks: update.closed_tasks.iter().map(|task| id_bytes(task.0)).collect(),
        }
    }
}

impl TryFrom<v1::SliceUpdate> for SliceUpdate {
    type Error = Fault;

    fn try_from(update: v1::SliceUpdate) -> Result<Self, Fault> {
        let cleared = update.cleared.iter().map(|cleared| {
            Ok((Scope::try_from(cleared.scope.as_ref())?, Buckets(cleared.buckets)))
        });
        let slices = update.slices.iter().map(|encoded| Slice::parse(encoded).map(Arc::new));
        let closed_tasks = update.closed_tasks.iter().map(|id| wire::id(id, "closed_tasks"));
        Ok(Self {
            full: update.full,
            index: update.index,
            cleared: cleared.collect::<Result<_, Fault>>()?,
            slices: slices.collect::<Result<_, _>>()?,
            closed_tasks: closed_tasks.collect::<Result<_, _>>()?,
            own: update.own.map(TryInto::try_into).transpose()?,
            far: update.far.map(TryInto::try_into).transpose()?,
        })
    }
}
