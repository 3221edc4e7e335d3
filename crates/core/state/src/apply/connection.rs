//! Applies `network connect` and `network disconnect` for running tasks.
//!
//! A connection ends with its task. Its addresses are owned and quarantined like any others.

use std::net::IpAddr;

use types::{
    ErrorCode, Fault, NetworkConnection, NetworkDriver, NetworkId, Slot, Task, TaskId, TaskState,
    limits,
};

use crate::apply::conflicts::conflict;
use crate::apply::network::{Cursors, check_no_overlap};
use crate::apply::{EntryStamp, missing};
use crate::{ApplyError, Quarantined, Snapshot, StateEvent};

impl Snapshot {
    pub(crate) fn connect_task(
        &mut self,
        stamp: EntryStamp,
        id: TaskId,
        connection: &NetworkConnection,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let network = connection.attachment.network;
        self.check_connection(id, network)?;
        types::validate_aliases("--alias", &connection.aliases).map_err(ApplyError::Invalid)?;
        let mut cursors = Cursors::new();
        self.check_attachment(id, &connection.attachment, &mut cursors)?;
        self.with_task(stamp, id, events, |task| {
            let given = task.network.get_or_insert_default();
            given.connected.push(connection.clone());
        })?;
        self.move_cursors(&cursors);
        Ok(())
    }

    fn check_connection(&self, id: TaskId, network: NetworkId) -> Result<(), ApplyError> {
        let task = self.task(id).ok_or_else(|| missing("task", &id))?;
        let known = self.network(network).ok_or_else(|| missing("network", &network))?;
        let name = &known.spec.name;
        let running = TaskState::Running;
        if task.status.state != running || task.desired > running {
            let state = task.status.state.name();
            let wanted = running.name();
            return Err(ApplyError::WrongState { task: id, state, wanted });
        }
        if known.spec.driver != NetworkDriver::Overlay || !known.spec.attachable {
            let message = format!("network {name} not manually attachable");
            return Err(ApplyError::Invalid(Fault::new(ErrorCode::PermissionDenied, message)));
        }
        let container = self.container_name(task);
        if task.held_network().any(|item| item.network == network) {
            let message =
                format!("endpoint with name {container} already exists in network {name}");
            return Err(conflict("", message));
        }
        let others = task.held_network().filter_map(|item| self.network(item.network));
        check_no_overlap(known, others.map(|other| &**other))?;
        if task.held_network().count() >= limits::NETWORKS_PER_CONTAINER_MAX {
            let max = limits::NETWORKS_PER_CONTAINER_MAX;
            return Err(ApplyError::Full { what: "networks per container", max });
        }
        Ok(())
    }

    pub(crate) fn disconnect_task(
        &mut self,
        stamp: EntryStamp,
        id: TaskId,
        network: NetworkId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let task = self.task(id).ok_or_else(|| missing("task", &id))?;
        let given = task.network.as_deref();
        let Some(connection) = given.and_then(|given| given.connection(network)).cloned() else {
            return Err(missing("connection to network", &network));
        };
        let held: Vec<IpAddr> = match task.status.state.is_terminal() {
            // These have been quarantined since then, or have a new owner.
            true => Vec::new(),
            false => connection.attachment.addresses().collect(),
        };
        self.with_task(stamp, id, events, |task| {
            if let Some(given) = &mut task.network {
                given.connected.retain(|item| item.attachment.network != network);
            }
        })?;
        for address in held {
            self.net.start_quarantine(stamp.time, Quarantined::Address(network, address));
        }
        Ok(())
    }

    /// The error for removing a network that is in use. A connected container is named as its user
    /// knows it.
    pub(crate) fn network_in_use_error(
        &self,
        name: &str,
        network: NetworkId,
        task: &Task,
    ) -> String {
        let connected = task.network.as_deref().and_then(|given| given.connection(network));
        match connected {
            Some(_) => {
                let container = self.container_name(task);
                format!("network {name} is in use by container {container}")
            }
            None => format!("network {name} is in use by task {}", task.id),
        }
    }

    /// `web.1.<id>`, as its node calls it.
    #[must_use]
    pub fn container_name(&self, task: &Task) -> String {
        let service = self
            .service(task.service)
            .map_or_else(|| task.service.to_string(), |service| service.spec.name.clone());
        match (task.slot, task.node) {
            (Slot::Node, Some(node)) => format!("{service}.{node}.{}", task.id),
            (slot, _) => format!("{service}.{}.{}", slot.number(), task.id),
        }
    }
}
