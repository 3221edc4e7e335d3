//! Connects running tasks and standalone containers to cluster networks, at their node's request.
//!
//! A node may only change its own tasks and external endpoints.

use std::net::IpAddr;

use allocator::{ConnectOutcome, allocate_external_endpoint, connect};
use interfaces::store::Store;
use interfaces::{AnyClock, AnyStore, Clock};
use state::{ApplyError, Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use types::{
    Attachment, ErrorCode, ExternalEndpoint, Fault, NetworkConnection, NetworkDriver, NetworkId,
    NodeId, Task, TaskId,
};
use wire::v1;

use crate::api::find;
use crate::leader::{not_leader, proposal_fault};

/// Retries are needed if another request takes the same address, or the network has to grow first.
const TRIES_MAX: u32 = 8;

/// The part of the dispatcher service that handles these requests.
pub(crate) struct NetworkConnector<'a> {
    pub(crate) store: &'a AnyStore,
    pub(crate) clock: &'a AnyClock,
    /// Node that sent the request.
    pub(crate) node: NodeId,
}

impl NetworkConnector<'_> {
    /// Resolves a network reference that a user typed on the node.
    pub(crate) async fn find(
        &self,
        request: &v1::FindNetworkRequest,
    ) -> Result<v1::FoundNetwork, Fault> {
        self.check_leads()?;
        let view = self.store.snapshot();
        let network = find::network(&view, &request.r#ref)?;
        Ok(v1::FoundNetwork {
            id: wire::id_bytes(network.id.0),
            name: network.spec.name.clone(),
            attachable: network.spec.attachable,
        })
    }

    pub(crate) async fn connect(
        &self,
        request: v1::ConnectTaskRequest,
    ) -> Result<v1::ConnectTaskResponse, Fault> {
        self.check_leads()?;
        let desired = ConnectRequest::from_wire(request)?;
        for _ in 0..TRIES_MAX {
            let view = self.store.snapshot();
            let (atom, response) = plan(&view, self.clock.now(), self.node, &desired)?;
            match self.propose(atom).await? {
                Ok(()) => {
                    if let Some(response) = response {
                        return Ok(response);
                    }
                }
                // If this exact address was requested, the next attempt reports that it is taken.
                Err(ApplyError::Taken { .. }) => {}
                Err(rejection) => return Err(rejection.to_fault()),
            }
        }
        Err(too_many_conflicts())
    }

    /// Puts a standalone container on exactly these networks. Idempotent.
    pub(crate) async fn set_external_endpoint(
        &self,
        request: v1::Guest,
    ) -> Result<v1::Guest, Fault> {
        self.check_leads()?;
        let wanted = ExternalEndpoint { node: self.node, ..request.try_into()? };
        let first_index = self.store.snapshot().index();
        for _ in 0..TRIES_MAX {
            let view = self.store.snapshot();
            let known = view.external_endpoint(wanted.id);
            if known.is_none() && wanted.connections.is_empty() {
                return Ok((&wanted).into());
            }
            view.check_external_endpoint(&wanted).map_err(|rejection| rejection.to_fault())?;
            let mut endpoint = ExternalEndpoint {
                version: known.map_or(0, |known| known.version),
                ..wanted.clone()
            };
            // After a container has restarted, its node asks for a version above all earlier ones.
            let is_recent = endpoint.version > wanted.version.min(first_index);
            let atom = match allocate_external_endpoint(&view, self.clock.now(), &mut endpoint)? {
                Some(larger) => larger,
                None if is_recent && known.is_some_and(|known| **known == endpoint) => {
                    return Ok((&endpoint).into());
                }
                None => ChangeSet::one(
                    ChangeAuthor::Allocator,
                    Change::SetExternalEndpoint(Box::new(endpoint)),
                ),
            };
            match self.propose(atom).await? {
                Ok(()) | Err(ApplyError::Taken { .. }) => {}
                Err(rejection) => return Err(rejection.to_fault()),
            }
        }
        Err(too_many_conflicts())
    }

    pub(crate) async fn disconnect(
        &self,
        request: &v1::DisconnectTaskRequest,
    ) -> Result<v1::Empty, Fault> {
        self.check_leads()?;
        let task = identity(&request.task, "task")?;
        let network = identity(&request.network, "network")?;
        let task = TaskId(task);
        let network = NetworkId(network);
        let view = self.store.snapshot();
        let known = own_task(&view, self.node, task)?;
        let given = known.network.as_deref();
        if given.and_then(|given| given.connection(network)).is_none() {
            let message = format!("task {task} is not connected to network {network}");
            return Err(Fault::new(ErrorCode::NotFound, message));
        }
        let change = Change::DisconnectTask { task, network };
        match self.propose(ChangeSet::one(ChangeAuthor::Allocator, change)).await? {
            Ok(()) => Ok(v1::Empty {}),
            Err(rejection) => Err(rejection.to_fault()),
        }
    }

    pub(crate) fn check_leads(&self) -> Result<(), Fault> {
        let leadership = self.store.leadership().borrow().clone();
        match leadership.is_leader {
            true => Ok(()),
            false => Err(not_leader(leadership.leader.map(|(_, address)| address).as_deref())),
        }
    }

    async fn propose(&self, atom: ChangeSet) -> Result<Result<(), ApplyError>, Fault> {
        let proposal = Proposal::new(self.clock.now(), vec![atom]);
        let applied = self.store.propose(proposal).await;
        let applied = applied.map_err(|error| proposal_fault(&error))?;
        Ok(applied.results.into_iter().next().unwrap_or(Ok(())))
    }
}

