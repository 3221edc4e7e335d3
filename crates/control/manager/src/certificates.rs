//! The `Bootstrap`, `Certificates` and `Membership` gRPC services, which issue node certificates
//! and let managers join.
//!
//! A certificate's role is always the one in the store, whatever the node asks for.

use std::str::FromStr;
use std::sync::Arc;

use base::{Id, IdGenerator};
use interfaces::store::{ProposeError, Store};
use interfaces::{AnyClock, AnyStore, Clock};
use parking_lot::Mutex;
use pki::{AllowedRoles, JoinToken};
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use tonic::{Request, Response, Status};
use types::{
    Availability, ErrorCode, Fault, FaultCause, ManagerStatus, Node, NodeDescription, NodeId,
    NodeRole, NodeSpec, NodeState, NodeStatus,
};
use wire::fault_to_status;
use wire::v1::bootstrap_server::Bootstrap;
use wire::v1::certificates_server::Certificates;
use wire::v1::membership_server::Membership;
use wire::v1::{self};

use crate::api::cluster_record;
use crate::authorize::{authorize_node, removed_error};
use crate::ca::{CertificateSigner, SignedCertificate};
use crate::leader::{not_leader, proposal_fault};
use crate::membership::wait_until_demoted;

/// Bytes of a host name that a joining node may bring.
const HOSTNAME_BYTES_MAX: usize = 255;

/// The certificate services of one manager.
#[derive(Clone)]
pub struct CertificateApi {
    store: AnyStore,
    clock: AnyClock,
    ids: Arc<Mutex<IdGenerator>>,
    tls: Arc<pki::NodeTls>,
    signer: Arc<CertificateSigner>,
}

impl CertificateApi {
    pub fn new(
        store: AnyStore,
        clock: AnyClock,
        ids: IdGenerator,
        tls: Arc<pki::NodeTls>,
        signer: Arc<CertificateSigner>,
    ) -> Self {
        Self { store, clock, ids: Arc::new(Mutex::new(ids)), tls, signer }
    }

    fn new_id(&self) -> Id {
        self.ids.lock().generate()
    }

    fn check_leads(&self) -> Result<(), Fault> {
        let leadership = self.store.leadership().borrow().clone();
        match leadership.is_leader {
            true => Ok(()),
            false if leadership.awaits_upgrade => Err(proposal_fault(&ProposeError::AwaitsUpgrade)),
            false => Err(not_leader(leadership.leader.map(|(_, address)| address).as_deref())),
        }
    }

    async fn write(&self, author: ChangeAuthor, change: Change) -> Result<(), Fault> {
        let atoms = vec![ChangeSet::one(author, change)];
        let proposal = Proposal::new(self.clock.now(), atoms);
        crate::proposals::dry_run(self.store.snapshot(), &proposal);
        let applied = self.store.propose(proposal).await.map_err(|error| proposal_fault(&error))?;
        match applied.results.into_iter().next() {
            Some(Err(rejection)) => Err(rejection.to_fault()),
            _ => Ok(()),
        }
    }

    /// Signs for a node with the role that it is to have.
    async fn sign(
        &self,
        csr: &str,
        node: NodeId,
        role: NodeRole,
    ) -> Result<SignedCertificate, Fault> {
        let view = self.store.snapshot();
        let signed = self.signer.sign(&view, csr, (node, role), self.clock.now()).await?;

        // An external CA can take seconds, in which a rotation may have moved on.
        if cluster_record(&self.store.snapshot())?.trust != cluster_record(&view)?.trust {
            return Err(Fault::new(ErrorCode::Unavailable, "the cluster's CA has just changed"));
        }
        Ok(signed)
    }

