//! The event log of this node, which `docker events` reads.
//!
//! Containers, images, networks, volumes and builds all publish here. Timestamps never repeat, and
//! a reader never misses an event: one that falls too far behind is disconnected instead.

mod task_resources;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use docker_api::object::{Actor, Event, familiar_name};
use futures::Stream;
use interfaces::runtime::Health;
use parking_lot::Mutex;
use runtime::{ContainerEvent, ContainerInfo, RuntimeEvent};
use tokio::sync::broadcast;
use types::{Labels, container_id_for_name};

pub use crate::task_resources::JoinedNetwork;
use crate::task_resources::TaskResources;

pub type Attributes<'a> = &'a [(&'a str, &'a str)];

/// The event log of a node. Clones share it.
#[derive(Clone)]
pub struct EventLog {
    history: Arc<Mutex<VecDeque<Arc<Event>>>>,
    readers: broadcast::Sender<Arc<Event>>,
}

impl Default for EventLog {
    fn default() -> Self {
        Self { history: Arc::default(), readers: broadcast::Sender::new(BACKLOG_MAX) }
    }
}

impl EventLog {
    /// Returns the history, followed by all later events.
    pub fn follow(&self) -> (Vec<Event>, impl Stream<Item = Event> + use<>) {
        let history = self.history.lock();
        let coming = futures::stream::unfold(self.readers.subscribe(), |mut events| async {
            Some((Arc::unwrap_or_clone(events.recv().await.ok()?), events))
        });
        (history.iter().map(|event| Event::clone(event)).collect(), coming)
    }

    /// Emits an event of any kind of object.
    pub fn emit(&self, kind: &str, action: &str, id: &str, attributes: Attributes<'_>) {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        let actor = Actor { id: id.to_owned(), attributes: attributes.iter().map(owned).collect() };
        let mut history = self.history.lock();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let time_nano = (now as u64).max(history.back().map_or(0, |last| last.time_nano + 1));
        let event = Arc::new(Event {
            kind: kind.to_owned(),
            action: action.to_owned(),
            actor,
            scope: "local".to_owned(),
            time: time_nano / 1_000_000_000,
            time_nano,
        });
        if history.len() == HISTORY_MAX {
            history.pop_front();
        }
        history.push_back(Arc::clone(&event));
        // There may be no subscribers.
        let _ = self.readers.send(event);
    }

    /// Emits the end of a prune, with the bytes that it freed.
    pub fn pruned(&self, kind: &str, bytes: u64) {
        self.emit(kind, "prune", "", &[("reclaimed", &bytes.to_string())]);
    }

    /// Emits an event of a container, with its labels, image and name.
    pub fn container(&self, facts: &ContainerInfo, action: &str, more: Attributes<'_>) {
        let image = if facts.standalone { &facts.image } else { familiar_name(&facts.image) };
        let own = [("image", image), ("name", &facts.name)];
        self.container_with_labels(&facts.id, action, &facts.labels, &[&own, more].concat());
    }

    /// Emits an event of a container that the runtime may not know yet, or any more.
    pub fn container_with_labels(
        &self,
        id: &str,
        action: &str,
        labels: &Labels,
        more: Attributes<'_>,
    ) {
        let labels = labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let all: Vec<(&str, &str)> = labels.chain(more.iter().copied()).collect();
        self.emit("container", action, &container_id_for_name(id), &all);
    }

    /// Publishes the runtime's own events from now on. `networks_of` takes a container's ID.
    pub fn subscribe_to(
        &self,
        runtime: &runtime::ContainerRuntime,
        networks_of: impl Fn(&str) -> Vec<JoinedNetwork> + Send + Sync + 'static,
    ) {
        let events = self.clone();
        let resources = TaskResources::new(networks_of);
        runtime.on_event(move |event| {
            if let RuntimeEvent::Container(facts, change) = &event
                && !facts.standalone
            {
                resources.publish(&events, facts, change);
            }
            events.publish_runtime_event(event);
        });
    }

    fn publish_runtime_event(&self, event: RuntimeEvent) {
        let volume = |action, name: &str, driver: &str| {
            self.emit("volume", action, name, &[("driver", driver)])
        };
        match event {
            RuntimeEvent::VolumeCreated(name, driver) => volume("create", &name, &driver),
            RuntimeEvent::VolumeRemoved(name, driver) => volume("destroy", &name, &driver),
            RuntimeEvent::Container(facts, event) => self.publish_container_event(&facts, event),
        }
    }

    fn publish_container_event(&self, facts: &ContainerInfo, event: ContainerEvent) {
        let emit = |action: &str, more: Attributes<'_>| self.container(facts, action, more);
        match event {
            ContainerEvent::Oom => emit("oom", &[]),
            ContainerEvent::Health(Health::Healthy) => emit("health_status: healthy", &[]),
            ContainerEvent::Health(Health::Unhealthy) => emit("health_status: unhealthy", &[]),
            ContainerEvent::Health(Health::Starting) => {}
            ContainerEvent::ExecExited { exec, code } => {
                emit("exec_die", &[("execID", &exec), ("exitCode", &code.to_string())]);
            }
            // The container's supervisor emits these events, once `inspect` shows the new state.
            _ if facts.standalone => {}
            ContainerEvent::Created => emit("create", &[]),
            ContainerEvent::Started => emit("start", &[]),
            ContainerEvent::Exited(code) => emit("die", &[("exitCode", &code.to_string())]),
            ContainerEvent::Stopping(signal) => emit("kill", &[("signal", &signal.to_string())]),
            ContainerEvent::Stopped => emit("stop", &[]),
            ContainerEvent::Removed => emit("destroy", &[]),
        }
    }
}

/// The same limit as Docker's.
const HISTORY_MAX: usize = 256;
/// Enough for the events of several hundred containers that start at once.
const BACKLOG_MAX: usize = 4_096;

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    #[tokio::test]
    async fn history_is_bounded_and_a_slow_reader_is_cut_off() {
        let events = EventLog::default();
        let (_, slow) = events.follow();
        (0..=BACKLOG_MAX).for_each(|at| events.emit("image", "tag", &at.to_string(), &[]));
        let (past, coming) = events.follow();
        assert_eq!((past.len(), past[255].actor.id.as_str()), (256, "4096"));
        assert!(past.is_sorted_by(|a, b| a.time_nano < b.time_nano));
        events.pruned("image", 1);
        assert_eq!(coming.boxed().next().await.unwrap().action, "prune");
        assert_eq!(slow.count().await, 0);
    }
}
