//! Confines a panic to the stored object that caused it.
//!
//! Every manager has the same objects, so one that crashed the leader would crash each successor
//! too. Code that works on one object therefore runs in [`Snapshot::isolate`]. Only the snapshots
//! of a running manager have a [`PanicGuard`]. With any other, a panic passes through.

use std::fmt::Debug;
use std::sync::Arc;

use types::{NetworkId, NodeId, ServiceId, TaskId};

use crate::{Snapshot, StateEvent};

/// The object that a step works on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoredObject {
    /// Also stands for work that spans many objects.
    Cluster,
    Node(NodeId),
    Network(NetworkId),
    Service(ServiceId),
    Task(TaskId),
    /// By the key of its record.
    Volume(String),
    Image(String),
    Certificate(String),
    Alert(String),
}

/// How users know an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectLabel {
    pub kind: &'static str,
    pub name: String,
    /// The name again if the object has no ID.
    pub id: String,
}

/// A step that panicked the last time it ran for an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedStep {
    pub object: StoredObject,
    pub step: &'static str,
    pub error: String,
}

impl FailedStep {
    /// Returns `None` if the object is gone.
    #[must_use]
    pub fn describe(&self, view: &Snapshot) -> Option<String> {
        let Self { object, step, error } = self;
        let ObjectLabel { kind, name, .. } = object.label(view)?;
        Some(match object {
            StoredObject::Cluster => format!("the cluster's {step} step is failing: {error}"),
            _ => format!("{kind} {name} is set aside because its {step} step is failing: {error}"),
        })
    }
}

/// Catches panics, and remembers them until the step succeeds.
pub trait PanicGuard: Debug + Send + Sync {
    fn run(
        &self,
        view: &Snapshot,
        step: &'static str,
        object: StoredObject,
        work: &mut dyn FnMut(),
    );

    /// Records or clears the failure of a step whose panics are caught elsewhere.
    fn record(
        &self,
        view: &Snapshot,
        step: &'static str,
        object: StoredObject,
        error: Option<String>,
    );

    fn failed_steps(&self, view: &Snapshot) -> Vec<FailedStep>;
}

/// A snapshot's guard, which is not part of the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttachedGuard(Option<Arc<dyn PanicGuard>>);

impl PartialEq for AttachedGuard {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Snapshot {
    #[must_use]
    pub fn with_guard(mut self, guard: Option<Arc<dyn PanicGuard>>) -> Self {
        self.guard = AttachedGuard(guard);
        self
    }

    /// Gives this snapshot the guard that `other` has.
    #[must_use]
    pub fn with_guard_of(self, other: &Self) -> Self {
        self.with_guard(other.guard.0.clone())
    }

    /// Runs one step for one object, and returns `None` if it panics. The caller must then leave
    /// the object as it is, and never treat it as removed.
    pub fn isolate<T>(
        &self,
        step: &'static str,
        object: impl Into<StoredObject>,
        work: impl FnOnce() -> T,
    ) -> Option<T> {
        let mut work = Some(work);
        let mut output = None;
        let mut run = || output = work.take().map(|work| work());
        match &self.guard.0 {
            Some(guard) => guard.run(self, step, object.into(), &mut run),
            None => run(),
        }
        output
    }

    /// See [`PanicGuard::record`].
    pub fn record_step(&self, step: &'static str, object: StoredObject, error: Option<String>) {
        if let Some(guard) = &self.guard.0 {
            guard.record(self, step, object, error);
        }
    }

    #[must_use]
    pub fn failed_steps(&self) -> Vec<FailedStep> {
        self.guard.0.as_ref().map(|guard| guard.failed_steps(self)).unwrap_or_default()
    }
}

impl StoredObject {
    /// Returns `None` if the object is gone. A task has its service's label, because that is what
    /// a user can change. A removed service goes by its ID until its last task is gone.
    #[must_use]
    pub fn label(&self, view: &Snapshot) -> Option<ObjectLabel> {
        let (kind, name, id): (_, &str, _) = match self {
            Self::Cluster => ("cluster", "cluster", None),
            Self::Node(id) => ("node", view.node(*id)?.hostname(), Some(id.0)),
            Self::Network(id) => ("network", &view.network(*id)?.spec.name, Some(id.0)),
            Self::Service(id) if view.service(*id).is_none() => {
                let label =
                    ObjectLabel { kind: "service", name: id.to_string(), id: id.to_string() };
                return view.tasks_of_service(*id).next().map(|_| label);
            }
            Self::Service(id) => ("service", view.service(*id)?.spec.name.as_str(), Some(id.0)),
            Self::Task(id) => return Self::Service(view.task(*id)?.service).label(view),
            Self::Volume(key) => ("volume", &view.volume(key)?.name, None),
            Self::Image(name) => ("image", &view.images().find(|it| it.name == *name)?.name, None),
            // A host name has no record until its first certificate is issued.
            Self::Certificate(name) => ("certificate", name, None),
            Self::Alert(name) => ("alert", &view.alert(name)?.target.name, None),
        };
        let id = id.map_or_else(|| name.to_owned(), |id| id.to_string());
        Some(ObjectLabel { kind, name: name.to_owned(), id })
    }
}

impl From<ServiceId> for StoredObject {
    fn from(id: ServiceId) -> Self {
        Self::Service(id)
    }
}

impl From<NodeId> for StoredObject {
    fn from(id: NodeId) -> Self {
        Self::Node(id)
    }
}

/// The key of a decider that plans for the whole cluster at once.
impl From<()> for StoredObject {
    fn from((): ()) -> Self {
        Self::Cluster
    }
}

impl From<&StateEvent> for StoredObject {
    fn from(event: &StateEvent) -> Self {
        match *event {
            StateEvent::Node(id) => Self::Node(id),
            StateEvent::Network(id) => Self::Network(id),
            StateEvent::Service(id) | StateEvent::Volume(Some(id)) => Self::Service(id),
            StateEvent::Task { task, .. } => Self::Task(task),
            StateEvent::Cluster
            | StateEvent::SecretOrConfig(_)
            | StateEvent::ExternalEndpoint(_)
            | StateEvent::Images
            | StateEvent::Records
            | StateEvent::Volume(None) => Self::Cluster,
        }
    }
}