    async fn issue_new(&self, request: v1::IssueRequest) -> Result<v1::IssueResponse, Fault> {
        let token = JoinToken::from_str(&request.token)
            .map_err(|error| Fault::invalid("--token", error.to_string()))?;
        self.check_leads()?;
        if request.hostname.len() > HOSTNAME_BYTES_MAX {
            let message = format!("must be at most {HOSTNAME_BYTES_MAX} bytes");
            return Err(Fault::invalid("hostname", message));
        }
        let availability = match request.availability {
            0 | 1 => Availability::Active,
            2 => Availability::Pause,
            3 => Availability::Drain,
            _ => return Err(Fault::invalid("--availability", "is unknown")),
        };
        let role = self.role_of(&token)?;
        let id = NodeId(self.new_id());
        let SignedCertificate { response: mut issued, expires } =
            self.sign(&request.csr, id, role).await?;
        issued.warnings.extend(namesake_warning(&self.store.snapshot(), &request.hostname));
        let node = Node {
            id,
            meta: types::ObjectMeta::default(),
            spec: NodeSpec { role, availability, ..NodeSpec::default() },
            description: NodeDescription {
                hostname: request.hostname,
                ..NodeDescription::default()
            },
            status: NodeStatus::default(),
            role,
            manager: None,
            number: 0,
            certificate_expires: expires,
            available_since: base::Timestamp::ZERO,
        };
        self.write(ChangeAuthor::Api, Change::CreateNode(Box::new(node))).await?;
        tracing::info!(node.id = %id, role = role.name(), "node joined");
        Ok(issued)
    }

    /// Readmits, as a worker, a node that joined after the restored backup was written.
    pub(crate) async fn readmit(&self, identity: &pki::NodeIdentity) -> Result<(), Fault> {
        let view = self.store.snapshot();
        let id = NodeId(identity.node);
        // The backup can't distinguish such a node from one that joined and was then removed.
        let is_recent =
            view.restore_info().is_some_and(|restored| restored.is_recent(self.clock.now()));
        if !is_recent || view.node(id).is_some() || self.check_leads().is_err() {
            return Ok(());
        }
        let node = Node::new(id, NodeRole::Worker, identity.not_after);
        self.write(ChangeAuthor::Api, Change::CreateNode(Box::new(node))).await
    }

    /// Returns the role that a token grants, comparing in constant time.
    fn role_of(&self, token: &JoinToken) -> Result<NodeRole, Fault> {
        let view = self.store.snapshot();
        let cluster = cluster_record(&view)?;
        let same = |text: &str| JoinToken::from_str(text).is_ok_and(|known| known == *token);
        match (same(&cluster.worker_token), same(&cluster.manager_token)) {
            (_, true) => Ok(NodeRole::Manager),
            (true, false) => Ok(NodeRole::Worker),
            (false, false) => Err(Fault {
                code: ErrorCode::PermissionDenied,
                ..Fault::invalid("--token", "A valid join token is necessary to join this cluster")
                    .hint("to get one, run this on a manager: shoal swarm join-token worker")
            }),
        }
    }

    async fn renew_for(&self, node: NodeId, csr: &str) -> Result<v1::IssueResponse, Fault> {
        self.check_leads()?;
        let view = self.store.snapshot();
        let known = view.node(node).ok_or_else(|| removed_error(node))?;
        let SignedCertificate { response: issued, expires } =
            self.sign(csr, node, known.role).await?;
        self.write(ChangeAuthor::Cluster, Change::SetNodeCertificate { id: node, expires }).await?;
        Ok(issued)
    }

