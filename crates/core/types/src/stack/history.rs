//! A stack's history: who made each deploy or rollback, and which version of each service it left.
//!
//! An entry only refers to the services' own histories, which have the specs and say which versions
//! worked. Each entry is in exactly one of the record's `current`, `previous` and `earlier`.

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;
use serde::{Deserialize, Serialize};

use super::{StackDeploy, StackRecord};
use crate::{SecretOrConfigId, ServiceId, limits};

/// Services keep no more versions, so an older entry could rarely be restored.
pub const HISTORY_ENTRIES_MAX: usize = limits::SERVICE_VERSIONS_MAX;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeployEntry {
    /// Counts from 1.
    pub number: u64,
    /// Zero if it is unknown.
    pub created: Timestamp,
    pub caller: String,
    /// Set for a rollback: the entry that it returned to, or 0 if the history doesn't have that.
    pub restored: Option<u64>,
    pub services: BTreeMap<ServiceId, DeployedService>,
    /// It had failed when the next deploy began, which may have removed the service that shows it.
    pub has_failed: bool,
    /// The leader has seen all of its services converge. A crash after that has another cause.
    pub has_succeeded: bool,
    /// `None` if the deploy was sent object by object, as release 0.5 does. A rollback to such an
    /// entry only restores the versions of the services that still exist.
    pub release: Option<Release>,
}

/// What a deploy's files decide, beyond the versions of its services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Release {
    /// The services whose number of replicas the files set, by name.
    pub scaled: BTreeSet<String>,
    /// The secrets and configs whose content the files set. All others are external.
    pub files: BTreeSet<SecretOrConfigId>,
}

