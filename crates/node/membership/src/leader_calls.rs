//! The RPCs that only the leader serves, and finding the leader.
//!
//! Every call has a deadline. A rejection is returned at once, while an unreachable manager makes
//! the call try the next one.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pki::{JoinToken, NodeKey, NodeTls, PinnedConnector};
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;
use types::{Availability, ErrorCode, Fault, FaultCause};
use wire::status_to_fault;
use wire::v1::bootstrap_client::BootstrapClient;
use wire::v1::certificates_client::CertificatesClient;
use wire::v1::dispatcher_client::DispatcherClient;
use wire::v1::membership_client::MembershipClient;
use wire::v1::{self, IssueResponse};

/// How long a call is retried across all managers.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// The timeout for one call to one manager.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call runs before the other managers are asked who leads.
const HANG_CHECK: Duration = Duration::from_secs(1);
/// How long a joining node repeats a failed connection, in case the manager is just starting.
const FIRST_CONTACT_RETRY: Duration = Duration::from_secs(2);
/// Also covers a host that accepts the connection and then stays silent.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(8);

/// Calls each manager in turn until the leader responds.
pub(crate) async fn call_leader<T, F>(
    addresses: &[String],
    call: impl Fn(String) -> F,
) -> Result<T, Fault>
where
    F: Future<Output = Result<T, Status>>,
{
    let deadline = Instant::now() + RETRY_TIMEOUT;
    let mut last = Fault::new(ErrorCode::Unavailable, "no manager is known");
    loop {
        for address in addresses {
            let mut next = Some(address.clone());
            // Follow a limited number of redirects to the leader.
            for _ in 0..3 {
                let Some(address) = next.take() else { break };
                match tokio::time::timeout(CALL_TIMEOUT, call(address.clone())).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(status)) => {
                        let fault = status_to_fault(&status);
                        if fault.cause == FaultCause::NotLeader && !fault.hint.is_empty() {
                            next = Some(fault.hint.clone());
                        } else if !is_transient(&fault) {
                            return Err(fault);
                        }
                        last = unreachable(&address, &fault);
                    }
                    Err(_) => {
                        let message = format!("manager {address} is not responding");
                        last = Fault::new(ErrorCode::TimedOut, message);
                    }
                }
            }
        }
        if Instant::now() >= deadline {
            return Err(last);
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

fn unreachable(address: &str, fault: &Fault) -> Fault {
    match fault.code {
        ErrorCode::NoQuorum => fault.clone(),
        code => Fault::new(code, format!("manager {address}: {fault}")),
    }
}

fn is_transient(fault: &Fault) -> bool {
    let lost = fault.cause == FaultCause::ConnectionLost;
    lost || matches!(fault.code, ErrorCode::Unavailable | ErrorCode::NoQuorum | ErrorCode::TimedOut)
}

/// Returns the first of these addresses at which a manager of the token's cluster responds. Unlike
/// a call, it doesn't wait out an election, so a wrong address or token fails within seconds.
pub(crate) async fn find_manager(token: &JoinToken, remotes: &[String]) -> Result<String, Fault> {
    let attempts = remotes.iter().map(|address| {
        Box::pin(async move {
            let checked =
                tokio::time::timeout(FIRST_CONTACT_TIMEOUT, check_manager(token, address));
            checked.await.map_err(|_| cannot_connect(address, "it is not responding"))??;
            Ok::<_, Fault>(address.clone())
        })
    });
    futures::future::select_ok(attempts).await.map(|(address, _)| address)
}

async fn check_manager(token: &JoinToken, address: &str) -> Result<(), Fault> {
    let pinned = PinnedConnector::new(token.digest).map_err(|error| internal(error.to_string()))?;
    let deadline = Instant::now() + FIRST_CONTACT_RETRY;
    loop {
        let Err(error) = pinned.connector().open(address).await else { return Ok(()) };
        if let Err(pki::PinError::Refused(mismatch)) = pinned.root_pem() {
            return Err(untrusted_manager(&mismatch));
        }

        if Instant::now() >= deadline {
            return Err(cannot_connect(address, &error.to_string()));
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

fn cannot_connect(address: &str, reason: &str) -> Fault {
    let hint = "check the address and the port (2377 by default), that a manager runs there, and \
                that the port is open";
    Fault::new(ErrorCode::Unavailable, format!("cannot connect to manager {address}: {reason}"))
        .hint(hint)
}

fn untrusted_manager(mismatch: &pki::PeerMismatch) -> Fault {
    match mismatch {
        pki::PeerMismatch::Clock(_) => {
            Fault::new(ErrorCode::FailedPrecondition, mismatch.to_string())
                .hint("check the clocks of this host and the manager")
        }
        _ => Fault::invalid("--token", mismatch.to_string())
            .hint("get a token from a manager of the right cluster: shoal swarm join-token worker"),
    }
}

/// Requests a certificate for a new node with a join token. The response has all CAs that
/// the node should trust, and comes from a manager of the CA that the token pins.
pub(crate) async fn issue(
    token: &JoinToken,
    remotes: &[String],
    key: &NodeKey,
    availability: Availability,
    hostname: &str,
) -> Result<IssueResponse, Fault> {
    let csr = key.signing_request().map_err(|error| internal(error.to_string()))?;
    let request = v1::IssueRequest {
        csr,
        token: token.text().to_string(),
        availability: availability as i32,
        hostname: hostname.to_owned(),
    };
    let mut issued = call_pinned(token, remotes, |channel| {
        let request = request.clone();
        async move { BootstrapClient::new(channel).issue(request).await }
    })
    .await?;
    if issued.managers.is_empty() {
        issued.managers = remotes.to_vec();
    }
    Ok(issued)
}

/// Returns the UDP ports that must be free on every node of the token's cluster.
pub(crate) async fn udp_ports(token: &JoinToken, remotes: &[String]) -> Result<Vec<u16>, Fault> {
    let response = call_pinned(token, remotes, |channel| async move {
        BootstrapClient::new(channel).get_root(v1::GetRootRequest {}).await
    })
    .await?;
    let ports = response.udp_ports.iter().map(|port| u16::try_from(*port));
    ports
        .collect::<Result<_, _>>()
        .map_err(|_| internal("the manager sent invalid ports".to_owned()))
}

/// Calls managers that present the root certificate pinned by the token.
async fn call_pinned<T, F>(
    token: &JoinToken,
    remotes: &[String],
    call: impl Fn(Channel) -> F,
) -> Result<T, Fault>
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    let pinned = PinnedConnector::new(token.digest).map_err(|error| internal(error.to_string()))?;
    let result = call_leader(remotes, |address| {
        let called = dial(&address, pinned.connector()).map(&call);
        let detours = pinned.detours.clone();
        async move {
            let response = called?.await.map(tonic::Response::into_inner);
            let fault = response.as_ref().err().map(status_to_fault);
            if let Some(redirect) = fault.filter(|fault| fault.cause == FaultCause::NotLeader) {
                detours.add(&redirect.hint, &address);
            }
            response
        }
    })
    .await;
    match (result, pinned.root_pem()) {
        (Ok(response), Ok(_)) => Ok(response),
        (Err(_), Err(pki::PinError::Refused(mismatch))) => Err(untrusted_manager(&mismatch)),
        (Err(fault), _) => Err(fault),
        (Ok(_), Err(error)) => Err(internal(error.to_string())),
    }
}

fn internal(error: String) -> Fault {
    Fault::new(ErrorCode::Internal, error)
}

fn dial(address: &str, connector: pki::TlsDialer) -> Result<Channel, Status> {
    pki::channel(address, connector)
        .map_err(|error| wire::fault_to_status(&Fault::invalid("HOST:PORT", error.to_string())))
}

fn own_channel(address: &str, tls: &Arc<NodeTls>) -> Result<Channel, Status> {
    let connector = pki::connector(tls, pki::ExpectedPeer::default())
        .map_err(|error| Status::internal(error.to_string()))?;
    dial(address, connector)
}

/// Calls the leader with this node's certificate.
async fn call_as_member<T, F>(
    tls: &Arc<NodeTls>,
    managers: &[String],
    call: impl Fn(Channel) -> F,
) -> Result<T, Fault>
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    call_leader(managers, |address| {
        let called = own_channel(&address, tls).map(&call);
        async move {
            let called = called?;
            tokio::select! {
                biased;
                response = called => response.map(tonic::Response::into_inner),
                leader = bypass_if_hung(tls, managers, &address) => {
                    Err(wire::fault_to_status(&manager::not_leader(Some(&leader))))
                }
            }
        }
    })
    .await
}

/// Returns another leader once the manager at `address` seems to hang. A manager that is merely
/// working on a slow call still responds to a question.
fn bypass_if_hung<'a>(
    tls: &'a Arc<NodeTls>,
    managers: &'a [String],
    address: &'a str,
) -> BoxFuture<'a, String> {
    Box::pin(async move {
        let others: Vec<String> = managers.iter().filter(|it| *it != address).cloned().collect();
        loop {
            tokio::time::sleep(HANG_CHECK).await;
            if !others.is_empty()
                && tokio::time::timeout(HANG_CHECK, managers_at(tls, address)).await.is_err()
                && let Some(leader) = find_leader(tls, &others).await.filter(|it| it != address)
            {
                return leader;
            }
        }
    })
}

