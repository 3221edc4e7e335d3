//! Handles what nodes send: heartbeats with clocks and conditions, task reports and inventories.
//!
//! Nothing here reads the store. Heartbeats are evaluated against the dispatcher's own snapshot,
//! which is refreshed with each batch of changes.

use std::collections::BTreeSet;

use dispatch::{ClockReading, ClockVerdict, lost_tasks};
use interfaces::Clock;
use interfaces::network::CONDITION_BYTES_MAX;
use types::limits::{BEHIND_AFTER, CONDITION_PORTS_MAX};
use types::{
    ConditionCode, Feature, NodeCondition, NodeId, NodeState, NodeStatus, TaskId, TaskStatus,
};
use wire::v1;

use super::event_loop::Dispatcher;

impl Dispatcher {
    /// Catches up on the heartbeats that the responder has received.
    pub(super) fn read_heartbeats(&mut self) {
        for (node, unread) in self.handle.responder.take_unread() {
            let session = self.sessions.get_mut(&node);
            if let Some(session) = session.filter(|it| it.number == unread.session && it.has_hello)
            {
                session.record_heartbeat(unread.period, self.clock.monotonic());
                let view = self.view.clone();
                view.isolate("heartbeat", node, || self.handle_heartbeat(node, unread.beat));
            }

            // Even if its session has ended since, the reply has renewed the node's leases.
            if self.view.node(node).is_some() {
                self.record_contact(node);
            }
        }
    }

    fn handle_heartbeat(&mut self, node: NodeId, beat: v1::Heartbeat) {
        if let Some(ahead) = beat.clock_ahead_ms {
            self.clocks.record(node, ClockReading::new(ahead, beat.clock_error_ms));
        }
        if let Some(session) = self.sessions.get_mut(&node) {
            session.conditions = Some(reported(beat.conditions));
            session.bad_paths = wire::bad_paths(beat.paths);
            self.handle.set_floating_reports(node, &beat.floating_ips);
            self.published.set_failed_requests(node, wire::failed_requests(beat.failed_requests));
        }
        self.networks.users.set(node, &beat.used_services);
        self.pull_update(node);
        self.set_status(node, NodeState::Ready, "");
        if self.managers.contains(&node) {
            // Its clock affects the median, so the verdicts on the others may change.
            for other in self.connected_managers() {
                self.set_status(other, NodeState::Ready, "");
            }
        }
        self.wake_if_needed(node);
    }

    pub(super) fn set_status(&mut self, node: NodeId, state: NodeState, message: &str) {
        let Some(known) = self.view.node(node).cloned() else { return };
        let known = &known.status;
        let address = self.sessions.get(&node).map(|session| session.address.clone());
        let mut conditions = self.conditions_of(node, known);
        if state == NodeState::Down && self.liveness.awaits(node) {
            conditions.push(NodeCondition::new(ConditionCode::Awaited, AWAITED_MESSAGE));
        }
        conditions.sort();

        let status = NodeStatus {
            state,
            message: message.to_owned(),
            address: address.unwrap_or_else(|| known.address.clone()),
            conditions,
            since: known.since,
        };
        if self.batch.set_status(node, status, known) {
            self.flush_soon();
        }
    }

    fn connected_managers(&self) -> BTreeSet<NodeId> {
        let greeted = |id: &&NodeId| self.sessions.get(id).is_some_and(|session| session.has_hello);
        self.managers.iter().filter(greeted).copied().collect()
    }

    /// Returns the node's current conditions; those that cannot be judged now stay as they are in
    /// `known`.
    fn conditions_of(&mut self, node: NodeId, known: &NodeStatus) -> Vec<NodeCondition> {
        let kept = |clock: bool| {
            let of_clock = move |c: &&NodeCondition| (c.code == ConditionCode::ClockOff) == clock;
            known.conditions.iter().filter(of_clock).cloned()
        };
        let reported = self.sessions.get(&node).and_then(|session| session.conditions.clone());
        let paths = reported.is_some().then(|| self.path_condition(node)).flatten();
        let mut conditions = reported.unwrap_or_else(|| kept(false).collect());
        conditions.retain(|it| match it.code {
            ConditionCode::DataPathBehind | ConditionCode::Awaited => false,
            ConditionCode::DiskFailing | ConditionCode::OtherMachine => {
                self.view.supports(Feature::DiskChecks)
            }
            ConditionCode::SnapshotFailed => self.view.supports(Feature::BackupRecords),
            ConditionCode::AuditFailed => self.view.supports(Feature::TeamAccess),
            ConditionCode::PortClosed
            | ConditionCode::PortDropped
            | ConditionCode::FirewallBypassed => self.view.supports(Feature::PortAccess),
            _ => true,
        });
        let behind =
            self.sessions.get(&node).and_then(|s| s.network_map.is_behind(self.clock.monotonic()));
        if behind.unwrap_or_else(|| known.has(ConditionCode::DataPathBehind)) {
            conditions.push(data_path_behind());
        }
        conditions.extend(paths);
        let managers = self.connected_managers();
        match self.clocks.evaluate(node, &managers) {
            ClockVerdict::Unknown => conditions.extend(kept(true)),
            ClockVerdict::InSync => {}
            ClockVerdict::Skewed(condition) => conditions.push(condition),
        }
        conditions
    }

