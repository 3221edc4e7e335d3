//! Events of containers and volumes.
//!
//! Owns: their kinds, and the one listener.
//! Does not know: docker's names for them.
//! Invariant: the listener may ask the runtime for facts: no lock that this needs is held.

use std::fmt::{self, Debug};
use std::sync::{Arc, OnceLock};

use interfaces::runtime::Health;
use local_volumes::VolumeEvent;

use crate::{ContainerFacts, ContainerRuntime};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// With the facts after the change.
    Container(Box<ContainerFacts>, ContainerEvent),
    VolumeCreated(String),
    VolumeRemoved(String),
}

/// A start that fails is no event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerEvent {
    Created,
    Started,
    /// The kernel has killed a process of the run that ends now.
    Oom,
    Exited(i32),
    Removed,
    /// Told when it changes.
    Health(Health),
    ExecExited {
        exec: String,
        code: i32,
    },
}

impl ContainerRuntime {
    /// Sets the listener, which is called before those who wait for a change wake, and must not
    /// block. Only the first one counts.
    pub fn on_event(&self, listener: impl Fn(RuntimeEvent) + Send + Sync + 'static) {
        self.inner.events.0.get_or_init(|| Box::new(listener));
    }
}

type Listener = Box<dyn Fn(RuntimeEvent) + Send + Sync>;

#[derive(Clone, Default)]
pub(crate) struct Events(Arc<OnceLock<Listener>>);

impl Events {
    /// Returns a listener that passes on the events of the volume store.
    pub(crate) fn volume_listener(&self) -> Box<dyn Fn(VolumeEvent) + Send + Sync> {
        let events = self.clone();
        Box::new(move |event| {
            events.tell(|| match event {
                VolumeEvent::Created(name) => RuntimeEvent::VolumeCreated(name),
                VolumeEvent::Removed(name) => RuntimeEvent::VolumeRemoved(name),
            });
        })
    }

    pub(crate) fn tell(&self, event: impl FnOnce() -> RuntimeEvent) {
        if let Some(listener) = self.0.get() {
            listener(event());
        }
    }
}

impl Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Events")
    }
}