/// Requests a new certificate for this node, with its desired role.
pub(crate) async fn renew(
    tls: &Arc<NodeTls>,
    managers: &[String],
    key: &NodeKey,
) -> Result<IssueResponse, Fault> {
    let csr = &key.signing_request().map_err(|error| internal(error.to_string()))?;
    call_as_member(tls, managers, |channel| async move {
        CertificatesClient::new(channel).renew(v1::RenewRequest { csr: csr.clone() }).await
    })
    .await
}

/// What a new node offers and has found, so that the leader can check that they reach each other.
#[derive(Clone, Copy, Default)]
pub(crate) struct JoinTrial {
    pub secret: Option<u128>,
    pub misses_leader: bool,
}

/// Returns `true` if a manager answers at this address within `limit`, without a detour.
pub(crate) async fn reaches_directly(tls: &Arc<NodeTls>, address: &str, limit: Duration) -> bool {
    let Ok(dialer) = pki::connector(tls, pki::ExpectedPeer::default()) else { return false };
    matches!(tokio::time::timeout(limit, dialer.open_for_datagrams(address)).await, Ok(Ok(_)))
}

/// Returns the address that the leader advertises, as the first manager to respond knows it. Later
/// calls can reach the leader through that manager.
pub(crate) async fn find_leader(tls: &Arc<NodeTls>, managers: &[String]) -> Option<String> {
    if managers.is_empty() {
        return None;
    }
    let asked = managers.iter().map(|via| {
        Box::pin(
            async move { leader_at(tls, via, peers::trial::DIAL_TIME).await.map(|it| (it, via)) },
        )
    });
    let ((leader, via), _) = futures::future::select_ok(asked).await.ok()?;
    tls.detours().add(&leader, via);
    Some(leader)
}

