//! Stores each service's version history, and the old secret and config contents that it refers to.
//!
//! A rollback changes only its own service. If that service needs an old content, its tasks refer
//! to the content by an ID of its own, so other services keep the newest one and nodes need not
//! know about revisions.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{IdGenerator, Timestamp};
use imbl::OrdMap;
use types::replay::Gate;
use types::{
    DeployMark, FileRevisions, SecretOrConfig, SecretOrConfigId, Service, ServiceHistory,
    ServiceId, ServiceSpec, ServiceVersion, VersionCause, limits,
};

use crate::Snapshot;
use crate::apply::{ChangeOrigin, EntryStamp};

/// A secret or config, and a revision of its content.
type ContentKey = (SecretOrConfigId, u64);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct HistoryTables {
    pub services: OrdMap<ServiceId, Arc<ServiceHistory>>,
    /// Contents that have been replaced. Their `meta` has the time and index of the replacement.
    contents: OrdMap<ContentKey, Arc<SecretOrConfig>>,
    /// The IDs by which tasks refer to those contents.
    aliases: OrdMap<SecretOrConfigId, ContentKey>,
}

impl HistoryTables {
    pub(crate) fn keep(&mut self, object: SecretOrConfig) {
        let key = (object.id, object.revision());
        self.aliases.insert(alias(key), key);
        self.contents.insert(key, Arc::new(object));
    }

    fn forget(&mut self, key: ContentKey) {
        self.aliases.remove(&alias(key));
        self.contents.remove(&key);
    }

    fn contents_of(&self, id: SecretOrConfigId) -> impl Iterator<Item = &Arc<SecretOrConfig>> {
        self.contents.range((id, 0)..=(id, u64::MAX)).map(|(_, object)| object)
    }

    /// Deletes the old contents of a secret or config that was removed.
    pub(crate) fn forget_all(&mut self, id: SecretOrConfigId) {
        let revisions: Vec<u64> = self.contents_of(id).map(|object| object.revision()).collect();
        revisions.into_iter().for_each(|revision| self.forget((id, revision)));
    }

    /// Deletes those of the `candidates` that no history refers to.
    pub(crate) fn release(&mut self, candidates: impl Iterator<Item = ContentKey>) {
        let mut unused: BTreeSet<ContentKey> =
            candidates.filter(|key| self.contents.contains_key(key)).collect();
        for key in self.services.values().flat_map(|history| history.file_revisions()) {
            if unused.is_empty() {
                return;
            }
            unused.remove(&key);
        }
        unused.into_iter().for_each(|key| self.forget(key));
    }
}

fn alias((id, revision): ContentKey) -> SecretOrConfigId {
    SecretOrConfigId(IdGenerator::new(id.0.as_u128() ^ u128::from(revision)).generate())
}

/// A service's new spec and files, and how it got them.
pub(crate) struct NewVersion<'a> {
    pub spec: Arc<ServiceSpec>,
    pub files: FileRevisions,
    pub cause: VersionCause,
    pub origin: ChangeOrigin<'a>,
}

impl Snapshot {
    /// Returns a service's history. For a service that has not changed since the cluster began to
    /// keep histories, it consists of the current and the previous spec.
    #[must_use]
    pub fn history(&self, service: &Service) -> Arc<ServiceHistory> {
        if let Some(history) = self.history.services.get(&service.id) {
            return Arc::clone(history);
        }
        let older = service.previous.iter().filter(|old| !old.is_same_version(&service.spec));
        let is_original = service.meta.spec_version <= service.revision
            && service.previous.is_none()
            && service.update.is_none();
        let version = |(number, spec): (u64, &Arc<ServiceSpec>)| {
            Arc::new(ServiceVersion {
                number,
                created: if is_original { service.meta.created } else { Timestamp::ZERO },
                caller: String::new(),
                deploy: String::new(),
                cause: if is_original { VersionCause::Create } else { VersionCause::Update },
                spec: Arc::clone(spec),
                files: self.resolve_files(spec, &FileRevisions::new()),
            })
        };
        let versions = (1..).zip(older.chain([&service.spec])).map(version).collect();
        Arc::new(ServiceHistory { versions, ..ServiceHistory::default() })
    }

