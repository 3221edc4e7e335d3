//! Turns state changes into Docker's cluster events, and keeps the most recent ones for replay.
//!
//! Publishing never blocks. A reader that falls behind misses events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base::Timestamp;
use futures::StreamExt;
use futures::stream::BoxStream;
use interfaces::store::Store;
use interfaces::{Batch, EntryEvents};
use state::Snapshot;
use tokio::sync::{broadcast, watch};
use types::{DataId, NetworkId, Node, NodeId, Service, ServiceId, Task, TaskId};

use super::find;

/// Events kept for replay, as in Docker.
const KEPT_MAX: usize = 256;
/// Events waiting for a reader.
const WAITING_MAX: usize = 4_096;

/// Something that happened to an object of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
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
pub type EventStream = BoxStream<'static, Event>;

/// Task events are too many to keep, so they only go to current subscribers.
const TASK: &str = "task";

/// The events of one manager.
#[derive(Clone)]
pub struct EventLog {
    kept: Arc<Mutex<VecDeque<Event>>>,
    told: broadcast::Sender<Event>,
}

impl Default for EventLog {
    fn default() -> Self {
        Self { kept: Arc::default(), told: broadcast::Sender::new(WAITING_MAX) }
    }
}

impl EventLog {
    /// Publishes events until shutdown.
    pub async fn run<S: Store>(self, store: S, mut shutdown: watch::Receiver<bool>) {
        let mut changes = store.watch();
        let mut before = store.snapshot();
        loop {
            let batch = tokio::select! {
                biased;
                _ = shutdown.wait_for(|stop| *stop) => return,
                batch = changes.next() => batch,
            };
            let now = store.snapshot();
            match batch {
                Batch::Closed => return,
                // The individual changes were missed.
                Batch::Resync => {}
                Batch::Events(batches) => self.tell(&before, &now, &batches),
            }
            before = now;
        }
    }

    fn kept(&self) -> MutexGuard<'_, VecDeque<Event>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the recent events and a stream of later ones, without overlap.
    #[must_use]
    pub fn follow(&self) -> (Vec<Event>, EventStream) {
        let kept = self.kept();
        let told = self.told.subscribe();
        let past = kept.iter().cloned().collect();
        let coming = futures::stream::unfold(told, |mut told| async move {
            loop {
                match told.recv().await {
                    Ok(event) => return Some((event, told)),
                    Err(broadcast::error::RecvError::Lagged(missed)) => {
                        tracing::debug!(missed, "a reader of events does not keep up");
                    }
                    Err(broadcast::error::RecvError::Closed) => return None,
                }
            }
        });
        (past, coming.boxed())
    }

    fn tell(&self, before: &Snapshot, now: &Snapshot, batches: &[EntryEvents]) {
        // The last caller who changed each object. Changes by deciders have no caller.
        let mut touched: BTreeMap<state::Event, &str> = BTreeMap::new();
        for batch in batches {
            for event in batch.iter() {
                // A task that was created and assigned within one batch gets a single event.
                let event = match *event {
                    state::Event::Task { task, service, .. } => {
                        state::Event::Task { task, service, node: None }
                    }
                    event => event,
                };
                let caller = touched.entry(event).or_default();
                if !batch.caller.is_empty() {
                    *caller = &batch.caller;
                }
            }
        }
        let change = Change { before, now };
        for (event, caller) in touched {
            let told = match event {
                state::Event::Cluster
                | state::Event::Guest(_)
                | state::Event::Images
                | state::Event::Volume(_) => None,
                state::Event::Service(id) => change.service(id),
                state::Event::Node(id) => change.node(id),
                state::Event::Network(id) => change.network(id),
                state::Event::Data(id) => change.data(id),
                state::Event::Task { .. } if self.told.receiver_count() == 0 => None,
                state::Event::Task { task, .. } => change.task(task),
            };
            let Some(mut event) = told else { continue };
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
            let _ = self.told.send(event);
        }
    }
}

/// Two consecutive states.
struct Change<'a> {
    before: &'a Snapshot,
    now: &'a Snapshot,
}

type Attributes = BTreeMap<String, String>;

