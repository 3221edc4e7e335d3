//! The model of a volume's data, and the invariants about what is lost.

use std::collections::BTreeMap;

use base::{Millis, Timestamp};
use interfaces::volumes::volume_data::DataVersion;
use types::lineage::{Lineage, Tenure};
use types::{NodeId, Volume, VolumeId};

/// The contents of a directory, a copy or a backup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Data {
    pub generation: u64,
    /// The generation in which this data set started empty.
    pub origin: u64,
    /// The restore that last replaced it in this generation.
    pub replaced_by: u64,
    /// For how long a task has written to it.
    pub written: Millis,
    pub is_corrupt: bool,
    /// The last rollback that it has been through, as an index into the history's forks.
    pub fork: Option<usize>,
}

impl Data {
    pub(super) fn empty(generation: u64) -> Self {
        Self {
            generation,
            origin: generation,
            replaced_by: 0,
            written: Millis::ZERO,
            is_corrupt: false,
            fork: None,
        }
    }

    pub(super) fn version(self, lineage: &Lineage) -> DataVersion {
        let tenure = Tenure {
            generation: self.generation,
            replaced_by: self.replaced_by,
            created_at_ms: self.origin,
        };
        DataVersion { tenure, lineage: lineage.clone() }
    }
}

/// What really happened to each volume, which no node or manager knows.
#[derive(Default)]
pub(super) struct History {
    /// The data of each generation that was opened, wherever it is by now.
    written: BTreeMap<(VolumeId, u64), Millis>,
    /// The last generation that a task wrote to.
    in_use: BTreeMap<VolumeId, u64>,
    /// The moment of the copies that each failover promoted, by its time and its source.
    promoted: BTreeMap<(Timestamp, NodeId), Timestamp>,
    /// The data that each rollback went back to.
    forks: Vec<Data>,
}

impl History {
    /// Returns the data that continues from `snapshot` after a rollback.
    pub(super) fn fork(&mut self, id: VolumeId, snapshot: Data) -> Data {
        self.open(id, snapshot);
        self.forks.push(snapshot);
        Data { fork: Some(self.forks.len() - 1), ..snapshot }
    }

    /// `true` if nothing of value is lost when `gone` goes and `data` stays. A later generation
    /// counts, because the loss of a failover is checked when it happens.
    pub(super) fn replaces(&self, data: Data, gone: Data) -> bool {
        // Writes after a rollback don't make up for those that it has undone.
        let mut shared = data;
        while let Some(fork) = shared.fork.filter(|_| shared.fork > gone.fork) {
            shared = self.forks[fork];
        }
        !data.is_corrupt
            && data.origin == gone.origin
            && (shared.written >= gone.written || shared.generation > gone.generation)
    }

    pub(super) fn open(&mut self, id: VolumeId, data: Data) {
        self.written.insert((id, data.generation), data.written);
    }

    fn has_later(&self, id: VolumeId, generation: u64) -> bool {
        self.written.range((id, generation + 1)..=(id, u64::MAX)).next().is_some()
    }

    /// Invariant: there are never two writers.
    pub(super) fn write(&mut self, id: VolumeId, data: Data) -> Result<(), String> {
        if self.has_later(id, data.generation) {
            return Err(format!("generation {} is written after a later one", data.generation));
        }
        self.in_use.insert(id, data.generation);
        self.open(id, data);
        Ok(())
    }

    /// Invariant: the reported loss is never less than the real one, nor more than `max-loss`.
    pub(super) fn check_loss(&self, volume: &Volume, opened: Data) -> Result<(), String> {
        // A node that is cut off may still open a generation that the managers have taken back.
        if self.has_later(volume.id, volume.generation) {
            return Ok(());
        }
        let last = self.in_use.get(&volume.id).map(|generation| (volume.id, *generation));
        let before = match last.filter(|(_, generation)| *generation >= opened.generation) {
            Some(key) => self.written[&key],
            None => opened.written,
        };
        let lost = Millis(before.0.saturating_sub(opened.written.0));
        let reported = volume.handover.and_then(|arrival| arrival.loss).unwrap_or(Millis::ZERO);
        let at = volume.handover.map(|arrival| arrival.at);
        if lost > Millis::ZERO && volume.losses.iter().all(|loss| Some(loss.at) != at) {
            return Err(format!("{lost:?} of writes are lost without an alert"));
        }

        // Without replication, only a user who accepts any loss can promote an unfinished move.
        let policy = volume.policy();
        match lost <= reported && (reported <= policy.max_loss || !policy.is_replicated) {
            true => Ok(()),
            false => Err(format!("{lost:?} of writes are lost, and {reported:?} were reported")),
        }
    }

    /// Invariant: the volumes of a task fail over to one moment.
    pub(super) fn check_moment(
        &mut self,
        volume: &Volume,
        moment: Timestamp,
    ) -> Result<(), String> {
        let Some(arrival) = volume.handover else { return Ok(()) };
        match *self.promoted.entry((arrival.at, arrival.from)).or_insert(moment) {
            first if first == moment => Ok(()),
            first => Err(format!("one volume failed over to {first}, and another to {moment}")),
        }
    }
}