    /// A version of a service, which may have been removed if its stack's history still has it.
    #[must_use]
    pub fn version_of(&self, id: ServiceId, number: u64) -> Option<Arc<ServiceVersion>> {
        match self.service(id) {
            Some(service) => self.history(service).version(number).cloned(),
            None => self.history.services.get(&id)?.version(number).cloned(),
        }
    }

    /// The last spec of a service that has been removed, if its stack's history still has it.
    #[must_use]
    pub fn last_spec_of_removed(&self, id: ServiceId) -> Option<&ServiceSpec> {
        let history = self.history.services.get(&id).filter(|_| self.service(id).is_none())?;
        Some(&history.current()?.spec)
    }

    /// The stored histories, for snapshots.
    pub fn histories(&self) -> impl Iterator<Item = (ServiceId, &Arc<ServiceHistory>)> {
        self.history.services.iter().map(|(id, history)| (*id, history))
    }

    /// Every spec that a service runs or could be rolled back to.
    pub fn kept_specs(&self) -> impl Iterator<Item = &Arc<ServiceSpec>> {
        let recent =
            self.services().flat_map(|service| service.previous.iter().chain([&service.spec]));
        let versions = self.history.services.values().flat_map(|history| &history.versions);
        recent.chain(versions.map(|version| &version.spec))
    }

    /// The replaced contents of secrets and configs that a version still refers to.
    pub fn old_contents(&self) -> impl Iterator<Item = &Arc<SecretOrConfig>> {
        self.history.contents.values()
    }

    /// Returns the content that a task's file refers to, which may be an old one.
    #[must_use]
    pub fn content(&self, id: SecretOrConfigId) -> Option<&Arc<SecretOrConfig>> {
        self.data(id).or_else(|| self.history.contents.get(self.history.aliases.get(&id)?))
    }

    /// Returns the content that a file had at a Raft index, if it is still kept.
    #[must_use]
    pub fn content_at(&self, id: SecretOrConfigId, index: u64) -> Option<&Arc<SecretOrConfig>> {
        let newest = self.content(id).filter(|object| object.content_since() <= index);
        newest.or_else(|| {
            let mut older = self.history.contents_of(id);
            older.find(|object| (object.content_since()..object.meta.version).contains(&index))
        })
    }

    /// `true` if a service was rolled back to an old content of this secret or config.
    #[must_use]
    pub fn has_user_of_old_content(&self, object: &SecretOrConfig) -> bool {
        let histories = self.histories().filter(|(id, _)| self.service(*id).is_some());
        let mut current = histories.filter_map(|(_, history)| history.current());
        current.any(|version| {
            version.files.get(&object.id).is_some_and(|revision| *revision != object.revision())
                && !self.treats_as_one_off(&version.spec)
        })
    }

    /// Returns the revisions of a spec's files: those in `wanted`, and otherwise the newest.
    #[must_use]
    pub fn resolve_files(&self, spec: &ServiceSpec, wanted: &FileRevisions) -> FileRevisions {
        let versioned = spec.task.container.files().filter(|file| !file.in_place);
        let revision = |id| wanted.get(&id).copied().or_else(|| Some(self.data(id)?.revision()));
        versioned.filter_map(|file| Some((file.id, revision(file.id)?))).collect()
    }

    /// Returns the spec that the service's tasks get, in which old contents have their own IDs.
    pub(crate) fn with_old_contents(&self, id: ServiceId, spec: &ServiceSpec) -> ServiceSpec {
        let files = self.history.services.get(&id).map(|known| known.files()).unwrap_or_default();
        self.with_contents(spec, &files)
    }