/// One of a stack's services, before and after a deploy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeployedService {
    pub name: String,
    /// `None` if the deploy has created it.
    pub before: Option<ServiceMark>,
    /// `None` if the deploy has removed it.
    pub after: Option<ServiceMark>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceMark {
    /// The number in the service's own history.
    pub version: u64,
    /// Zero unless the service is replicated.
    pub replicas: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeployResult {
    Succeeded,
    Failed,
    Running,
    /// It was interrupted, or replaced before it had served. A client also reads the results of
    /// later releases as this one.
    #[default]
    #[serde(other)]
    Unknown,
}

impl DeployedService {
    /// The version that the deploy has given the service, if it has changed that.
    #[must_use]
    pub fn new_version(&self) -> Option<u64> {
        let version = self.after?.version;
        self.before.is_none_or(|before| before.version != version).then_some(version)
    }
}

impl DeployEntry {
    /// The services that existed after the deploy.
    pub fn outcome(&self) -> impl Iterator<Item = (ServiceId, ServiceMark)> {
        self.services.iter().filter_map(|(id, service)| Some((*id, service.after?)))
    }
}

impl StackDeploy {
    /// Its place in the history, if it has one.
    #[must_use]
    pub fn number(&self) -> Option<u64> {
        self.entry.as_ref().map(|entry| entry.number)
    }

    /// Returns this deploy's entry, if `repeat` has found the same versions and succeeded.
    pub(super) fn entry_confirmed_by(&self, repeat: &Self) -> Option<DeployEntry> {
        let scaled = repeat.entry.as_ref().and_then(|it| it.release.as_ref()).map(|it| &it.scaled);
        let versions = |entry: &DeployEntry| {
            let version = |(id, mark): (ServiceId, ServiceMark)| {
                let is_scaled = scaled.is_some_and(|it| it.contains(&entry.services[&id].name));
                (id, mark.version, is_scaled.then_some(mark.replicas))
            };
            Vec::from_iter(entry.outcome().map(version))
        };
        let entry = self.entry.as_deref()?;
        let repeat = repeat.entry.as_deref()?;
        (versions(entry) == versions(repeat)).then(|| {
            let release = repeat.release.clone().or_else(|| entry.release.clone());
            DeployEntry { has_failed: false, release, ..entry.clone() }
        })
    }

    /// Roughly the memory that it takes in the history.
    fn history_size(&self) -> usize {
        let services = self.entry.iter().flat_map(|entry| entry.services.values());
        let size_of_one = |it: &DeployedService| it.name.len() + size_of::<DeployedService>();
        self.size() + services.map(size_of_one).sum::<usize>()
    }
}

impl StackRecord {
    /// The deploys that have an entry, oldest first. A pending one has changed nothing yet.
    #[must_use]
    pub fn history(&self) -> Vec<(&StackDeploy, &DeployEntry)> {
        let all = self.earlier.iter().chain(&self.previous).chain(&self.current);
        let mut history = Vec::from_iter(all.filter_map(|it| Some((it, it.entry.as_deref()?))));
        history.sort_by_key(|(_, entry)| entry.number);
        debug_assert!(history.windows(2).all(|pair| pair[0].1.number < pair[1].1.number));
        history
    }

    /// The services that any entry has, including those that have been removed since.
    #[must_use]
    pub fn known_services(&self) -> BTreeSet<ServiceId> {
        let entries = self.all_deploys().filter_map(|deploy| deploy.entry.as_ref());
        entries.flat_map(|entry| entry.services.keys().copied()).collect()
    }

    /// `true` if the service is among the [`Self::known_services`].
    #[must_use]
    pub fn knows_service(&self, id: ServiceId) -> bool {
        let mut entries = self.all_deploys().filter_map(|deploy| deploy.entry.as_ref());
        entries.any(|entry| entry.services.contains_key(&id))
    }

    #[must_use]
    pub fn next_number(&self) -> u64 {
        self.history().last().map_or(1, |(_, entry)| entry.number + 1)
    }

    /// Roughly the memory that the earlier deploys take.
    #[must_use]
    pub fn earlier_size(&self) -> usize {
        self.earlier.iter().map(StackDeploy::history_size).sum()
    }

    /// Drops the oldest entries until the pending deploy has a place, and the earlier ones take at
    /// most `bytes_max`. The last deploy that succeeded stays, because it isn't among those.
    pub fn trim_history(&mut self, bytes_max: usize) {
        let kept = self.deploys().filter(|deploy| deploy.entry.is_some()).count();
        while kept + self.earlier.len() > HISTORY_ENTRIES_MAX || self.earlier_size() > bytes_max {
            self.earlier.remove(0);
        }
    }

    /// Keeps a deploy that is no longer the current or the previous one in the history, unless the
    /// current one continues its entry.
    pub(super) fn retire(&mut self, deploy: Option<StackDeploy>) {
        let current = self.current.as_ref().and_then(StackDeploy::number);
        self.earlier.extend(deploy.filter(|it| it.number().is_some() && it.number() != current));
        self.earlier.sort_by_key(StackDeploy::number);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::stack::StackSource;

    /// Begins a deploy that leaves the stack's only service at this version.
    fn begin(record: &mut StackRecord, version: u64) {
        let after = Some(ServiceMark { version, replicas: 1 });
        let services = [(ServiceId::MIN, DeployedService { after, ..Default::default() })].into();
        let entry = DeployEntry { number: record.next_number(), services, ..Default::default() };
        let source = StackSource { directory: "x".repeat(1000), ..Default::default() };
        record.pending = Some(StackDeploy {
            entry: Some(Arc::new(entry)),
            source: Arc::new(source),
            ..Default::default()
        });
        record.trim_history(usize::MAX);
    }

    fn numbers(record: &StackRecord) -> Vec<u64> {
        record.history().iter().map(|(_, entry)| entry.number).collect()
    }

    #[test]
    fn the_history_is_bounded_but_keeps_the_last_deploy_that_succeeded() {
        let mut record = StackRecord::default();
        for version in 1..=20 {
            begin(&mut record, version);
            record.apply_pending();
            if version <= 2 {
                record.finish();
            }
        }
        assert_eq!(numbers(&record), [2, 12, 13, 14, 15, 16, 17, 18, 19, 20]);

        record.trim_history(2500);
        assert_eq!(numbers(&record), [2, 18, 19, 20]);
    }

    #[test]
    fn a_deploy_without_changes_only_gets_an_entry_if_it_finds_other_versions() {
        let mut record = StackRecord::default();
        for version in [1, 1, 1, 2] {
            begin(&mut record, version);
            record.finish();
        }
        assert_eq!(numbers(&record), [1, 2]);
    }
}