/// Requests a Raft ID so that this node can join the managers.
pub(crate) async fn join_managers(
    tls: &Arc<NodeTls>,
    managers: &[String],
    own_address: &str,
    trial: JoinTrial,
) -> Result<u64, Fault> {
    call_as_member(tls, managers, |channel| async move {
        let format_level = types::limits::FORMAT_LEVEL;
        let request = v1::MembershipJoinRequest {
            misses_leader: trial.misses_leader,
            trial_secret: trial
                .secret
                .map(|it| it.to_be_bytes().to_vec().into())
                .unwrap_or_default(),
            address: own_address.to_owned(),
            format_level,
        };
        MembershipClient::new(channel).join(request).await
    })
    .await
    .map(|joined| joined.raft_id)
}

/// Has the leader remove this node from Raft or, if it is a worker, mark it as down. This is best
/// effort, because a node must be able to leave while the managers are down.
pub(crate) async fn leave(tls: &Arc<NodeTls>, managers: &[String], limit: Duration) {
    if managers.is_empty() {
        return;
    }

    let call = call_as_member(tls, managers, |channel| async move {
        MembershipClient::new(channel).leave(v1::MembershipLeaveRequest {}).await
    });
    let outcome = tokio::time::timeout(limit, call).await;
    tracing::debug!(?outcome, "reported to the leader that this node is leaving");
}

/// Asks the leader to change this manager's address.
pub(crate) async fn set_address(
    tls: &Arc<NodeTls>,
    managers: &[String],
    raft_id: u64,
    address: &str,
) -> Result<(), Fault> {
    call_as_member(tls, managers, |channel| async move {
        let request = v1::SetAddressRequest { raft_id, address: address.to_owned() };
        MembershipClient::new(channel).set_address(request).await
    })
    .await
    .map(drop)
}

/// Succeeds if the leader has this entry, and so all that precede it.
pub(crate) async fn check_entry(
    tls: &Arc<NodeTls>,
    managers: &[String],
    entry: store::LastChange,
) -> Result<(), Fault> {
    call_as_member(tls, managers, |channel| async move {
        let digest = entry.digest.to_vec().into();
        let request = v1::CheckEntryRequest { index: entry.index, digest };
        MembershipClient::new(channel).check_entry(request).await
    })
    .await
    .map(drop)
}