    async fn join_managers(
        &self,
        node: NodeId,
        request: v1::MembershipJoinRequest,
    ) -> Result<u64, Fault> {
        let v1::MembershipJoinRequest { address, format_level, trial_secret, misses_leader } =
            request;
        self.check_leads()?;
        let Ok(parsed) = address.parse() else {
            return Err(Fault::invalid("--advertise-addr", "must be an address and a port"));
        };
        let view = self.store.snapshot();
        let known = view.node(node).ok_or_else(|| removed_error(node))?;
        cluster::check_format_level(&view, known, format_level)?;
        if known.spec.role != NodeRole::Manager {
            let message = "this node does not have the manager role: promote it first";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message));
        }
        if let Ok(secret) = trial_secret[..].try_into().map(u128::from_be_bytes) {
            let tried = match misses_leader {
                true => Err(self.unreachable_leader(known.hostname())),
                false => peers::trial::dial(known.hostname(), parsed, secret).await,
            };
            // A rejected node deletes its certificate, so its record could only ever be down.
            if tried.is_err() && known.status.address.is_empty() && known.manager.is_none() {
                self.write(ChangeAuthor::Api, Change::RemoveNode(node)).await?;
            }
            tried?;
        }
        // 63 random bits, so that it is never reused and differs from the node ID.
        let raft_id = (self.new_id().as_u128() as u64 >> 1).max(1);
        let manager = Some(ManagerStatus { raft_id, address });
        self.write(ChangeAuthor::Cluster, Change::SetNodeManager { id: node, manager }).await?;
        Ok(raft_id)
    }

    fn unreachable_leader(&self, name: &str) -> Fault {
        let leader = self.store.leadership().borrow().leader.clone();
        let address = leader.map(|(_, address)| address).unwrap_or_default();
        let message =
            format!("{name} cannot be a manager: it cannot reach the leader at {address}");
        let hint = "join it as a worker, or give the leader an address that all managers reach \
                    with `shoal swarm set-address`";
        Fault::new(ErrorCode::FailedPrecondition, message)
            .hint(hint)
            .cause(FaultCause::ManagerUnreachable)
    }

    /// Changes a manager's address in Raft and in its record. It fails with `NotFound` if the node
    /// is not that Raft member.
    async fn set_manager_address(
        &self,
        node: NodeId,
        request: v1::SetAddressRequest,
    ) -> Result<(), Fault> {
        let v1::SetAddressRequest { raft_id, address } = request;
        self.check_leads()?;
        if address.parse::<std::net::SocketAddr>().is_err() {
            return Err(Fault::invalid("ADDRESS", "must be an address and a port"));
        }
        let view = self.store.snapshot();
        let known = view.node(node).and_then(|known| known.manager.as_ref());
        let Some(known) = known.filter(|known| known.raft_id == raft_id) else {
            return Err(Fault::new(ErrorCode::NotFound, "this node is not a Raft member"));
        };
        if known.address == address {
            return Ok(());
        }
        self.check_reachable(node, &address).await?;
        // The record comes last, because the node repeats its request until that has changed.
        let added = self.store.add_learner(raft_id, node, address.clone()).await;
        added.map_err(|error| proposal_fault(&error))?;
        tracing::info!(node.id = %node, from = known.address, to = address, "a manager has moved");
        let manager = Some(ManagerStatus { raft_id, address });
        self.write(ChangeAuthor::Cluster, Change::SetNodeManager { id: node, manager }).await
    }

    /// Checks that this node's manager, and no other, answers at the address.
    async fn check_reachable(&self, node: NodeId, address: &str) -> Result<(), Fault> {
        let dialer = pki::connector(&self.tls, pki::ExpectedPeer { node: Some(node.0) });
        let dialer = dialer.map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
        dialer.open(address).await.map(drop).map_err(|error| {
            let message = format!("the leader cannot reach this manager at {address}: {error}");
            Fault::new(ErrorCode::FailedPrecondition, message)
                .hint("choose an address that the other managers can reach, and check the firewall")
        })
    }

    /// Only the leader may confirm an entry. Two managers that are both being demoted would
    /// otherwise each rely on the other's log.
    fn check_has_entry(&self, entry: &v1::CheckEntryRequest) -> Result<(), Fault> {
        self.check_leads()?;
        match self.store.entry_digest(entry.index) {
            Some(digest) if digest[..] == entry.digest[..] => Ok(()),
            _ => Err(Fault::new(ErrorCode::NotFound, "the leader doesn't have this log entry")),
        }
    }

    /// A manager calls this to leave Raft, and every node calls it once its tasks have stopped.
    async fn leave_cluster(&self, node: NodeId) -> Result<(), Fault> {
        self.check_leads()?;
        let view = self.store.snapshot();
        let known = view.node(node).ok_or_else(|| removed_error(node))?;
        if known.spec.role == NodeRole::Manager || known.manager.is_some() {
            return self.leave_managers(&view, known).await;
        }

        // Otherwise the node would get new tasks until its heartbeats time out.
        let status = NodeStatus {
            state: NodeState::Down,
            message: "left the swarm".to_owned(),
            ..known.status.clone()
        };
        self.write(ChangeAuthor::Dispatch, Change::SetNodeStatus { id: node, status }).await
    }

    async fn leave_managers(&self, view: &Snapshot, known: &Node) -> Result<(), Fault> {
        let node = known.id;
        if known.spec.role == NodeRole::Manager {
            cluster::check_demotion(view, known, &self.store.members())?;
            let spec = NodeSpec { role: NodeRole::Worker, ..known.spec.clone() };
            let change = Change::UpdateNode { id: node, expect: known.meta.spec_version, spec };
            self.write(ChangeAuthor::Api, change).await?;
        }

        if !wait_until_demoted(&self.store, &self.clock, node).await {
            let message = "this node has not been removed from the Raft members yet";
            return Err(Fault::new(ErrorCode::TimedOut, message));
        }
        // A leader that leaves has only handed over so far. Its successor may need its vote to
        // remove it, so the caller must wait for the successor's response.
        self.check_leads()?;

        // A node whose join has failed never had a session, and will join again under a new ID.
        if known.status.address.is_empty() {
            self.write(ChangeAuthor::Api, Change::RemoveNode(node)).await?;
        }
        Ok(())
    }
}

