//! Task lists, for `service ps` and `node ps`. Each slot's newest task comes first, with older ones
//! below it.

use std::cmp::Ordering;
use std::sync::Arc;

use base::Timestamp;
use docker_api::object;
use serde_json::json;
use types::{Slot, Task, TaskSpec};

use super::{now, unknown_filter};
use crate::args::{Filters, ListFormat};
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::output::ports::task_ports;
use crate::output::{ListLayout, Row, human, row_of};
use crate::records;

const TASKS: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Name}}\t{{.Image}}\t{{.Node}}\t{{.DesiredState}}\t{{.CurrentState}}\t\
            {{.Error}}\t{{.Ports}}",
    headers: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Image", "IMAGE"),
        ("Node", "NODE"),
        ("DesiredState", "DESIRED STATE"),
        ("CurrentState", "CURRENT STATE"),
        ("Error", "ERROR"),
        ("Ports", "PORTS"),
    ],
    id: "ID",
};

/// How names and long texts are shown.
#[derive(Clone, Copy, Default)]
pub(crate) struct PsOptions {
    pub(crate) no_resolve: bool,
    pub(crate) no_trunc: bool,
}

/// A task with the extra fields that its row shows.
pub(crate) struct TaskRow {
    pub(crate) task: Task,
    pub(crate) spec: Arc<TaskSpec>,
    service_name: String,
    node_name: String,
    role: String,
}

impl TaskRow {
    pub(crate) fn new(mut shown: object::Task) -> Result<Self, CliError> {
        let service_name = std::mem::take(&mut shown.service_name);
        let node_name = std::mem::take(&mut shown.node_name);
        let role = std::mem::take(&mut shown.role);
        let (task, spec) = records::task(shown)?;
        Ok(Self { task, spec, service_name, node_name, role })
    }

    /// `web.3`, or with the node's id on global services.
    pub(crate) fn name(&self, options: PsOptions) -> String {
        let service = if options.no_resolve || self.service_name.is_empty() {
            self.task.service.to_string()
        } else {
            self.service_name.clone()
        };
        let name = match (self.task.slot, self.task.node) {
            (Slot::Replica(number), _) => format!("{service}.{number}"),
            (Slot::Node, Some(node)) => format!("{service}.{node}"),
            (Slot::Node, None) => service,
        };
        if self.role.is_empty() { name } else { format!("{name} ({})", self.role) }
    }

    /// Returns the error of the task, or the reason why it waits.
    pub(crate) fn error(&self) -> &str {
        self.task.status.error.as_deref().unwrap_or_default()
    }

    fn row(&self, name: String, options: PsOptions, now: Timestamp) -> Row {
        let status = &self.task.status;
        let id = self.task.id.to_string();
        let image = &self.spec.container.image;
        let node = match self.task.node {
            Some(node) if options.no_resolve || self.node_name.is_empty() => node.to_string(),
            _ => self.node_name.clone(),
        };
        let state = human::title(status.state.name());
        let since = human::ago(now, status.at).to_lowercase();
        row_of(json!({
            "ID": if options.no_trunc { id } else { human::short_id(&id) },
            "Name": name,
            "Image": if options.no_trunc { image.clone() } else { without_digest(image) },
            "Node": node,
            "DesiredState": human::title(self.task.desired.name()),
            "CurrentState": format!("{state} {since}"),
            "Error": quoted(self.error(), options.no_trunc),
            "Ports": task_ports(&self.task),
            "State": status.state.name(),
            "StateSinceMs": status.at.0,
            "CreatedAtMs": self.task.meta.created.0,
            "ExitCode": status.exit_code,
        }))
    }
}

/// The reference without `@sha256:…`.
pub(super) fn without_digest(image: &str) -> String {
    image.split('@').next().unwrap_or(image).to_owned()
}

fn quoted(error: &str, in_full: bool) -> String {
    if error.is_empty() {
        return String::new();
    }
    let one_line = error.replace(['\n', '\t'], " ");
    if in_full || one_line.chars().count() <= ERROR_CHARS_MAX {
        return format!("\"{one_line}\"");
    }
    let cut: String = one_line.chars().take(ERROR_CHARS_MAX - 1).collect();
    format!("\"{cut}…\"")
}

/// The filters of a list of tasks, of which `key` has these `values`.
pub(super) fn list_filters(
    key: &str,
    values: impl IntoIterator<Item = String>,
    filters: &Filters,
) -> Result<ListFilters, CliError> {
    let mut wanted = ListFilters::default();
    values.into_iter().for_each(|value| wanted.add(key, value));
    for (key, value) in &filters.filters {
        match (key.as_str(), value.as_str()) {
            ("id" | "name" | "node" | "service" | "label", _)
            | ("desired-state", "running" | "shutdown" | "accepted") => wanted.add(key, value),
            ("desired-state", other) => {
                let text = format!("desired-state `{other}`: use running or shutdown");
                return Err(CliError::usage("--filter", text));
            }
            (other, _) => {
                let known = "desired-state, id, label, name, node, service";
                return Err(unknown_filter(other, known));
            }
        }
    }
    Ok(wanted)
}

