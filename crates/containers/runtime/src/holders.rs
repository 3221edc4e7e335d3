//! Gives writable data one holder. Every start of a task's or a user's container passes through
//! [`Inner::acquire_data`].
//!
//! A container holds its data from there until its process has exited. Nothing has to release it:
//! an entry counts only while its container is starting or alive. After a restart, the daemon
//! enters the containers that it finds running before it starts any.

mod data_mounts;
mod labelled_claim;
mod other_nodes;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use interfaces::runtime::{DataHolder, RuntimeError};
use parking_lot::Mutex;
use tokio::sync::watch;
use types::TaskId;
use types::writable_data::{Claim, Conflict, UnknownWriter};

use self::data_mounts::{DataId, DataMount};
use self::labelled_claim::labelled_claim;
use self::other_nodes::OtherNodes;
use crate::Inner;
use crate::container::{Container, Phase};

/// How long a user's container waits for a holder that is leaving. A task waits without a limit.
const LEAVING_WAIT_MAX: Duration = Duration::from_secs(60);
/// In a container's run directory, it has the number of the run that was told to stop.
const LEAVING_FILE: &str = "leaving";

#[derive(Debug, Default)]
pub(crate) struct DataHolders {
    table: Mutex<Table>,
    /// Signals a new claim, and a container that starts, starts to leave, or exits.
    changes: watch::Sender<()>,
    pub(crate) remote: OtherNodes,
}

#[derive(Debug, Default)]
struct Table {
    /// The containers that have asked for data, whether or not they got it.
    entries: BTreeMap<String, Entry>,
    /// The ID of each container that has asked for the data, and the index of its mount.
    by_data: BTreeMap<DataId, BTreeMap<String, usize>>,
    /// The claims that the managers have sent for tasks. They replace those made from labels.
    assigned: BTreeMap<String, Claim>,
    /// The names of the standalone containers that are meant to run, also between two runs.
    wanted: BTreeMap<String, String>,
}

#[derive(Debug)]
struct Entry {
    container: Weak<Container>,
    mounts: Vec<DataMount>,
    labelled: Claim,
    start: Weak<StartPermit>,
    /// The other nodes have been waiting for this standalone container since it first started, so a
    /// restart needs no leader.
    is_cleared: bool,
}

/// Holds a container's data until its shim exists.
#[derive(Debug)]
pub(crate) struct StartPermit(watch::Sender<()>);

impl Drop for StartPermit {
    fn drop(&mut self) {
        self.0.send_replace(());
    }
}

impl Entry {
    fn holder(&self) -> Option<Arc<Container>> {
        // The permit is read first, because it is only dropped once the phase has changed.
        let is_starting = self.start.strong_count() > 0;
        self.container.upgrade().filter(|it| is_starting || it.phase().is_alive())
    }
}

impl Table {
    fn insert(&mut self, container: &Arc<Container>, mounts: Vec<DataMount>) {
        let id = &container.record.id;
        let earlier = self.remove(id).map(|entry| (entry.start, entry.is_cleared));
        let (start, is_cleared) = earlier.unwrap_or_default();
        for (index, mount) in mounts.iter().enumerate() {
            for data in &mount.ids {
                self.by_data.entry(data.clone()).or_default().insert(id.clone(), index);
            }
        }

        let labelled = labelled_claim(container, &mounts);
        let container = Arc::downgrade(container);
        self.entries.insert(id.clone(), Entry { container, mounts, labelled, start, is_cleared });
    }