    pub(crate) fn with_contents(&self, spec: &ServiceSpec, files: &FileRevisions) -> ServiceSpec {
        let mut spec = spec.clone();
        let container = &mut spec.task.container;
        for file in container.secrets.iter_mut().chain(&mut container.configs) {
            let key = files.get(&file.id).map(|revision| (file.id, *revision));
            if let Some(key) = key.filter(|key| self.history.contents.contains_key(key))
                && !file.in_place
            {
                file.id = alias(key);
            }
        }
        spec
    }

    /// Records a change to a service whose history was `before`. Returns `true` if the change
    /// continues the deploy of the current version, which it then replaces.
    pub(crate) fn record_version(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        before: &ServiceHistory,
        new: &NewVersion<'_>,
    ) -> bool {
        if !self.follows(Gate::History) {
            return false;
        }
        let mut history = before.clone();
        let current = before.current();
        let deploy = new.origin.deploy;
        // A deploy changes a config and then the service. The state in between was never meant to
        // run, so nothing may be rolled back to it.
        let is_continued = !deploy.is_empty() && current.is_some_and(|last| last.deploy == deploy);
        if !is_continued {
            history.previous_files = before.files();
        }
        if !current.is_some_and(|last| last.matches(&new.spec, &new.files)) {
            let replaced = if is_continued { history.versions.pop() } else { None };
            let next = current.map_or(1, |last| last.number + 1);
            history.versions.push(Arc::new(ServiceVersion {
                number: replaced.map_or(next, |last| last.number),
                created: stamp.time,
                caller: new.origin.caller.to_owned(),
                deploy: deploy.to_owned(),
                cause: new.cause,
                spec: Arc::clone(&new.spec),
                files: new.files.clone(),
            }));
        } else if !deploy.is_empty() {
            history.unversioned_deploy = Some(DeployMark { id: deploy.into(), time: stamp.time });
        }
        let surplus = history.versions.len().saturating_sub(limits::SERVICE_VERSIONS_MAX);
        // The version that a failure would return to stays, however many deploys follow it.
        let stable = self.service(id).and_then(|service| {
            service.stable().map(|it| it.version).or(service.baseline().map(|it| it.version))
        });
        let first =
            usize::from(history.versions.first().is_some_and(|it| Some(it.number) == stable));
        history.versions.drain(first..first + surplus);
        history.crashes.retain(|number, _| history.versions.iter().any(|it| it.number == *number));
        let kept: BTreeSet<ContentKey> = history.file_revisions().collect();
        self.history.services.insert(id, Arc::new(history));
        self.history.release(before.file_revisions().filter(|key| !kept.contains(key)));
        is_continued
    }

    pub(crate) fn set_previous_files(&mut self, id: ServiceId, files: &FileRevisions) {
        let Some(history) = self.history.services.get_mut(&id) else { return };
        let old = std::mem::replace(&mut Arc::make_mut(history).previous_files, files.clone());
        self.history.release(old.into_iter());
    }

    /// Notes in the rest of a stack that a deploy is about to remove one of its services.
    pub(crate) fn record_pruning(&mut self, time: Timestamp, deploy: &str, id: ServiceId) {
        let stack = |service: &Service| service.spec.labels.get(types::labels::STACK).cloned();
        let pruned = self.service(id).filter(|_| !deploy.is_empty()).and_then(|it| stack(it));
        let Some(pruned) = pruned else { return };
        let members = self.services_of_stack(&pruned);
        for member in members.map(|member| member.id).collect::<Vec<_>>() {
            if let Some(history) = self.history.services.get_mut(&member) {
                let mark = DeployMark { id: deploy.to_owned(), time };
                Arc::make_mut(history).unversioned_deploy = Some(mark);
            }
        }
    }

    pub(crate) fn remove_history(&mut self, id: ServiceId) {
        if let Some(history) = self.history.services.remove(&id) {
            self.history.release(history.file_revisions());
        }
    }
}
