//! The stack file that the simulated user edits, and its deploys.

use std::sync::Arc;

use base::Millis;
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use types::labels::LEAVE_DATA;
use types::writable_data::{Sharing, SharingOrigin};
use types::{Mount, ReplicatedJob, ServiceId, ServiceMode, ServiceSpec, VolumeOptions};

use super::Session;
use crate::world::users;

pub(super) const DATABASE_IMAGE: &str = "postgres:17";
pub(super) const DATA_PATH: &str = "/data";
const CACHE: &str = "cache";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Naming {
    Plain,
    /// The file has `{{.Task.Slot}}` in place of the name's last digit.
    AfterSlot,
}

#[derive(Clone)]
pub(super) struct StackFile {
    pub service: String,
    /// The name of the first replica's volume.
    pub volume: String,
    pub naming: Naming,
    /// `None` if the volume isn't replicated.
    pub max_loss: Option<&'static str>,
    pub replicas: u64,
    /// The database has a second volume, without labels.
    pub has_cache: bool,
    /// A job mounts the database's volume, and runs until it is removed.
    pub has_job: bool,
    /// The volumes that the database's `shoal.leave-data` label names.
    pub left: Vec<String>,
}

impl StackFile {
    pub(super) fn new(max_loss: Option<&'static str>, naming: Naming) -> Self {
        Self {
            service: "db".into(),
            volume: "data-1".into(),
            naming,
            max_loss,
            replicas: 1,
            has_cache: false,
            has_job: false,
            left: Vec::new(),
        }
    }

    pub(super) fn with_new_service_name(&self) -> Self {
        Self { service: format!("{}x", self.service), ..self.clone() }
    }

    pub(super) fn with_new_volume_name(&self) -> Self {
        Self { volume: format!("x{}", self.volume), ..self.clone() }
    }

    pub(super) fn with_replicas(&self, replicas: u64) -> Self {
        Self { replicas, ..self.clone() }
    }

    pub(super) fn with_cache(&self, has_cache: bool) -> Self {
        Self { has_cache, ..self.clone() }
    }

    pub(super) fn with_job(&self, has_job: bool) -> Self {
        Self { has_job, ..self.clone() }
    }

    fn specs(&self) -> Vec<ServiceSpec> {
        let labels =
            self.max_loss.iter().flat_map(|it| [("shoal.copies", "1"), ("shoal.max-loss", it)]);
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let source = match self.naming {
            Naming::Plain => self.volume.clone(),
            Naming::AfterSlot => self.volume.replace('1', "{{.Task.Slot}}"),
        };
        let data = Mount {
            source,
            target: DATA_PATH.into(),
            volume: Some(VolumeOptions { labels, ..VolumeOptions::default() }),
            ..Mount::default()
        };
        let cache = Mount { source: CACHE.into(), target: "/cache".into(), ..Mount::default() };

        let mut database = users::spec(self.service.clone(), self.replicas, DATABASE_IMAGE);
        database.task.container.mounts = vec![data.clone()];
        database.task.container.mounts.extend(self.has_cache.then_some(cache));
        let left = (!self.left.is_empty()).then(|| (LEAVE_DATA.to_owned(), self.left.join(",")));
        database.labels.extend(left);

        let mut job = users::spec("dump".into(), 1, "dump:1");
        job.mode =
            ServiceMode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
        job.task.container.mounts = vec![data];

        let mut specs = Vec::from_iter([database].into_iter().chain(self.has_job.then_some(job)));
        declare_sharing(&mut specs);
        specs
    }
}

/// The services of one file share the volumes that they both mount.
fn declare_sharing(specs: &mut [ServiceSpec]) {
    let all = specs.to_vec();
    for spec in specs {
        for Mount { source, .. } in &spec.task.container.mounts {
            let is_peer = |other: &&ServiceSpec| {
                let mut mounts = other.task.container.mounts.iter();
                other.name != spec.name && mounts.any(|mount| mount.source == *source)
            };
            let peers = all.iter().filter(is_peer).map(|peer| peer.name.clone()).collect();
            let sharing = Sharing { origin: SharingOrigin::Files, peers, ..Sharing::default() };
            spec.data_sharing.insert(source.clone(), sharing);
        }
    }
}