    fn set_cleared(&mut self, id: &str, is_cleared: bool) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.is_cleared = is_cleared;
        }
    }

    fn remove(&mut self, id: &str) -> Option<Entry> {
        let entry = self.entries.remove(id)?;
        for data in entry.mounts.iter().flat_map(|mount| &mount.ids) {
            let Some(users) = self.by_data.get_mut(data) else { continue };
            users.remove(id);
            if users.is_empty() {
                self.by_data.remove(data);
            }
        }
        Some(entry)
    }

    fn claim_of<'a>(&'a self, entry: &'a Entry, holder: &Container) -> Cow<'a, Claim> {
        let claim = self.assigned.get(&holder.record.id).unwrap_or(&entry.labelled);
        match holder.is_leaving.load(Ordering::Relaxed) {
            is_leaving if is_leaving == claim.is_leaving => Cow::Borrowed(claim),
            is_leaving => Cow::Owned(Claim { is_leaving, ..claim.clone() }),
        }
    }

    /// Returns a holder that keeps the container from starting. One that stays comes first, since
    /// waiting for the others wouldn't help.
    fn blocker(&self, id: &str) -> Option<(DataHolder, Arc<Container>)> {
        let own = self.entries.get(id)?;
        let claim = self.assigned.get(id).unwrap_or(&own.labelled);
        let conflict_with = |mount: &DataMount, other: &String, index: usize| {
            let entry = self.entries.get(other).filter(|_| other != id)?;
            let holder = entry.holder()?;
            let theirs = self.claim_of(entry, &holder);
            let held = &entry.mounts[index].source;
            let conflict = claim.conflict_with(&mount.source, &theirs, held)?;
            Some((DataHolder { data: mount.name.clone(), name: holder.name(), conflict }, holder))
        };

        let blockers = own.mounts.iter().flat_map(|mount| {
            let users = mount.ids.iter().filter_map(|data| self.by_data.get(data)).flatten();
            users.filter_map(|(other, index)| conflict_with(mount, other, *index))
        });
        blockers.max_by_key(|(holder, _)| holder.conflict)
    }
}

impl DataHolders {
    pub(crate) fn set_claim(&self, id: &str, claim: Claim) {
        self.table.lock().assigned.insert(id.to_owned(), claim);
        self.changes.send_replace(());
    }

    pub(crate) fn forget(&self, id: &str) {
        let mut table = self.table.lock();
        table.remove(id);
        table.assigned.remove(id);
        if table.wanted.remove(id).is_some() {
            self.changes.send_replace(());
        }
    }

    /// Other nodes keep waiting for a container with a `name` while its restart policy delays it.
    pub(crate) fn set_wanted(&self, id: &str, name: Option<String>) {
        let mut table = self.table.lock();
        let name = name.filter(|_| table.entries.contains_key(id));
        let before = match name.clone() {
            Some(name) => table.wanted.insert(id.to_owned(), name),
            None => {
                table.set_cleared(id, false);
                table.wanted.remove(id)
            }
        };
        if before != name {
            self.changes.send_replace(());
        }
    }

    /// Call this when a container's phase has changed.
    pub(crate) fn note_phase(&self) {
        self.changes.send_replace(());
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(crate) fn unknown_writers(&self, is_known: &dyn Fn(TaskId) -> bool) -> Vec<UnknownWriter> {
        let table = self.table.lock();
        let mut all = Vec::new();
        for (id, entry) in &table.entries {
            let (claim, name, task) = match (entry.holder(), table.wanted.get(id)) {
                (Some(holder), _) => {
                    let task = id.parse().ok().filter(|_| holder.record.standalone().is_none());
                    if task.is_some_and(is_known) {
                        continue;
                    }
                    (table.claim_of(entry, &holder), holder.name(), task)
                }
                (None, Some(name)) if entry.is_cleared => {
                    (Cow::Borrowed(&entry.labelled), name.clone(), None)
                }
                (None, _) => continue,
            };

            all.extend(entry.mounts.iter().flat_map(|it| it.writers(&claim, (&name, task))));
        }
        all
    }

    /// Records that the container has been told to stop, also for the next daemon.
    pub(crate) fn mark_leaving(&self, container: &Container) {
        if container.is_leaving.swap(true, Ordering::Relaxed) {
            return;
        }
        let id = &container.record.id;
        if self.table.lock().entries.contains_key(id) {
            self.changes.send_replace(());
            let run = container.record.run().to_string();
            if let Err(error) = std::fs::write(container.run_dir.join(LEAVING_FILE), run) {
                tracing::warn!(container.id = id, %error, "cannot record a container's stop");
            }
        }
    }

    /// Returns once the container is no longer blocked by this holder, for this reason.
    pub(crate) async fn wait_for_change(&self, id: &str, seen: &DataHolder) {
        let mut changes = self.changes.subscribe();
        loop {
            let blocker = self.table.lock().blocker(id);
            let Some((_, holder)) = blocker.filter(|(now, _)| now == seen) else { return };
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                // A run that has failed to start keeps its permit for a moment longer.
                _ = holder.wait_for(Phase::has_ended) => tokio::task::yield_now().await,
            }
        }
    }
}

