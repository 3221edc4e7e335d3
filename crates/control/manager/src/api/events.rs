//! Turns state changes into Docker's cluster events, and keeps the most recent ones for replay.
//!
//! Publishing never blocks. A reader that falls behind misses events.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use base::Timestamp;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use interfaces::store::Store;
use interfaces::{AnyStore, ChangeBatch, EntryEvents};
use parking_lot::{Mutex, MutexGuard};
use state::Snapshot;
use tokio::sync::{broadcast, watch};
use types::{NetworkId, Node, NodeId, SecretOrConfigId, Service, ServiceId, Task, TaskId};

use super::find;

/// Events kept for replay, as in Docker.
const KEPT_MAX: usize = 256;
/// Events waiting for a reader.
const WAITING_MAX: usize = 4_096;

/// Something that happened to an object of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    /// Docker's names for the object type and the action.
    pub kind: &'static str,
    pub action: &'static str,
    /// The object's.
    pub id: String,
    /// The object's name, the fields that changed, and the `caller` who made the change.
    pub attributes: BTreeMap<String, String>,
    pub at: Timestamp,
}

/// Events from now on.
pub type EventStream = BoxStream<'static, ClusterEvent>;

/// Task events are too many to keep, so they only go to current subscribers.
const TASK: &str = "task";

/// The events of one manager.
#[derive(Clone)]
pub struct ClusterEventLog {
    kept: Arc<Mutex<VecDeque<ClusterEvent>>>,
    tx: broadcast::Sender<ClusterEvent>,
}

impl Default for ClusterEventLog {
    fn default() -> Self {
        Self { kept: Arc::default(), tx: broadcast::Sender::new(WAITING_MAX) }
    }
}

impl ClusterEventLog {
    /// Publishes events until shutdown.
    pub fn run(
        self,
        store: AnyStore,
        mut shutdown: watch::Receiver<bool>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut changes = store.watch();
            let mut window = Window::at(store.snapshot());
            loop {
                let batch = tokio::select! {
                    biased;
                    _ = shutdown.wait_for(|stop| *stop) => return,
                    batch = changes.next() => batch,
                };
                let now = store.snapshot();
                match batch {
                    ChangeBatch::Closed => return,
                    // The individual changes were missed.
                    ChangeBatch::Resync => window = Window::at(now),
                    ChangeBatch::Events(batches) => self.advance(&mut window, now, &batches),
                }
            }
        })
    }

    fn kept(&self) -> MutexGuard<'_, VecDeque<ClusterEvent>> {
        self.kept.lock()
    }

    /// Returns the recent events and a stream of later ones, without overlap.
    pub fn subscribe(&self) -> (Vec<ClusterEvent>, EventStream) {
        let kept = self.kept();
        let reported = self.tx.subscribe();
        let past = kept.iter().cloned().collect();
        let coming = futures::stream::unfold(reported, |mut reported| async move {
            loop {
                match reported.recv().await {
                    Ok(event) => return Some((event, reported)),
                    Err(broadcast::error::RecvError::Lagged(missed)) => {
                        tracing::debug!(
                            missed,
                            "skipping events for a client that reads too slowly"
                        );
                    }
                    Err(broadcast::error::RecvError::Closed) => return None,
                }
            }
        });
        (past, coming.boxed())
    }

    /// Publishes the events of `batches`, all of which `now` includes.
    fn advance(&self, window: &mut Window, now: Snapshot, batches: &[EntryEvents]) {
        let included = batches.partition_point(|batch| batch.index <= window.now.index());
        let (late, newer) = batches.split_at(included);
        self.publish(window, late);

        if !newer.is_empty() {
            window.before = std::mem::replace(&mut window.now, now);
            window.compared.clear();
            self.publish(window, newer);
        }

        // Once the window's last entry has arrived, the older state can be freed.
        if batches.last().is_some_and(|batch| batch.index == window.now.index()) {
            *window = Window::at(window.now.clone());
        }
    }

    fn publish(&self, window: &mut Window, batches: &[EntryEvents]) {
        let before = &window.before;
        let now = &window.now;
        let has_subscribers = self.tx.receiver_count() > 0;
        // The last caller who changed each object. Changes by deciders have no caller.
        let mut touched: BTreeMap<state::StateEvent, &str> = BTreeMap::new();
        for batch in batches {
            for event in batch.iter() {
                // A task that was created and assigned within one batch gets a single event.
                let event = match *event {
                    state::StateEvent::Task { .. } if !has_subscribers => continue,
                    state::StateEvent::Task { task, service, .. } => {
                        state::StateEvent::Task { task, service, node: None }
                    }
                    event => event,
                };
                let caller = touched.entry(event).or_default();
                if !batch.caller.is_empty() {
                    *caller = &batch.caller;
                }
            }
        }
        let change = StateDiff { before, now };
        for (event, caller) in touched {
            if !window.compared.insert(event) {
                continue;
            }

            let reported = now.isolate("events", &event, || match event {
                state::StateEvent::Cluster
                | state::StateEvent::ExternalEndpoint(_)
                | state::StateEvent::Images
                | state::StateEvent::Records
                | state::StateEvent::Volume(_) => None,
                state::StateEvent::Service(id) => change.service(id),
                state::StateEvent::Node(id) => change.node(id),
                state::StateEvent::Network(id) => change.network(id),
                state::StateEvent::SecretOrConfig(id) => change.secret_or_config(id),
                state::StateEvent::Task { task, .. } => change.task(task),
            });
            let Some(mut event) = reported.flatten() else { continue };
            if !caller.is_empty() {
                event.attributes.insert("caller".to_owned(), caller.to_owned());
            }
            let mut kept = self.kept();
            if event.kind != TASK {
                kept.push_back(event.clone());
                if kept.len() > KEPT_MAX {
                    kept.pop_front();
                }
            }
            // There may be no subscribers.
            let _ = self.tx.send(event);
        }
    }
}