    pub(super) fn handle_report(&mut self, node: NodeId, report: v1::StatusReport) {
        let mut named = BTreeSet::new();
        for task in report.tasks {
            let id = wire::id::<TaskId>(&task.task, "task");
            let status = TaskStatus::try_from(super::report_limits::status(task.status));
            match (id, status) {
                // A node speaks only for its own tasks.
                (Ok(id), _) if self.view.task(id).is_none_or(|task| task.node != Some(node)) => {}
                (Ok(id), Ok(status)) => {
                    named.insert(id);
                    self.follow_secret_wait(node, id, status.awaits_secrets());
                    let status = dispatch::interpret_report(&self.view, id, status);
                    let status = self.with_leader_time(node, id, status);
                    let status = status.storable_at(self.view.format_level());
                    if !self.has_ended(id) && !self.is_stored(id, &status) {
                        self.batch.report(id, status);
                    }
                }
                (Err(fault), _) | (_, Err(fault)) => {
                    tracing::warn!(node.id = %node, %fault, "ignoring an invalid report");
                }
            }
        }
        if report.complete {
            self.handle_inventory(node, &named);
        }
        self.flush_soon();
    }

    /// A task keeps its result. Only a node that has lost its record of the task reports another.
    fn has_ended(&self, task: TaskId) -> bool {
        self.view.task(task).is_some_and(|task| task.status.state.is_terminal())
    }

    /// Each new session repeats every status, which would otherwise all go through Raft again.
    fn is_stored(&self, task: TaskId, status: &TaskStatus) -> bool {
        let is_same = |known: &TaskStatus| {
            // A status that was stored at an older format level lacks the newer fields.
            let stated_cause = known.stated_cause.and(status.stated_cause);
            let TaskStatus { ran_since, has_closed_connections, .. } = *known;
            let status = status.clone();
            *known == TaskStatus { ran_since, stated_cause, has_closed_connections, ..status }
        };
        !self.batch.has_report_on(task)
            && self.view.task(task).is_some_and(|task| is_same(&task.status))
    }

    /// Converts a status to the managers' time, since the node's clock may be wrong.
    fn with_leader_time(&self, node: NodeId, task: TaskId, status: TaskStatus) -> TaskStatus {
        let known = self.view.task(task).map(|task| &task.status);
        let now = self.clock.now();
        // A repeated status is not a change, even if the clock offset was measured again.
        let is_repeated = |known: &&TaskStatus| {
            known.state == status.state && known.is_unhealthy() == status.is_unhealthy()
        };
        let at = match known.filter(is_repeated) {
            Some(known) => known.at.min(now),
            None => self.clocks.to_leader_time(node, status.at, now),
        };
        TaskStatus { at, ..status }
    }

    /// Marks tasks as lost if the node once accepted them but no longer has them, because it will
    /// never report on them again.
    fn handle_inventory(&mut self, node: NodeId, named: &BTreeSet<TaskId>) {
        let lost = lost_tasks(&self.view, node, named, self.clock.now());
        let is_whole = lost.is_empty();
        if !is_whole {
            self.storing_inventories.insert(node, lost.iter().map(|(task, _)| *task).collect());
        }
        for (task, status) in lost {
            tracing::warn!(node.id = %node, task.id = %task, "node has lost a task");
            self.batch.report(task, status);
        }
        if let Some(session) = self.sessions.get_mut(&node) {
            session.inventory = match is_whole {
                true => super::session::Inventory::Settled,
                // Its assignments are only sent once the lost tasks have been stored as ended.
                false => super::session::Inventory::Storing,
            };
        }
        self.tasks.push(node);
    }
}

fn data_path_behind() -> NodeCondition {
    let seconds = BEHIND_AFTER.0 / 1_000;
    let message = format!(
        "the node's networks have been out of date for over {seconds} s: check its daemon's log"
    );
    NodeCondition::new(ConditionCode::DataPathBehind, message)
}

const AWAITED_MESSAGE: &str =
    "its tasks are not replaced yet; `shoal swarm replace-tasks` ends the wait";

/// Conditions that the managers determine, not the node.
const MANAGER_CONDITIONS: [ConditionCode; 4] = [
    ConditionCode::ClockOff,
    ConditionCode::DataPathBehind,
    ConditionCode::PeerPath,
    ConditionCode::Awaited,
];

/// Reads the conditions that a node reports about itself, bounded in number and length. Those about
/// its clock, its paths and a data path that is behind are left out: the managers judge them.
fn reported(conditions: Vec<v1::Condition>) -> Vec<NodeCondition> {
    let mut known: Vec<NodeCondition> = Vec::new();
    for condition in conditions.into_iter().take(ConditionCode::ALL.len()) {
        let Ok(mut condition) = NodeCondition::try_from(condition) else { continue };
        if MANAGER_CONDITIONS.contains(&condition.code) {
            continue;
        }
        let end = condition.message.floor_char_boundary(CONDITION_BYTES_MAX);
        condition.message.truncate(end);
        condition.ports.truncate(CONDITION_PORTS_MAX);
        if known.iter().all(|other| other.code != condition.code) {
            known.push(condition);
        }
    }
    known.sort();
    known
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_conditions_are_bounded_and_exclude_the_clock() {
        let port = v1::PortBinding { protocol: 6, port: 80, address: String::new() };
        let of = |code: i32, message: &str| v1::Condition {
            code,
            message: message.into(),
            ports: vec![port.clone(); 2 * CONDITION_PORTS_MAX],
        };
        let long = "ü".repeat(CONDITION_BYTES_MAX);
        let told = reported(vec![of(3, &long), of(1, "clock 5 s ahead"), of(3, "again")]);
        assert_eq!(told.len(), 1);
        assert_eq!(told[0].code, ConditionCode::StoreStopped);
        assert_eq!(told[0].message.len(), CONDITION_BYTES_MAX / 2 * 2);
        assert_eq!(told[0].ports.len(), CONDITION_PORTS_MAX);
        assert_eq!(
            reported(vec![of(99, "of a later version"), of(8, "b: silent"), of(2, "full")]).len(),
            1
        );
    }
}
