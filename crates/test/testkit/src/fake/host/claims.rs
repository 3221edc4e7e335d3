//! Gives each volume and directory of a fake host one holder, by the real runtime's rule. Two
//! mounts are the same data if they have the same source.

use std::collections::{BTreeMap, BTreeSet};

use interfaces::runtime::DataHolder;
use types::ContainerSpec;
use types::writable_data::{Claim, DataName, UnknownWriter};

#[derive(Default)]
pub(super) struct Claims {
    /// The sources of each container's writable mounts.
    sources: BTreeMap<String, BTreeSet<String>>,
    assigned: BTreeMap<String, Claim>,
    leaving: BTreeSet<String>,
}

impl Claims {
    pub(super) fn add_container(&mut self, id: &str, spec: &ContainerSpec) {
        let mounts = spec.mounts.iter().filter(|mount| mount.may_be_writable_data());
        self.sources.insert(id.to_owned(), mounts.map(|mount| mount.source.clone()).collect());
    }

    pub(super) fn assign(&mut self, id: &str, claim: Claim) {
        self.assigned.insert(id.to_owned(), claim);
    }

    pub(super) fn mark_leaving(&mut self, id: &str) {
        if self.sources.contains_key(id) {
            self.leaving.insert(id.to_owned());
        }
    }

    pub(super) fn forget(&mut self, id: &str) {
        self.sources.remove(id);
        self.assigned.remove(id);
        self.leaving.remove(id);
    }

    pub(super) fn unknown_writers(
        &self,
        running: &[String],
        is_known: &dyn Fn(types::TaskId) -> bool,
    ) -> Vec<UnknownWriter> {
        let mut all = Vec::new();
        for id in running {
            let task = id.parse().ok().filter(|task| !is_known(*task));
            let Some(claim) = task.and(self.assigned.get(id)) else { continue };
            let claim = Claim { is_leaving: self.leaving.contains(id), ..claim.clone() };
            all.extend(self.sources.get(id).into_iter().flatten().filter_map(|source| {
                let data = DataName::of_volume(source, "");
                UnknownWriter::of_claim(&claim, (id, task), source, data)
            }));
        }
        all
    }

    /// The running container that keeps this one from starting.
    pub(super) fn blocker(&self, id: &str, running: &[String]) -> Option<DataHolder> {
        let claim = self.assigned.get(id)?;
        let sources = self.sources.get(id)?;
        let blocker = |other: &String| {
            let is_leaving = self.leaving.contains(other);
            let holder = Claim { is_leaving, ..self.assigned.get(other)?.clone() };
            sources.intersection(self.sources.get(other)?).find_map(|source| {
                let conflict = claim.conflict_with(source, &holder, source)?;
                let data = DataName::of_volume(source, "");
                Some(DataHolder { data, name: other.clone(), conflict })
            })
        };
        let others = running.iter().filter(|other| *other != id);
        others.filter_map(blocker).max_by_key(|holder| holder.conflict)
    }
}