/// Warns that a joining node's host name is taken, which makes the name ambiguous.
fn namesake_warning(view: &Snapshot, hostname: &str) -> Option<String> {
    let other = view.nodes().find(|node| !hostname.is_empty() && node.hostname() == hostname)?;
    let id = other.id;
    let demote =
        if other.manager.is_some() { format!("shoal node demote {id} && ") } else { String::new() };
    Some(format!(
        "the swarm already has a node named {hostname} (ID {id}, {}). If this host replaces it, \
         run this on a manager: {demote}shoal node rm --force {id}",
        other.status.state.name()
    ))
}

fn to_response<T>(result: Result<T, Fault>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|fault| fault_to_status(&fault))
}

#[tonic::async_trait]
impl Bootstrap for CertificateApi {
    async fn get_root(
        &self,
        _: Request<v1::GetRootRequest>,
    ) -> Result<Response<v1::GetRootResponse>, Status> {
        let view = self.store.snapshot();
        to_response(cluster_record(&view).map(|cluster| {
            let path = match cluster.data_path_port {
                0 => u32::from(types::limits::DATA_PATH_PORT_DEFAULT),
                port => port,
            };
            let encryption = cluster.encryption_ports.map(u32::from);
            let udp_ports = std::iter::once(path).chain(encryption).collect();
            v1::GetRootResponse { certificate: cluster.ca_certificate.clone(), udp_ports }
        }))
    }

    async fn issue(
        &self,
        request: Request<v1::IssueRequest>,
    ) -> Result<Response<v1::IssueResponse>, Status> {
        to_response(self.issue_new(request.into_inner()).await)
    }
}

#[tonic::async_trait]
impl Certificates for CertificateApi {
    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::IssueResponse>, Status> {
        let node = authorize_node(&self.store, &request, AllowedRoles::AnyNode, self.clock.now())?;
        to_response(self.renew_for(node, &request.into_inner().csr).await)
    }
}

#[tonic::async_trait]
impl Membership for CertificateApi {
    async fn join(
        &self,
        request: Request<v1::MembershipJoinRequest>,
    ) -> Result<Response<v1::MembershipJoinResponse>, Status> {
        let node = authorize_node(&self.store, &request, AllowedRoles::Manager, self.clock.now())?;
        let raft_id = self.join_managers(node, request.into_inner()).await;
        to_response(raft_id.map(|raft_id| v1::MembershipJoinResponse { raft_id }))
    }

    async fn set_address(
        &self,
        request: Request<v1::SetAddressRequest>,
    ) -> Result<Response<v1::Empty>, Status> {
        let node = authorize_node(&self.store, &request, AllowedRoles::Manager, self.clock.now())?;
        to_response(
            self.set_manager_address(node, request.into_inner()).await.map(|()| v1::Empty {}),
        )
    }

    async fn check_entry(
        &self,
        request: Request<v1::CheckEntryRequest>,
    ) -> Result<Response<v1::Empty>, Status> {
        authorize_node(&self.store, &request, AllowedRoles::AnyNode, self.clock.now())?;
        to_response(self.check_has_entry(request.get_ref()).map(|()| v1::Empty {}))
    }

    async fn leave(
        &self,
        request: Request<v1::MembershipLeaveRequest>,
    ) -> Result<Response<v1::MembershipLeaveResponse>, Status> {
        let node = authorize_node(&self.store, &request, AllowedRoles::AnyNode, self.clock.now())?;
        to_response(self.leave_cluster(node).await.map(|()| v1::MembershipLeaveResponse {}))
    }
}