fn too_many_conflicts() -> Fault {
    let message =
        "cannot allocate an address because of concurrent allocations on the network: try again";
    Fault::new(ErrorCode::Unavailable, message)
}

fn identity(bytes: &[u8], field: &str) -> Result<base::Id, Fault> {
    base::Id::from_bytes(bytes).ok_or_else(|| Fault::invalid(field, "is not a valid ID"))
}

/// Request of a node to connect one of its tasks to a network.
#[derive(Clone, Debug)]
struct ConnectRequest {
    task: TaskId,
    network: String,
    addresses: Vec<IpAddr>,
    aliases: Vec<String>,
}

impl ConnectRequest {
    fn from_wire(request: v1::ConnectTaskRequest) -> Result<Self, Fault> {
        let task = TaskId(identity(&request.task, "task")?);
        let addresses = match request.wanted {
            Some(wanted) => {
                // The name identifies the network, so the ID is a placeholder.
                let network = wire::id_bytes(NetworkId::MIN.0);
                let wanted: Attachment = v1::Attachment { network, ..wanted }.try_into()?;
                wanted.addresses().collect()
            }
            None => Vec::new(),
        };
        types::validate_aliases("--alias", &request.aliases)?;
        Ok(Self { task, network: request.network, addresses, aliases: request.aliases })
    }
}

fn own_task(view: &Snapshot, node: NodeId, task: TaskId) -> Result<&Task, Fault> {
    match view.task(task) {
        Some(found) if found.node == Some(node) => Ok(found),
        // A node may not even learn whether another node's task exists.
        Some(_) | None => {
            let message = format!("Permission denied: task {task} does not belong to node {node}");
            Err(Fault::new(ErrorCode::PermissionDenied, message))
        }
    }
}