impl Session<'_> {
    /// Runs `stack deploy`. If the managers reject the file, the user adds the label that they name
    /// for a volume that is meant to go, and otherwise undoes the edit.
    pub(super) async fn deploy(
        &mut self,
        edit: &str,
        file: StackFile,
        prunes: bool,
    ) -> Result<(), String> {
        let mut file = StackFile { left: Vec::new(), ..file };
        self.history.push(format!("{edit}{}", if prunes { "" } else { " without --prune" }));
        let id = ServiceId(self.world.random.generate());
        let renamed = Some(self.file.volume.clone()).filter(|old| *old != file.volume);
        loop {
            let fault = match self.check(&file, prunes, id)? {
                Some(Ok(_)) => break,
                Some(Err(fault)) => fault,
                None => {
                    self.run_for(Millis::from_secs(1)).await?;
                    continue;
                }
            };
            let is_advised = |name: &String| fault.hint.contains(&format!("{LEAVE_DATA}={name} "));
            let slots = renamed.iter().flat_map(|first| [first.clone(), first.replace('1', "2")]);
            match slots.chain([CACHE.to_owned()]).find(is_advised) {
                Some(name) if !file.left.contains(&name) => file.left.push(name),
                _ if prunes => return Err(format!("a harmless edit was rejected: {fault}")),
                _ => return Ok(()),
            }
        }

        self.observer.note_deploy(&self.file, &file);
        self.file = file;
        while let Some(change) = next_change(&self.world.group.committed(), &self.file, prunes, id)
        {
            self.world.write(change).await;
        }
        Ok(())
    }

    /// Returns the managers' answer, or `None` if they have no leader.
    fn check(
        &self,
        file: &StackFile,
        prunes: bool,
        id: ServiceId,
    ) -> Result<Option<Result<Vec<String>, types::Fault>>, String> {
        let before = self.world.group.committed();
        let mut after = before.clone();
        while let Some(change) = next_change(&after, file, prunes, id) {
            let stamp = EntryStamp { index: after.index() + 1, time: after.time() };
            let change_set = ChangeSet::one(ChangeAuthor::Api, change);
            after.apply(stamp, &change_set, &mut Vec::new()).map_err(|it| it.to_string())?;
        }

        let services = Vec::from_iter(file.specs().into_iter().map(|spec| spec.name));
        let deployed = before.services().map(|service| service.spec.name.clone());
        let orphans = Vec::from_iter(deployed.filter(|name| !services.contains(name)));
        let edit = volumes::ServiceEdit { before: &before, services: &services, orphans: &orphans };
        Ok(self.as_leader(&after, |input| volumes::check_edit(input, edit)))
    }
}

/// The next request of a deploy, which prunes first. An edit adds one service at most, with `id`.
fn next_change(view: &Snapshot, file: &StackFile, prunes: bool, id: ServiceId) -> Option<Change> {
    let specs = file.specs();
    let orphan = view.services().find(|it| specs.iter().all(|spec| spec.name != it.spec.name));
    if let Some(orphan) = orphan.filter(|_| prunes) {
        return Some(Change::RemoveService(orphan.id));
    }

    specs.into_iter().find_map(|mut spec| {
        // The CLI doesn't update a service just because its peers have changed.
        let old = view.service_by_name(&spec.name);
        if old.is_some_and(|old| (&old.spec.task, &old.spec.mode) == (&spec.task, &spec.mode)) {
            return None;
        }

        view.declare_sharing(&mut spec);
        let spec = Arc::new(spec);
        Some(match old {
            None => Change::CreateService { id, spec },
            Some(old) => Change::UpdateService { id: old.id, expect: old.meta.spec_version, spec },
        })
    })
}