/// The states before and after a range of log entries.
///
/// A snapshot can include entries that the watcher hasn't received yet. Their changes only show
/// against the older state, so it is kept until they arrive.
struct Window {
    before: Snapshot,
    now: Snapshot,
    /// The objects whose difference between these states has been published.
    compared: BTreeSet<state::StateEvent>,
}

impl Window {
    fn at(now: Snapshot) -> Self {
        Self { before: now.clone(), now, compared: BTreeSet::new() }
    }
}

/// Two consecutive states.
struct StateDiff<'a> {
    before: &'a Snapshot,
    now: &'a Snapshot,
}

type Attributes = BTreeMap<String, String>;

impl StateDiff<'_> {
    fn event(
        &self,
        kind: &'static str,
        action: &'static str,
        id: String,
        attributes: Attributes,
    ) -> ClusterEvent {
        ClusterEvent { kind, action, id, attributes, at: self.now.time() }
    }

    /// The event for an object that was created, removed or visibly changed.
    fn object_event<T>(
        &self,
        kind: &'static str,
        id: String,
        (old, new): (Option<&T>, Option<&T>),
        name: impl Fn(&T) -> String,
        differences: impl Fn(&T, &T) -> Option<Attributes>,
    ) -> Option<ClusterEvent> {
        let named = |object: &T| Attributes::from([("name".to_owned(), name(object))]);
        match (old, new) {
            (None, Some(new)) => Some(self.event(kind, "create", id, named(new))),
            (Some(old), None) => Some(self.event(kind, "remove", id, named(old))),
            (Some(old), Some(new)) => {
                let mut attributes = differences(old, new)?;
                attributes.extend(named(new));
                Some(self.event(kind, "update", id, attributes))
            }
            (None, None) => None,
        }
    }

    fn service(&self, id: ServiceId) -> Option<ClusterEvent> {
        let of = |view: &Snapshot| view.service(id).map(|service| (**service).clone());
        let old = of(self.before);
        let new = of(self.now);
        let name = |service: &Service| service.spec.name.clone();
        self.object_event(
            "service",
            id.to_string(),
            (old.as_ref(), new.as_ref()),
            name,
            |old, new| {
                let state = |service: &Service| {
                    service.update.as_ref().map_or_else(String::new, |s| s.state.name().to_owned())
                };
                let replicas = |service: &Service| match service.spec.mode {
                    types::ServiceMode::Replicated(count) => count.to_string(),
                    _ => String::new(),
                };
                let image = |service: &Service| service.spec.task.container.image.clone();
                let differences = differences(&[
                    ("image", image(old), image(new)),
                    ("replicas", replicas(old), replicas(new)),
                    ("updatestate", state(old), state(new)),
                ]);
                let by_user = old.meta.spec_version != new.meta.spec_version;
                (by_user || !differences.is_empty()).then_some(differences)
            },
        )
    }

    fn node(&self, id: NodeId) -> Option<ClusterEvent> {
        let of = |view: &Snapshot| view.node(id).map(|node| (**node).clone());
        let old = of(self.before);
        let new = of(self.now);
        let name = |node: &Node| node.hostname().to_owned();
        self.object_event("node", id.to_string(), (old.as_ref(), new.as_ref()), name, |old, new| {
            let text = str::to_owned;
            let availability = |node: &Node| text(node.spec.availability.name());
            let differences = differences(&[
                ("availability", availability(old), availability(new)),
                ("role", text(old.spec.role.name()), text(new.spec.role.name())),
                ("state", text(old.status.state.name()), text(new.status.state.name())),
            ]);
            let by_user = old.meta.spec_version != new.meta.spec_version;
            (by_user || !differences.is_empty()).then_some(differences)
        })
    }

    fn network(&self, id: NetworkId) -> Option<ClusterEvent> {
        let old = self.before.network(id).cloned();
        let new = self.now.network(id).cloned();
        let name = |network: &types::Network| network.spec.name.clone();
        self.object_event(
            "network",
            id.to_string(),
            (old.as_deref(), new.as_deref()),
            name,
            |_, _| None,
        )
    }

    fn secret_or_config(&self, id: SecretOrConfigId) -> Option<ClusterEvent> {
        let old = self.before.data(id).cloned();
        let new = self.now.data(id).cloned();
        let kind = new.as_deref().or(old.as_deref())?.kind.name();
        let name = |object: &types::SecretOrConfig| object.spec.name.clone();
        self.object_event(
            kind,
            id.to_string(),
            (old.as_deref(), new.as_deref()),
            name,
            |old, new| (old.meta.spec_version != new.meta.spec_version).then(Attributes::new),
        )
    }

    fn task(&self, id: TaskId) -> Option<ClusterEvent> {
        let old = self.before.task(id).cloned();
        let new = self.now.task(id).cloned();
        let view = if new.is_some() { self.now } else { self.before };
        let name = |task: &Task| find::task_name(view, task);
        let mut event = self.object_event(
            TASK,
            id.to_string(),
            (old.as_deref(), new.as_deref()),
            name,
            |old, new| {
                let text = str::to_owned;
                let state = |task: &Task| text(task.status.state.name());
                let differences = differences(&[
                    ("desiredstate", text(old.desired.name()), text(new.desired.name())),
                    ("state", state(old), state(new)),
                ]);
                (!differences.is_empty()).then_some(differences)
            },
        )?;
        let task = new.or(old)?;
        let attributes = &mut event.attributes;
        attributes.insert("service.id".into(), task.service.to_string());
        attributes.extend(task.node.map(|node| ("node.id".to_owned(), node.to_string())));
        Some(event)
    }
}

