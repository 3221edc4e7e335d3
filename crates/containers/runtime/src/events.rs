//! Publishes container and volume events to a single listener.
//!
//! The listener may query the runtime, because none of the locks that queries need are held while
//! it runs.

use std::fmt::{self, Debug};
use std::sync::{Arc, OnceLock};

use interfaces::runtime::Health;
use local_volumes::VolumeEvent;

use crate::{ContainerInfo, ContainerRuntime};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// Carries the container's state after the change.
    Container(Box<ContainerInfo>, ContainerEvent),
    /// Both have the names of the volume and of its driver.
    VolumeCreated(String, String),
    VolumeRemoved(String, String),
}

/// A change to a container. A failed start has no event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerEvent {
    Created,
    Started,
    /// The kernel killed a process of the run that is ending because it was out of memory.
    Oom,
    /// A stop has begun with this signal.
    Stopping(i32),
    Exited(i32),
    Stopped,
    Removed,
    /// The health status has changed.
    Health(Health),
    ExecExited {
        exec: String,
        code: i32,
    },
}

impl ContainerRuntime {
    /// Sets the listener. It is called before waiters wake up, and must not block. Only the first
    /// call has an effect.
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
            events.emit(|| match event {
                VolumeEvent::Created(name, driver) => RuntimeEvent::VolumeCreated(name, driver),
                VolumeEvent::Removed(name, driver) => RuntimeEvent::VolumeRemoved(name, driver),
            });
        })
    }

    pub(crate) fn emit(&self, event: impl FnOnce() -> RuntimeEvent) {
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
