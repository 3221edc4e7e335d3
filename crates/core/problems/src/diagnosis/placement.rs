//! Diagnoses tasks that no node can take.

use scheduler::FailedFilter;
use types::{Constraint, ReasonCode, Resources, Revision, format_memory};

use super::remedy::{Remedy, Setting};
use super::{Examiner, Symptom};

impl Examiner<'_> {
    pub(super) fn unplaced(&self) -> Option<Symptom> {
        let reason = self.reason(&ReasonCode::NoSuitableNode)?;
        let revision = self.view.revision(self.service.id, self.service.revision)?;
        let without_data = self.away_from_anchor(&reason.message);
        Some(without_data.unwrap_or_else(|| self.no_suitable_node(revision, &reason.message)))
    }

    /// No other node helps a task whose data can't move.
    fn away_from_anchor(&self, message: &str) -> Option<Symptom> {
        let mut waiting = self.tasks().filter(|task| task.is_active() && task.node.is_none());
        let anchor = waiting.find_map(|task| self.view.anchor_of(task))?;
        let node = self.view.node(anchor.node);
        if node.is_some_and(|node| node.is_schedulable()) {
            return None;
        }

        let way = match node.is_none_or(|node| node.is_lost()) {
            true => anchor.way_to_give_up(&self.service.spec),
            false => anchor.way_to_move(&self.service.spec),
        };
        let advice = match node {
            Some(_) => format!("bring that node back or activate it, or {way}"),
            None => way,
        };
        let cause = format!("{} cannot be scheduled: {message}", self.subject());
        Some(Symptom::new(cause, Remedy::advice(&advice)))
    }

    /// A global service gets no task unless a node suits it, so the scheduler has stored no reason.
    pub(super) fn global_without_node(&self) -> Option<Symptom> {
        let spec = &self.service.spec;
        let has_ended = self.service.run.as_ref().is_some_and(|run| run.has_ended());
        let is_done = has_ended && !spec.is_scheduled();
        if !spec.mode.is_global() || is_done || self.tasks().any(|task| task.is_active()) {
            return None;
        }

        let revision = self.view.revision(self.service.id, self.service.revision)?;
        Some(self.no_suitable_node(revision, &scheduler::why_no_node_fits(self.view, revision)?))
    }

    /// No other node can take over the task of a global service.
    pub(super) fn global_on_lost_node(&self) -> Option<Symptom> {
        let active = self.tasks().filter(|it| it.is_active() && self.service.spec.mode.is_global());
        let node = active.filter_map(|task| self.view.node_of(task)).find(|node| node.is_lost())?;
        let host = node.hostname();
        let cause = format!("{} has no task on node {host}, which is down", self.subject());
        let purpose = "bring that node back, or remove it; to see its state";
        Some(Symptom::new(cause, Remedy::command(purpose, &["explain", "node", host])))
    }

    fn no_suitable_node(&self, revision: &Revision, message: &str) -> Symptom {
        self.misfit(revision, message).unwrap_or_else(|| {
            let remedy = Remedy::advice("add a node, or remove the obstacle that is named above");
            Symptom::new(format!("{} cannot be scheduled: {message}", self.subject()), remedy)
        })
    }

    /// Names the requirement that rules out the node which comes closest, or returns `None` if a
    /// node meets them all. `message` is the reason in the scheduler's words.
    pub(super) fn misfit(&self, revision: &Revision, message: &str) -> Option<Symptom> {
        let head = format!("{} cannot be scheduled", self.subject());
        let plain = |remedy| Symptom::new(format!("{head}: {message}"), remedy);
        let precise = |cause: String, remedy| Symptom {
            evidence: vec![message.to_owned()],
            ..Symptom::new(format!("{head}: {cause}"), remedy)
        };
        let edit = |action: &str, setting| Remedy::edit(action, vec![setting]);

        let filter = self.last_failed_filter(revision)?;
        let mut nodes = self.view.nodes();
        let absent = nodes.find(|node| !node.is_schedulable() && revision.allows(node));
        Some(match (filter, absent) {
            (FailedFilter::NotReady | FailedFilter::Constraints, Some(node)) => {
                let name = self.view.unambiguous_node_name(node.id);
                let state = if node.is_lost() { "is down" } else { "takes no new tasks" };
                let step = "bring that node back, or add another; to see its state";
                let remedy = Remedy::command(step, &["explain", "node", &name]);
                precise(format!("node {name} meets its constraints, but {state}"), remedy)
            }
            (FailedFilter::NotReady | FailedFilter::Constraints, None) => {
                let impossible = self.impossible_constraints(revision);
                let remedy = edit(&constraint_action(&impossible), Setting::CONSTRAINTS);
                match impossible.is_empty() {
                    true => plain(remedy),
                    false => {
                        precise(format!("no node matches {}", impossible.join(", or ")), remedy)
                    }
                }
            }
            (FailedFilter::Resources, _) => precise(
                format!("no node has {} to spare", amounts(&revision.spec.resources.reservations)),
                edit("add a node, or reserve less", Setting::RESERVATIONS),
            ),
            (FailedFilter::Platform, _) => {
                plain(edit("use an image for the nodes' platform", Setting::IMAGE))
            }
            (FailedFilter::HostPorts, _) => {
                plain(edit("run fewer replicas, or publish another port", Setting::PORTS))
            }
            (FailedFilter::MaxReplicas, _) => plain(edit(
                "add a node, or allow more replicas on each",
                Setting::REPLICAS_PER_NODE,
            )),
            (FailedFilter::Devices | FailedFilter::Plugins, _) => {
                plain(Remedy::edit("provide that on a node, or stop asking for it", Vec::new()))
            }
        })
    }

    fn last_failed_filter(&self, revision: &Revision) -> Option<FailedFilter> {
        // The nodes that the constraints allow say the most, however many others there are.
        let allowed = self.view.nodes().filter(|node| revision.allows(node)).take(NODES_MAX);
        let nodes = allowed.chain(self.view.nodes().take(NODES_MAX));
        let failed =
            nodes.map(|node| scheduler::check_fit(self.view, node, &[revision], &[]).err());
        // The filters are declared in the order in which they are applied.
        failed.collect::<Option<Vec<_>>>()?.into_iter().max_by_key(|filter| *filter as u8)
    }

    /// The constraints that no node satisfies individually, which says more than that no node
    /// satisfies them all.
    fn impossible_constraints<'r>(&self, revision: &'r Revision) -> Vec<&'r str> {
        let is_impossible = |text: &&str| match Constraint::parse(text) {
            Ok(constraint) if !constraint.refers_to_services() => {
                !self.view.nodes().any(|node| constraint.matches(&**node))
            }
            _ => false,
        };
        let constraints = revision.spec.placement.constraints.iter();
        constraints.map(String::as_str).filter(is_impossible).collect()
    }
}

fn constraint_action(impossible: &[&str]) -> String {
    let mut labels = impossible.iter().filter_map(|text| {
        let (key, value) = text.strip_prefix("node.labels.")?.split_once("==")?;
        Some(format!("{}={}", key.trim(), value.trim()))
    });
    // Users paste the command into a shell.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "=._-/".contains(c);
    match labels.find(|label| label.chars().all(is_plain)) {
        Some(label) => format!(
            "label a node with `shoal node update --label-add {label} NODE`, or correct the \
             constraint"
        ),
        None => "add a node that matches, or correct the constraints".to_owned(),
    }
}

fn amounts(reserved: &Resources) -> String {
    let cpus = reserved.cpu_nanos as f64 / 1e9;
    let memory = format_memory(reserved.memory_bytes);
    match (reserved.cpu_nanos, reserved.memory_bytes) {
        (0, 0) => "the resources that it reserves".to_owned(),
        (0, _) => format!("the reserved {memory} of memory"),
        (_, 0) => format!("the reserved {cpus} CPUs"),
        _ => format!("the reserved {cpus} CPUs and {memory} of memory"),
    }
}

/// A waiting command asks several times a second, and more nodes rarely add a reason.
const NODES_MAX: usize = 50;
