//! Tests every RPC in `proto/` against every kind of caller, on a real manager port.
//!
//! The table here says who may call what. An RPC without a row fails the test, and so does a row
//! without an RPC.

mod limits;
mod worker_messages;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::IdGenerator;
use bytes::{Buf, BufMut, Bytes};
use interfaces::store::Store as _;
use pki::{CertificateSubject, ExpectedPeer, NodeKey, NodeTls, RootCa, TlsDialer, wall_now};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Code, Status};
use types::{Node, NodeDescription, NodeRole};

use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{ManagerStatus, NodeSpec, NodeStatus};

use super::*;
use crate::init::InitPlan;

/// Who may call an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    /// Anyone, even without a certificate.
    Everybody,
    /// Every node of the cluster.
    Nodes,
    /// Managers of the cluster.
    Managers,
    /// Managers of the cluster, over the Raft protocol only.
    Raft,
}

/// The access table. Add a row for each new RPC, and consider carefully who needs it.
const RPCS: &[(Access, &str, &[&str])] = &[
    (Access::Everybody, "shoal.v1.Bootstrap", &["GetRoot", "Issue"]),
    (Access::Nodes, "shoal.v1.Certificates", &["Renew"]),
    (
        Access::Nodes,
        "shoal.v1.Dispatcher",
        &[
            "Session",
            "Heartbeats",
            "Managers",
            "FindNetwork",
            "FindVolumeUsers",
            "FindDataHolder",
            "ConnectTask",
            "DisconnectTask",
            "SetGuest",
            "ReportImage",
            "PublishLogs",
        ],
    ),
    (Access::Managers, "shoal.v1.Membership", &["Join", "SetAddress"]),
    (Access::Nodes, "shoal.v1.Membership", &["Leave", "CheckEntry"]),
    (Access::Managers, "shoal.v1.Control", &["ListNodes"]),
    (
        Access::Raft,
        "shoal.raft.v1.Raft",
        &["Append", "Heartbeat", "Vote", "Snapshot", "Transfer", "Check"],
    ),
];

/// Kind of client that makes a call, by its role and certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    /// Without a certificate.
    Nobody,
    Worker,
    Manager,
    /// A demoted node that still has its manager certificate.
    FormerManager,
    /// Like `FormerManager`, but the node has also been removed.
    RemovedManager,
    /// A manager whose certificate has expired.
    ExpiredManager,
    /// A manager of another cluster.
    OtherCluster,
    /// A manager certificate from the cluster's CA that is valid only for server authentication.
    ServerOnly,
    /// A manager certificate from the cluster's CA that is valid only for code signing.
    CodeSigner,
}

const CALLERS: [Caller; 9] = [
    Caller::Nobody,
    Caller::Worker,
    Caller::Manager,
    Caller::FormerManager,
    Caller::RemovedManager,
    Caller::ExpiredManager,
    Caller::OtherCluster,
    Caller::ServerOnly,
    Caller::CodeSigner,
];

/// Result of a call, as the client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The request reached its handler, whatever the response was.
    Handled,
    Rejected(Code),
    /// The connection was rejected.
    NoConnection,
}

/// Returns the result that a call must have, on a connection of the protocol `raft` or on an
/// ordinary one.
fn expected(open: Access, caller: Caller, raft: bool) -> Outcome {
    use Caller as C;
    match (caller, open) {
        (C::ExpiredManager | C::OtherCluster | C::ServerOnly | C::CodeSigner, _) => {
            Outcome::NoConnection
        }
        (_, open) if raft != (open == Access::Raft) => Outcome::Rejected(Code::Unimplemented),
        (_, Access::Everybody) | (C::Manager, _) => Outcome::Handled,
        (C::Nobody, _) => Outcome::Rejected(Code::Unauthenticated),
        (C::Worker | C::FormerManager, Access::Nodes) => Outcome::Handled,
        _ => Outcome::Rejected(Code::PermissionDenied),
    }
}