impl Change<'_> {
    fn event(
        &self,
        kind: &'static str,
        action: &'static str,
        id: String,
        attributes: Attributes,
    ) -> Event {
        Event { kind, action, id, attributes, at: self.now.time() }
    }

    /// The event for an object that was created, removed or visibly changed.
    fn told<T>(
        &self,
        kind: &'static str,
        id: String,
        (old, new): (Option<&T>, Option<&T>),
        name: impl Fn(&T) -> String,
        differences: impl Fn(&T, &T) -> Option<Attributes>,
    ) -> Option<Event> {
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

    fn service(&self, id: ServiceId) -> Option<Event> {
        let of = |view: &Snapshot| view.service(id).map(|service| (**service).clone());
        let (old, new) = (of(self.before), of(self.now));
        let name = |service: &Service| service.spec.name.clone();
        self.told("service", id.to_string(), (old.as_ref(), new.as_ref()), name, |old, new| {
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
        })
    }

    fn node(&self, id: NodeId) -> Option<Event> {
        let of = |view: &Snapshot| view.node(id).map(|node| (**node).clone());
        let (old, new) = (of(self.before), of(self.now));
        let name = |node: &Node| node.hostname().to_owned();
        self.told("node", id.to_string(), (old.as_ref(), new.as_ref()), name, |old, new| {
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

    fn network(&self, id: NetworkId) -> Option<Event> {
        let (old, new) = (self.before.network(id).cloned(), self.now.network(id).cloned());
        let name = |network: &types::Network| network.spec.name.clone();
        self.told("network", id.to_string(), (old.as_deref(), new.as_deref()), name, |_, _| None)
    }

    fn data(&self, id: DataId) -> Option<Event> {
        let (old, new) = (self.before.data(id).cloned(), self.now.data(id).cloned());
        let kind = new.as_deref().or(old.as_deref())?.kind.name();
        let name = |object: &types::DataFile| object.spec.name.clone();
        self.told(kind, id.to_string(), (old.as_deref(), new.as_deref()), name, |old, new| {
            (old.meta.spec_version != new.meta.spec_version).then(Attributes::new)
        })
    }

    fn task(&self, id: TaskId) -> Option<Event> {
        let (old, new) = (self.before.task(id).cloned(), self.now.task(id).cloned());
        let view = if new.is_some() { self.now } else { self.before };
        let name = |task: &Task| find::task_name(view, task);
        let mut event =
            self.told(TASK, id.to_string(), (old.as_deref(), new.as_deref()), name, |old, new| {
                let text = str::to_owned;
                let state = |task: &Task| text(task.status.state.name());
                let differences = differences(&[
                    ("desiredstate", text(old.desired.name()), text(new.desired.name())),
                    ("state", state(old), state(new)),
                ]);
                (!differences.is_empty()).then_some(differences)
            })?;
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
    fn a_change_tells_what_was_and_what_is() {
        let before = fixture("node a ready\nservice web replicas=1 image=one").view;
        let after = fixture("node a ready\nservice web replicas=2 image=two").view;
        let empty = fixture("node a ready").view;
        let id = service_id("web");
        let change = |before, now| Change { before, now }.service(id);
        let updated = change(&before, &after).unwrap();
        assert_eq!(updated.action, "update");
        let attributes = updated.attributes;
        let pairs = [("replicas.old", "1"), ("replicas.new", "2"), ("name", "web")];
        assert!(pairs.iter().all(|(key, value)| attributes[*key] == *value), "{attributes:?}");
        assert_eq!(change(&empty, &before).unwrap().action, "create");
        assert_eq!(change(&before, &empty).unwrap().action, "remove");
        assert_eq!(change(&before, &before), None);
    }

    #[test]
    fn an_event_names_the_caller_who_asked_for_it() {
        let (before, now) = ("node a ready", "node a ready\nservice web replicas=1");
        let (before, now) = (fixture(before).view, fixture(now).view);
        let changes = interfaces::ChangeLog::default();
        let mut cursor = changes.watch();
        let event = state::Event::Service(service_id("web"));
        changes.publish("ann", &[event]);
        changes.publish("", &[event]);
        let Some(Batch::Events(batches)) = cursor.take() else { panic!("two batches") };
        let log = EventLog::default();
        log.tell(&before, &now, &batches);
        let (past, _) = log.follow();
        assert_eq!(past.len(), 1);
        assert_eq!(past[0].attributes["caller"], "ann");
    }
}