/// Returns the next change and the response once it is applied. `None` means plan again after the
/// change.
fn plan(
    view: &Snapshot,
    now: base::Timestamp,
    node: NodeId,
    request: &ConnectRequest,
) -> Result<(ChangeSet, Option<v1::ConnectTaskResponse>), Fault> {
    let task = own_task(view, node, request.task)?;
    let network = find::network(view, &request.network)?;
    let name = &network.spec.name;
    if !network.spec.attachable || network.spec.driver != NetworkDriver::Overlay {
        let message = format!("network {name} not manually attachable");
        return Err(Fault::new(ErrorCode::PermissionDenied, message)
            .hint("create the network with --attachable"));
    }
    match connect(view, now, network, &request.addresses)? {
        ConnectOutcome::GrowFirst(atom) => Ok((atom, None)),
        ConnectOutcome::Allocated(attachment) => {
            let response = v1::ConnectTaskResponse {
                attachment: Some((&attachment).into()),
                network_name: name.clone(),
            };
            let connection =
                Box::new(NetworkConnection { attachment, aliases: request.aliases.clone() });
            let change = Change::ConnectTask { task: task.id, connection };
            Ok((ChangeSet::one(ChangeAuthor::Allocator, change), Some(response)))
        }
    }
}

#[cfg(test)]
mod tests {
    use state::EntryStamp;
    use testkit::{apply, fixture, node_id};
    use types::{NetworkSpec, Subnet, TaskState};

    use super::*;

    fn network(view: &mut Snapshot, number: u8, attachable: bool) {
        let id = NetworkId(base::Id::from_u128(900 + u128::from(number)).unwrap());
        let name = format!("net{number}");
        let spec = NetworkSpec { name, attachable, ipv4: true, ..NetworkSpec::default() };
        apply(view, ChangeAuthor::Api, Change::CreateNetwork { id, spec: spec.into() });
        let net = format!("10.{number}.0.0/29").parse().unwrap();
        let subnets = vec![Subnet::new(net, None, None)];
        let vni = 5_000 + u32::from(number);
        apply(
            view,
            ChangeAuthor::Allocator,
            Change::AllocateNetwork { id, vni, mtu: 1_450, subnets },
        );
    }

    #[test]
    fn a_node_connects_its_own_tasks_to_attachable_networks_only() {
        let fixture = fixture(
            "now 12:00:00
             node a ready
             node b ready
             service web replicas=2
             task web.1 @a running
             task web.2 @b running",
        );
        let mut view = fixture.view;
        let now = fixture.now;
        network(&mut view, 1, true);
        network(&mut view, 2, false);
        let of = |view: &Snapshot, node| view.tasks_on_node(node_id(node)).next().unwrap().id;
        let own = of(&view, "a");
        let other = of(&view, "b");
        let request = |task, network: &str, addresses: &[&str]| ConnectRequest {
            task,
            network: network.into(),
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            aliases: vec!["db".into()],
        };
        for (request, code, part) in [
            (request(other, "net1", &[]), ErrorCode::PermissionDenied, "does not belong to node"),
            (
                request(TaskId::MAX, "net1", &[]),
                ErrorCode::PermissionDenied,
                "does not belong to node",
            ),
            (request(own, "net2", &[]), ErrorCode::PermissionDenied, "not manually attachable"),
            (request(own, "net3", &[]), ErrorCode::NotFound, "network net3 not found"),
            (
                request(own, "net1", &["10.9.0.2"]),
                ErrorCode::Invalid,
                "is not a valid container address",
            ),
        ] {
            let fault = plan(&view, now, node_id("a"), &request).unwrap_err();
            assert_eq!(fault.code, code, "{fault}");
            assert!(fault.message.contains(part), "{fault}");
        }
        let good = request(own, "NET1", &["10.1.0.3"]);
        let (atom, response) = plan(&view, now, node_id("a"), &good).unwrap();
        assert_eq!(response.unwrap().network_name, "net1");
        let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
        view.apply(stamp, &atom, &mut Vec::new()).unwrap();
        let task = view.task(own).unwrap();
        assert_eq!(task.status.state, TaskState::Running);
        let given = task.network.as_deref().unwrap();
        assert_eq!(given.connected[0].aliases, ["db"]);
        assert_eq!(given.all().count(), 1);
    }
}