/// Everything in `proto/`.
fn protocol() -> protox::prost_reflect::prost_types::FileDescriptorSet {
    let protos = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../proto");
    let sources = std::fs::read_dir(protos).unwrap().map(|entry| entry.unwrap().path());
    let sources: Vec<_> = sources.filter(|path| path.extension().is_some()).collect();
    protox::compile(sources, [protos]).unwrap()
}

/// `/service/method` of every RPC in `proto/`.
fn described() -> BTreeSet<String> {
    let files = protocol();
    let mut paths = BTreeSet::new();
    for file in files.file {
        for service in &file.service {
            for method in &service.method {
                paths.insert(format!("/{}.{}/{}", file.package(), service.name(), method.name()));
            }
        }
    }
    paths
}

#[test]
fn the_table_has_every_rpc_of_the_protocol() {
    let row = |(_, service, methods): &(Access, &str, &[&str])| -> Vec<String> {
        methods.iter().map(|method| format!("/{service}/{method}")).collect()
    };
    let rows: BTreeSet<String> = RPCS.iter().flat_map(row).collect();
    assert_eq!(rows, described(), "left: the table of this test; right: proto/");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_rpc_is_open_only_to_the_callers_in_the_table() {
    let cluster = TestManager::start().await;
    let mut wrong = Vec::new();
    for caller in CALLERS {
        for raft in [false, true] {
            let Some(connector) = cluster.connector(caller, raft) else { continue };
            for (open, service, methods) in RPCS {
                for method in *methods {
                    let path = format!("/{service}/{method}");
                    let found = cluster.call(connector.clone(), &path).await;
                    let want = expected(*open, caller, raft);
                    if found != want {
                        wrong.push(format!(
                            "{caller:?} raft={raft} {path}: {found:?}, not {want:?}"
                        ));
                    }
                }
            }
        }
    }
    cluster.part.stop().await;
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A single manager that is the leader, with certificates for all callers.
struct TestManager {
    part: RunningManager,
    address: SocketAddr,
    root: RootCa,
    plan: InitPlan,
    tls: Arc<NodeTls>,
    _folder: tempfile::TempDir,
}

impl TestManager {
    async fn start() -> Self {
        Self::start_with(None).await
    }

    async fn start_with(restored: Option<types::RestoreInfo>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let plan = InitPlan::new(&InitOptions::default(), IdGenerator::new(7), wall_now());
        let mut plan = plan.unwrap();
        plan.cluster.restored = restored;
        let root = RootCa::from_pem(&plan.cluster.ca_certificate, &plan.cluster.ca_key).unwrap();
        let tls =
            issue(&root, plan.node.0, plan.cluster.id.0, pki::CertificateRole::Manager, wall_now());
        let dir = SwarmDir::new(directory.path());
        dir.abandon().unwrap();
        std::fs::create_dir(dir.certificates()).unwrap();
        let address = testkit::ports::reserve().unwrap();
        let part = RunningManager::start(ManagerOptions {
            peer_handler: Arc::new(|_, _| Box::pin(async {})),
            plugins: Default::default(),
            data_dir: directory.path().to_owned(),
            raft_dir: dir.raft(),
            audit_dir: dir.audit(),
            keys: dir.keys(),
            raft_timing: store::RaftTiming::LAN,
            node: plan.node,
            raft_id: plan.raft_id,
            listen: address,
            advertise: address,
            tls: Arc::clone(&tls),
            ids: IdGenerator::new(8),
            conditions: watch::Sender::new(Vec::new()),
            forwarded_handler: Arc::new(|_, _| {
                Box::pin(std::future::ready(http::Response::default()))
            }),
        });
        let part = part.await.unwrap();
        part.store().raft().bootstrap().await.unwrap();
        let mut leadership = part.store().leadership();
        let leads = leadership.wait_for(|now| now.is_leader);
        tokio::time::timeout(Duration::from_secs(30), leads).await.unwrap().unwrap();
        let served = Self { part, address, root, plan, tls, _folder: directory };
        served.fill().await;
        served
    }

    /// Adds the manager, a demoted manager and a removed manager to the store.
    async fn fill(&self) {
        let manager = ManagerStatus { raft_id: self.plan.raft_id, address: "x:1".into() };
        let own = Node { manager: Some(manager), ..node(self.plan.node, NodeRole::Manager) };
        let changes = vec![
            Change::CreateCluster(Box::new(self.plan.cluster.clone())),
            Change::CreateNode(Box::new(own)),
            Change::CreateNode(Box::new(node(WORKER, NodeRole::Worker))),
            Change::CreateNode(Box::new(node(FORMER, NodeRole::Worker))),
            Change::CreateNode(Box::new(node(REMOVED, NodeRole::Worker))),
            Change::RemoveNode(REMOVED),
        ];
        let atoms = vec![ChangeSet { author: ChangeAuthor::Api, changes }];
        let applied = self.part.store().propose(Proposal::new(wall_now(), atoms)).await.unwrap();
        assert_eq!(applied.results, vec![Ok(())]);
    }

    /// Returns `None` if the caller can't request this kind of connection.
    fn connector(&self, caller: Caller, raft: bool) -> Option<TlsDialer> {
        let own = self.plan.cluster.id.0;
        let of = |node: NodeId, role| issue(&self.root, node.0, own, role, wall_now());
        let tls = match caller {
            Caller::Nobody => {
                let pinned = pki::PinnedConnector::new(self.root.digest()).unwrap();
                return (!raft).then(|| pinned.connector());
            }
            Caller::Worker => of(WORKER, pki::CertificateRole::Worker),
            Caller::Manager => Arc::clone(&self.tls),
            Caller::FormerManager => of(FORMER, pki::CertificateRole::Manager),
            Caller::RemovedManager => of(REMOVED, pki::CertificateRole::Manager),
            Caller::ExpiredManager => {
                let started = wall_now() - base::Millis::from_secs(3 * 3_600);
                issue(&self.root, self.plan.node.0, own, pki::CertificateRole::Manager, started)
            }
            Caller::OtherCluster => {
                // The caller trusts this cluster's root, so any rejection comes from the server.
                let key = NodeKey::generate().unwrap();
                let other = RootCa::generate(wall_now()).unwrap();
                let chain = chain(&other, &key, self.plan.node.0, own, wall_now());
                NodeTls::new(&key, &chain, &self.root.certificate_pem()).unwrap()
            }
            Caller::ServerOnly => self.purpose(rcgen::ExtendedKeyUsagePurpose::ServerAuth),
            Caller::CodeSigner => self.purpose(rcgen::ExtendedKeyUsagePurpose::CodeSigning),
        };
        self.shown(&tls, raft)
    }

    fn shown(&self, tls: &Arc<NodeTls>, raft: bool) -> Option<TlsDialer> {
        let protocol: &[u8] = if raft { b"shoal-raft" } else { b"h2" };
        Some(pki::connector_for(tls, ExpectedPeer::default(), protocol).unwrap())
    }

    /// Issues a copy of the manager's certificate with a different key usage.
    fn purpose(&self, purpose: rcgen::ExtendedKeyUsagePurpose) -> Arc<NodeTls> {
        use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
        let key = NodeKey::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let name = &mut params.distinguished_name;
        name.push(DnType::OrganizationName, self.plan.cluster.id.to_string());
        name.push(DnType::OrganizationalUnitName, MANAGER.organizational_unit());
        name.push(DnType::CommonName, self.plan.node.to_string());
        params.extended_key_usages = vec![purpose];
        let issuer = KeyPair::from_pem(self.root.key_pem()).unwrap();
        let issuer = Issuer::from_ca_cert_pem(&self.root.certificate_pem(), issuer).unwrap();
        let own = KeyPair::from_pem(key.pem()).unwrap();
        let chain = params.signed_by(&own, &issuer).unwrap().pem();
        NodeTls::new(&key, &chain, &self.root.certificate_pem()).unwrap()
    }

    /// Sends an empty message, or for Raft a message addressed to this member.
    async fn call(&self, connector: TlsDialer, path: &str) -> Outcome {
        let channel = pki::channel(&self.address.to_string(), connector).unwrap();
        let mut client = tonic::client::Grpc::new(channel);
        if client.ready().await.is_err() {
            return Outcome::NoConnection;
        }
        let has_route = path.contains(".Raft/") && !path.ends_with("/Check");
        let body = if has_route { self.route(path) } else { Bytes::new() };
        let request = tonic::Request::new(futures::stream::iter([body]));
        let path = http::uri::PathAndQuery::try_from(path).unwrap();
        let response = client.streaming(request, path, Raw);
        let response = tokio::time::timeout(Duration::from_secs(20), response).await;
        match response.expect("every call is answered") {
            Ok(_) => Outcome::Handled,
            Err(status) => outcome(&status),
        }
    }

    /// `Route { from, to }`, which is the first field of every message to Raft or of its head.
    fn route(&self, path: &str) -> Bytes {
        let from = self.plan.raft_id;
        let to = self.plan.raft_id;
        let mut route = vec![0x08];
        put_varint(&mut route, from);
        route.push(0x10);
        put_varint(&mut route, to);
        let field = |inner: Vec<u8>| [vec![0x0a, inner.len() as u8], inner].concat();
        let message = field(route);
        if path.ends_with("Snapshot") { field(message).into() } else { message.into() }
    }
}

const MANAGER: pki::CertificateRole = pki::CertificateRole::Manager;
const WORKER: NodeId = node_number(2);
const FORMER: NodeId = node_number(3);
const REMOVED: NodeId = node_number(4);

const fn node_number(number: u128) -> NodeId {
    NodeId(base::Id::from_u128(number).expect("is not zero"))
}

fn outcome(status: &Status) -> Outcome {
    use std::error::Error as _;
    match status.code() {
        // A status sent by the server has no local source error.
        _ if status.source().is_some() => Outcome::NoConnection,
        code @ (Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented) => {
            Outcome::Rejected(code)
        }
        _ => Outcome::Handled,
    }
}

fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

fn chain(
    root: &RootCa,
    key: &NodeKey,
    node: base::Id,
    cluster: base::Id,
    now: base::Timestamp,
) -> String {
    let subject = CertificateSubject { node, role: MANAGER, cluster };
    signed(root, key, &subject, now)
}

fn signed(
    root: &RootCa,
    key: &NodeKey,
    subject: &CertificateSubject,
    now: base::Timestamp,
) -> String {
    let expiry = base::Millis::from_secs(2 * 3_600);
    root.issue(&key.signing_request().unwrap(), subject, expiry, now).unwrap().chain_pem
}

fn issue(
    root: &RootCa,
    node: base::Id,
    cluster: base::Id,
    role: pki::CertificateRole,
    now: base::Timestamp,
) -> Arc<NodeTls> {
    let key = NodeKey::generate().unwrap();
    let chain = signed(root, &key, &CertificateSubject { node, role, cluster }, now);
    NodeTls::new(&key, &chain, &root.certificate_pem()).unwrap()
}

fn node(id: NodeId, role: NodeRole) -> Node {
    Node {
        id,
        meta: types::ObjectMeta::default(),
        spec: NodeSpec { role, ..NodeSpec::default() },
        description: NodeDescription::default(),
        status: NodeStatus::default(),
        role,
        manager: None,
        number: 0,
        certificate_expires: base::Timestamp::ZERO,
        available_since: base::Timestamp::ZERO,
    }
}

/// A codec that passes raw bytes, because the contents don't matter here.
#[derive(Clone, Copy, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