/// Returns `name.old` and `name.new` for each field that changed.
fn differences(fields: &[(&str, String, String)]) -> Attributes {
    let changed = fields.iter().filter(|(_, old, new)| old != new);
    let both = changed.flat_map(|(name, old, new)| {
        [(format!("{name}.old"), old.clone()), (format!("{name}.new"), new.clone())]
    });
    both.filter(|(_, value)| !value.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use testkit::{fixture, service_id};

    use super::*;

    #[test]
    fn an_event_has_the_old_and_new_values() {
        let before = fixture("node a ready\nservice web replicas=1 image=one").view;
        let after = fixture("node a ready\nservice web replicas=2 image=two").view;
        let empty = fixture("node a ready").view;
        let id = service_id("web");
        let change = |before, now| StateDiff { before, now }.service(id);
        let updated = change(&before, &after).unwrap();
        assert_eq!(updated.action, "update");
        let attributes = updated.attributes;
        let pairs = [("replicas.old", "1"), ("replicas.new", "2"), ("name", "web")];
        assert!(pairs.iter().all(|(key, value)| attributes[*key] == *value), "{attributes:?}");
        assert_eq!(change(&empty, &before).unwrap().action, "create");
        assert_eq!(change(&before, &empty).unwrap().action, "remove");
        assert_eq!(change(&before, &before), None);
    }

    fn state_at(index: u64, services: &[&str]) -> Snapshot {
        let mut lines = vec!["node a ready".to_owned()];
        lines.extend(services.iter().map(|name| format!("service {name} replicas=1")));

        let mut view = fixture(&lines.join("\n")).view;
        view.apply_proposal(index, &state::Proposal::default(), &mut Vec::new());
        assert_eq!(view.index(), index);
        view
    }

    /// Each entry has an index, a caller, and the service that it changes.
    fn batches(entries: &[(u64, &str, &str)]) -> Vec<EntryEvents> {
        let changes = interfaces::ChangeLog::default();
        let mut cursor = changes.watch();
        for &(index, caller, service) in entries {
            changes.publish(
                &state_at(index, &[]),
                caller,
                &[state::StateEvent::Service(service_id(service))],
            );
        }

        let Some(ChangeBatch::Events(batches)) = cursor.try_next() else { panic!("no entries") };
        batches
    }

    #[test]
    fn an_event_names_the_caller_who_asked_for_it() {
        let log = ClusterEventLog::default();
        let mut window = Window::at(state_at(100, &[]));
        let entries = batches(&[(101, "ann", "web"), (102, "", "web")]);
        log.advance(&mut window, state_at(102, &["web"]), &entries);

        let (past, _) = log.subscribe();
        assert_eq!(past.len(), 1);
        assert_eq!(past[0].attributes["caller"], "ann");
    }

    #[test]
    fn a_snapshot_ahead_of_the_watcher_neither_loses_nor_repeats_events() {
        let log = ClusterEventLog::default();
        let mut window = Window::at(state_at(100, &["web", "db", "cache"]));
        log.advance(&mut window, state_at(103, &["cache"]), &batches(&[(101, "", "web")]));
        log.advance(&mut window, state_at(104, &[]), &batches(&[(102, "", "web")]));
        let rest = batches(&[(103, "", "db"), (104, "", "cache")]);
        log.advance(&mut window, state_at(104, &[]), &rest);

        let (past, _) = log.subscribe();
        let seen: Vec<_> =
            past.iter().map(|event| (event.action, event.attributes["name"].as_str())).collect();
        assert_eq!(seen, [("remove", "web"), ("remove", "db"), ("remove", "cache")]);
        assert_eq!(window.before.index(), 104);
    }
}