/// Tells the leader that this host is a rejected copy, trying each manager once.
pub(crate) async fn report_copy(tls: &Arc<NodeTls>, managers: &[String], limit: Duration) {
    for address in managers {
        let Ok(leader) = leader_at(tls, address, limit).await else { continue };
        let Ok(channel) = own_channel(&leader, tls) else { continue };
        let mut client = DispatcherClient::new(channel);
        let _ = tokio::time::timeout(limit, client.managers(v1::ManagersRequest { is_copy: true }))
            .await;
        return;
    }
}

/// Looks up a network on the leader.
pub(crate) async fn find_network(
    tls: &Arc<NodeTls>,
    managers: &[String],
    text: &str,
) -> Result<v1::FoundNetwork, Fault> {
    call_as_member(tls, managers, |channel| async move {
        let request = v1::FindNetworkRequest { r#ref: text.to_owned() };
        DispatcherClient::new(channel).find_network(request).await
    })
    .await
}

pub(crate) async fn find_data_holder(
    tls: &Arc<NodeTls>,
    managers: &[String],
    request: &v1::StartingWriters,
) -> Result<v1::FoundDataHolder, Fault> {
    call_as_member(tls, managers, |channel| async move {
        DispatcherClient::new(channel).find_data_holder(request.clone()).await
    })
    .await
}

pub(crate) async fn find_volume_users(
    tls: &Arc<NodeTls>,
    managers: &[String],
    request: &v1::VolumeUsers,
) -> Result<v1::VolumeUsers, Fault> {
    call_as_member(tls, managers, |channel| async move {
        DispatcherClient::new(channel).find_volume_users(request.clone()).await
    })
    .await
}

/// Asks the leader to connect one of this node's tasks to a cluster network.
pub(crate) async fn connect_task(
    tls: &Arc<NodeTls>,
    managers: &[String],
    request: &v1::ConnectTaskRequest,
) -> Result<v1::ConnectTaskResponse, Fault> {
    call_as_member(tls, managers, |channel| async move {
        DispatcherClient::new(channel).connect_task(request.clone()).await
    })
    .await
}

/// Has a task of this node disconnected from a cluster network.
pub(crate) async fn disconnect_task(
    tls: &Arc<NodeTls>,
    managers: &[String],
    request: &v1::DisconnectTaskRequest,
) -> Result<(), Fault> {
    call_as_member(tls, managers, |channel| async move {
        DispatcherClient::new(channel).disconnect_task(request.clone()).await
    })
    .await
    .map(drop)
}

/// Attaches a standalone container on this node to exactly the requested networks.
pub(crate) async fn set_external_endpoint(
    tls: &Arc<NodeTls>,
    managers: &[String],
    request: &v1::Guest,
) -> Result<v1::Guest, Fault> {
    call_as_member(tls, managers, |channel| async move {
        DispatcherClient::new(channel).set_guest(request.clone()).await
    })
    .await
}

/// Reports the state of an image on this node to the leader.
pub(crate) async fn report_image(
    tls: &Arc<NodeTls>,
    managers: &[String],
    report: &v1::ImageReport,
) -> Result<(), Fault> {
    call_as_member(tls, managers, |channel| async move {
        DispatcherClient::new(channel).report_image(report.clone()).await
    })
    .await
    .map(drop)
}

/// How long to wait for a manager to name the leader. A lost manager uses all of this time.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks one manager for the addresses of the leader and the managers. It has no timeout.
pub(crate) async fn managers_at(
    tls: &Arc<NodeTls>,
    address: &str,
) -> Result<v1::ManagersResponse, Fault> {
    let requested = async {
        DispatcherClient::new(own_channel(address, tls)?)
            .managers(v1::ManagersRequest::default())
            .await
    };
    requested.await.map(tonic::Response::into_inner).map_err(|status| status_to_fault(&status))
}

/// Asks the manager at this address who the leader is, without retrying.
pub(crate) async fn leader_at(
    tls: &Arc<NodeTls>,
    address: &str,
    limit: Duration,
) -> Result<String, String> {
    let response = tokio::time::timeout(limit, managers_at(tls, address)).await;
    let response = response.map_err(|_| "it is not responding")?;
    let leader = response.map_err(|fault| fault.message)?.leader;
    if leader.is_empty() { Err("it has no leader".to_owned()) } else { Ok(leader) }
}