impl Inner {
    /// Makes the container a holder of its writable data, or names the one that is in its way.
    /// Returns `None` if it has no such data.
    pub(crate) async fn acquire_data(
        self: &Arc<Self>,
        container: &Arc<Container>,
    ) -> Result<Option<Arc<StartPermit>>, RuntimeError> {
        let id = &container.record.id;
        let is_this_run = |entry: &&Entry| entry.container.as_ptr() == Arc::as_ptr(container);
        let permit_of = |table: &Table| table.entries.get(id).filter(is_this_run)?.start.upgrade();
        let held = permit_of(&self.holders.table.lock());
        if held.is_some() {
            return Ok(held);
        }
        let mounts = data_mounts::find(self, container).await?;
        if mounts.is_empty() {
            return Ok(None);
        }

        let mut table = self.holders.table.lock();
        // A removal in the meantime has forgotten it already.
        self.existing(id)?;
        table.insert(container, mounts);
        if let Some((holder, _)) = table.blocker(id) {
            return Err(RuntimeError::DataHeld(Box::new(holder)));
        }

        let Some(entry) = table.entries.get_mut(id) else { unreachable!("it was entered above") };
        let permit = entry.start.upgrade();
        let permit = permit.unwrap_or_else(|| Arc::new(StartPermit(self.holders.changes.clone())));
        entry.start = Arc::downgrade(&permit);
        Ok(Some(permit))
    }

    /// Like [`Self::acquire_data`], for a standalone container. No manager has released that, so
    /// this also checks the other nodes. It waits a while for holders that are leaving.
    pub(crate) async fn acquire_data_patiently(
        self: &Arc<Self>,
        container: &Arc<Container>,
    ) -> Result<Option<Arc<StartPermit>>, RuntimeError> {
        let deadline = tokio::time::Instant::now() + LEAVING_WAIT_MAX;
        loop {
            let holder = match self.acquire_data(container).await {
                Err(RuntimeError::DataHeld(it)) if it.conflict == Conflict::Leaving => it,
                Ok(Some(permit)) => {
                    self.wait_for_other_nodes(container, deadline).await?;
                    return Ok(Some(permit));
                }
                other => return other,
            };
            let changed = self.holders.wait_for_change(&container.record.id, &holder);
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return Err(RuntimeError::DataHeld(holder));
            }
        }
    }

    /// Enters the containers that an earlier daemon has started.
    pub(crate) async fn adopt_holders(self: &Arc<Self>, found: &[Arc<Container>]) {
        let adopt = |container| async move {
            let container: &Arc<Container> = container;
            let marked = std::fs::read_to_string(container.run_dir.join(LEAVING_FILE));
            let is_leaving = marked.is_ok_and(|run| run == container.record.run().to_string());
            container.is_leaving.store(is_leaving, Ordering::Relaxed);

            match data_mounts::find(self, container).await {
                Ok(mounts) if mounts.is_empty() => {}
                Ok(mounts) => {
                    let mut table = self.holders.table.lock();
                    table.insert(container, mounts);
                    table.set_cleared(&container.record.id, true);
                }
                Err(error) => {
                    let id = &container.record.id;
                    tracing::error!(container.id = id, %error, "cannot find a container's data");
                }
            }
        };
        futures::future::join_all(found.iter().filter(|it| it.phase().is_alive()).map(adopt)).await;
    }
}
