//! Decides which nodes a log request goes to, and labels the lines that they send.
//!
//! A node only gets to send the lines of tasks and services that it was asked about.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use state::Snapshot;
use types::{Fault, NodeId, ServiceId, TaskId};
use wire::v1;

use super::find;
use super::logs::TaskLine;
use crate::dispatcher::NodeSubscriptions;

/// A node that is down only makes a log incomplete for this long after its last task of the
/// service, which is how long it keeps logs by default.
const FORMER_LOGS_EXPECTED: Millis = Millis::from_secs(7 * 86_400);

/// The services and single tasks that were named.
#[derive(Default)]
pub(super) struct Targets {
    services: BTreeSet<ServiceId>,
    tasks: BTreeSet<TaskId>,
}

#[derive(Default)]
pub(super) struct LineSources(BTreeMap<NodeId, NodeSources>);

#[derive(Default)]
struct NodeSources {
    name: String,
    /// Each with its service and its name.
    tasks: BTreeMap<TaskId, (ServiceId, String)>,
    /// The services whose retained logs are wanted, with their names.
    former: BTreeMap<ServiceId, String>,
    /// Their tasks that are still in the history, whose logs are requested by ID.
    skipped: Vec<TaskId>,
}

impl Targets {
    pub(super) fn resolve(view: &Snapshot, references: &[String]) -> Result<Self, Fault> {
        let mut targets = Self::default();
        for reference in references {
            match find::service(view, reference) {
                Ok(service) => drop(targets.services.insert(service.id)),
                Err(_) => match find::task(view, reference) {
                    Ok(task) => drop(targets.tasks.insert(task.id)),
                    Err(fault) => {
                        let message = format!("no such task or service: {reference}");
                        return Err(Fault { message, ..fault });
                    }
                },
            }
        }
        Ok(targets)
    }

    /// All of their tasks, each once.
    pub(super) fn tasks(&self, view: &Snapshot) -> impl Iterator<Item = TaskId> {
        let of_services = self.services.iter().flat_map(|id| view.tasks_of_service(*id));
        // A removed node's logs can't return.
        let kept = of_services.filter(|task| task.node.is_none_or(|id| view.node(id).is_some()));
        let mut tasks: BTreeSet<TaskId> = kept.map(|task| task.id).collect();
        tasks.extend(&self.tasks);
        tasks.into_iter()
    }

    /// `true` if new tasks may still appear, because one of the named services exists.
    pub(super) fn may_grow(&self, view: &Snapshot) -> bool {
        self.services.iter().any(|id| view.service(*id).is_some())
    }
}

impl LineSources {
    pub(super) fn of_tasks(view: &Snapshot, tasks: &[TaskId]) -> Self {
        let mut sources = Self::default();
        for task in tasks.iter().filter_map(|id| view.task(*id)) {
            if let Some(node) = task.node {
                let labels = (task.service, find::task_name(view, task));
                sources.node(view, node).tasks.insert(task.id, labels);
            }
        }
        sources
    }

    pub(super) fn of_former_tasks(
        view: &Snapshot,
        targets: &Targets,
        since_ms: u64,
        now: Timestamp,
    ) -> Self {
        let mut sources = Self::default();
        for service in targets.services.iter().filter_map(|id| view.service(*id)) {
            for logs in view.former_logs(service.id).filter(|it| it.until.0 >= since_ms) {
                let is_up = view.node(logs.node).is_some_and(|node| node.is_peer());
                if is_up || now.since(logs.until) < FORMER_LOGS_EXPECTED {
                    let name = service.spec.name.clone();
                    sources.node(view, logs.node).former.insert(service.id, name);
                }
            }
            for task in view.tasks_of_service(service.id) {
                let own = task.node.and_then(|node| sources.0.get_mut(&node));
                own.into_iter().for_each(|own| own.skipped.push(task.id));
            }
        }
        sources
    }

    fn node(&mut self, view: &Snapshot, id: NodeId) -> &mut NodeSources {
        let new = || NodeSources { name: view.node_name(id), ..NodeSources::default() };
        self.0.entry(id).or_insert_with(new)
    }

    pub(super) fn has(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    pub(super) fn subscriptions(&self, options: &v1::LogSubscription) -> NodeSubscriptions {
        let subscription = |own: &NodeSources| v1::LogSubscription {
            tasks: own.tasks.keys().map(|id| wire::id_bytes(id.0)).collect(),
            former_services: own.former.keys().map(|id| wire::id_bytes(id.0)).collect(),
            skipped_tasks: own.skipped.iter().map(|id| wire::id_bytes(id.0)).collect(),
            ..options.clone()
        };
        self.0.iter().map(|(node, own)| (*node, subscription(own))).collect()
    }

    pub(super) fn label(&self, node: NodeId, line: v1::LogLine) -> Option<TaskLine> {
        let own = self.0.get(&node)?;
        let task = wire::id::<TaskId>(&line.task, "task").ok()?;
        let former = || {
            let service = wire::id::<ServiceId>(&line.service, "service").ok()?;
            let name = own.former.get(&service)?;
            let slot = if line.slot == 0 { node.to_string() } else { line.slot.to_string() };
            Some((service, format!("{name}.{slot}")))
        };
        let (service, task_name) = own.tasks.get(&task).cloned().or_else(former)?;
        Some(TaskLine {
            task,
            task_name,
            service,
            node,
            node_name: own.name.clone(),
            stderr: line.stderr,
            is_gap: line.gap,
            at_ns: line.at_ns,
            data: line.data,
        })
    }

    /// One task, whose service and node have the same ID.
    #[cfg(test)]
    pub(super) fn example(id: base::Id) -> Self {
        let tasks = [(TaskId(id), (ServiceId(id), "a".into()))].into();
        Self([(NodeId(id), NodeSources { tasks, ..NodeSources::default() })].into())
    }
}