/// Lists the tasks that are wanted.
pub(super) async fn ps(
    daemon: &mut Daemon,
    wanted: &ListFilters,
    format: &ListFormat,
    options: PsOptions,
) -> Result<(), CliError> {
    let tasks: Vec<object::Task> = daemon.list("/tasks", wanted).await?;
    let shown = tasks.into_iter().map(TaskRow::new).collect::<Result<Vec<_>, _>>()?;
    TASKS.print(format, &rows(shown, options, format.is_table(), now()))
}

fn rows(mut tasks: Vec<TaskRow>, options: PsOptions, is_table: bool, now: Timestamp) -> Vec<Row> {
    tasks.sort_by(|a, b| order(a, b, options));
    let mut previous = String::new();
    let mut rows = Vec::new();
    for task in &tasks {
        let name = task.name(options);
        let is_older = name == previous && is_table;
        previous.clone_from(&name);
        let name = if is_older { format!(" \\_ {name}") } else { name };
        rows.push(task.row(name, options, now));
    }
    rows
}

fn order(a: &TaskRow, b: &TaskRow, options: PsOptions) -> Ordering {
    human::natural_cmp(&a.name(options), &b.name(options))
        .then(b.task.meta.created.cmp(&a.task.meta.created))
        .then(b.task.meta.version.cmp(&a.task.meta.version))
        .then(a.task.id.cmp(&b.task.id))
}

const ERROR_CHARS_MAX: usize = 30;

#[cfg(test)]
pub(crate) mod tests {
    use base::Id;
    use types::{ContainerSpec, NodeId, ObjectMeta, ServiceId, TaskId, TaskState, TaskStatus};

    use super::*;

    pub(crate) fn shown(
        id: u128,
        slot: u32,
        created: u64,
        state: TaskState,
        error: &str,
    ) -> TaskRow {
        let id = Id::from_u128(id).unwrap();
        let image = "nginx:1@sha256:abc".into();
        let container = ContainerSpec { image, ..ContainerSpec::default() };
        TaskRow {
            task: Task {
                id: TaskId(id),
                meta: ObjectMeta { created: Timestamp(created), ..ObjectMeta::default() },
                service: ServiceId(id),
                revision: 1,
                slot: Slot::Replica(slot),
                node: Some(NodeId(id)),
                desired: TaskState::Running,
                status: TaskStatus {
                    state,
                    at: Timestamp(0),
                    error: (!error.is_empty()).then(|| error.into()),
                    ..TaskStatus::default()
                },
                network: None,
                claims: None,
            },
            spec: Arc::new(TaskSpec { container, ..TaskSpec::default() }),
            service_name: "web".into(),
            node_name: "node1".into(),
            role: String::new(),
        }
    }

    #[test]
    fn older_attempts_are_listed_below_the_newest() {
        let long = "a text that is longer than thirty characters";
        let tasks = vec![
            shown(1, 10, 1, TaskState::Running, ""),
            shown(2, 2, 1, TaskState::Failed, long),
            shown(3, 2, 2, TaskState::Running, ""),
        ];
        let rows = rows(tasks, PsOptions::default(), true, Timestamp(7_000));
        let column = |name: &str| -> Vec<String> {
            rows.iter().map(|row| row[name].as_str().unwrap().to_owned()).collect()
        };
        assert_eq!(column("Name"), ["web.2", " \\_ web.2", "web.10"]);
        assert_eq!(column("Error"), ["", "\"a text that is longer than th…\"", ""]);
        assert_eq!(column("CurrentState")[0], "Running 7 seconds ago");
        assert_eq!(column("Image")[0], "nginx:1");
        assert_eq!(column("ID")[0], "000000000000");
    }

    #[test]
    fn only_a_table_indents_the_names() {
        for (format, name) in
            [("json", "web.1"), ("{{.Name}}", "web.1"), ("table {{.Name}}", " \\_ web.1")]
        {
            let format = ListFormat { format: Some(format.to_owned()), quiet: false };
            let tasks = [1, 2].map(|id| shown(id, 1, 1, TaskState::Failed, "")).into();
            let rows = rows(tasks, PsOptions::default(), format.is_table(), Timestamp(7_000));
            assert_eq!(rows[1]["Name"], name, "{format:?}");
        }
    }

    #[test]
    fn a_canary_does_not_make_the_stable_task_look_replaced() {
        let canary = TaskRow { role: "canary".into(), ..shown(2, 1, 2, TaskState::Running, "") };
        let tasks = vec![canary, shown(1, 1, 1, TaskState::Running, "")];
        let rows = rows(tasks, PsOptions::default(), true, Timestamp(7_000));
        assert_eq!(rows[0]["Name"], "web.1");
        assert_eq!(rows[1]["Name"], "web.1 (canary)");
    }

    #[test]
    fn filters_are_checked() {
        let filter = |key: &str, value: &str| Filters { filters: vec![(key.into(), value.into())] };
        let query = |key, value| {
            let wanted = list_filters("service", ["web".to_owned()], &filter(key, value))?;
            Ok::<_, CliError>(serde_json::to_value(wanted).unwrap())
        };
        let expected = json!({ "service": ["web"], "desired-state": ["running"] });
        assert_eq!(query("desired-state", "running").unwrap(), expected);
        for (key, value) in [("desired-state", "x"), ("colour", "red")] {
            assert!(query(key, value).is_err(), "{key}");
        }
    }
}
