//! Records which syncs a volume's data includes, so that a node can tell whether the primary's data
//! descends from its copy.
//!
//! A lineage is a version vector that is stored with the data, so a disk snapshot rolls it back
//! too. It counts the syncs to each standby separately. Syncs to a new standby therefore never make
//! up for those that only a former standby has.

use crate::NodeId;

/// Keeps the encoded lineage well within one block of extended attributes.
const COUNTERS_MAX: usize = 16;
const COUNTER_BYTES: usize = 24;

/// Identifies the period in which one directory is a volume's data. A move, a failover, a restore
/// and recreating the volume each start another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tenure {
    pub generation: u64,
    /// The number of the job that last replaced the directory.
    pub replaced_by: u64,
    pub created_at_ms: u64,
}

/// The counters in the order of their last use. It is empty if the data comes from an earlier
/// release, or from a file system without extended attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage(Vec<Counter>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Counter {
    tenure: u64,
    standby: u64,
    syncs: u64,
}

/// How the primary's data relates to a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ancestry {
    /// It includes the copy's last sync.
    Descends,
    /// The directory that sent that sync was later used without it.
    RolledBack,
    /// It was replaced on purpose, or the copy is too old to tell.
    Unrelated,
    /// One of the two has no lineage.
    Unrecorded,
}

impl Tenure {
    fn key(self) -> u64 {
        let fields = [self.generation, self.replaced_by, self.created_at_ms];
        fingerprint(fields.map(u64::to_le_bytes).as_flattened())
    }
}

impl Lineage {
    /// Counts a sync with changes.
    pub fn advance(&mut self, tenure: Tenure, standby: NodeId) {
        let standby = fingerprint(standby.to_string().as_bytes());
        let mut counter = Counter { tenure: tenure.key(), standby, syncs: 0 };
        counter.syncs = self.syncs(&counter).saturating_add(1);

        self.0.retain(|other| !other.has_key_of(&counter));
        self.0.push(counter);
        self.0.drain(..self.0.len().saturating_sub(COUNTERS_MAX));
    }

    /// Compares the primary's lineage with that of a copy. Pass the primary's `tenure` only if its
    /// lineage was read after the copy's last sync.
    #[must_use]
    pub fn compare(&self, tenure: Option<Tenure>, copy: &Self) -> Ancestry {
        let Some((oldest, last)) = self.0.first().zip(copy.0.last()) else {
            return Ancestry::Unrecorded;
        };
        let known = self.syncs(last);
        if known >= last.syncs {
            return Ancestry::Descends;
        }

        let may_be_evicted =
            known == 0 && self.0.len() == COUNTERS_MAX && oldest.tenure == last.tenure;
        let has_forked = tenure.is_some_and(|tenure| tenure.key() == last.tenure)
            || self.0.iter().any(|own| own.tenure == last.tenure && own.syncs > copy.syncs(own));
        if has_forked && !may_be_evicted { Ancestry::RolledBack } else { Ancestry::Unrelated }
    }

    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let numbers = self.0.iter().flat_map(|item| [item.tenure, item.standby, item.syncs]);
        numbers.flat_map(u64::to_le_bytes).collect()
    }

    /// Ignores an incomplete counter, and any beyond the limit.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let counter = |bytes: &[u8; COUNTER_BYTES]| {
            let number = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
            Counter { tenure: number(0), standby: number(8), syncs: number(16) }
        };
        Self(bytes.as_chunks().0.iter().take(COUNTERS_MAX).map(counter).collect())
    }

    fn syncs(&self, key: &Counter) -> u64 {
        self.0.iter().find(|own| own.has_key_of(key)).map_or(0, |own| own.syncs)
    }
}

impl Counter {
    fn has_key_of(&self, other: &Self) -> bool {
        (self.tenure, self.standby) == (other.tenure, other.standby)
    }
}

/// The 64-bit FNV-1a hash. Unlike the standard library's hashers, it is the same in every release.
#[must_use]
pub fn fingerprint(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
