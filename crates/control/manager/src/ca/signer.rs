//! Signs node certificates, with the CA's key or through the external CA.
//!
//! A certificate from an external CA is checked before a node gets it, because a node that
//! installed a wrong one would be locked out.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::{Id, Millis, Timestamp};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pki::{CertificateRole, CertificateSubject, IssuedCertificate, NodeKey, NodeTls, RootCa};
use state::Snapshot;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};
use types::{Cluster, ErrorCode, Fault, NodeId, NodeRole};
use wire::v1;

use super::{SigningCa, cfssl, internal};
use crate::api::cluster_record;
use crate::dispatcher_addresses;

/// How long one external CA may take, as in Swarm.
const URL_TIMEOUT: Duration = Duration::from_secs(5);
/// For all external CAs together. A node waits 10 s for the leader's response.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(8);
/// The concurrent requests for workers. In a rotation, all nodes renew at once.
const WORKER_REQUESTS_MAX: usize = 16;
/// Longer than the pause between the renewal attempts of a connected node.
const FAILURE_MEMORY: Duration = Duration::from_secs(180);

/// Signs for one manager.
pub struct CertificateSigner {
    /// Presented to external CAs. A manager that is being restored has no certificate yet.
    tls: Option<Arc<NodeTls>>,
    worker_requests: Semaphore,
    /// The URL to try first. It moves past each one that fails.
    first_url: AtomicUsize,
    last_failure: Mutex<Option<SigningFailure>>,
}

pub struct SignedCertificate {
    pub response: v1::IssueResponse,
    pub expires: Timestamp,
}

struct SigningFailure {
    at: Instant,
    urls: Vec<String>,
    message: String,
}

/// What a certificate is to say.
struct SigningRequest<'a> {
    csr: &'a str,
    subject: CertificateSubject,
    /// Only applies if this manager signs.
    expiry: Millis,
    now: Timestamp,
}

impl CertificateSigner {
    #[must_use]
    pub fn new(tls: Option<Arc<NodeTls>>) -> Self {
        Self {
            tls,
            worker_requests: Semaphore::new(WORKER_REQUESTS_MAX),
            first_url: AtomicUsize::new(0),
            last_failure: Mutex::new(None),
        }
    }

    /// Signs for a node, with the role that it is to have.
    pub(crate) async fn sign(
        &self,
        view: &Snapshot,
        csr: &str,
        node: (NodeId, NodeRole),
        now: Timestamp,
    ) -> Result<SignedCertificate, Fault> {
        let ca = SigningCa::from_cluster(cluster_record(view)?)?;
        pki::ca::check_request(csr).map_err(|error| Fault::invalid("csr", error.to_string()))?;

        let signed = self.sign_with(&ca, view, csr, node, now).await;
        *self.last_failure.lock() =
            signed.as_ref().err().filter(|_| ca.is_external()).map(|fault| {
                tracing::warn!(%fault, "cannot get a node certificate");
                SigningFailure { at: Instant::now(), urls: ca.urls, message: fault.message.clone() }
            });
        signed
    }

    /// Signs for a manager that no other accepts, because it is being restored or its certificate
    /// has expired. It prefers the CA's key, which is `key` if the cluster doesn't have it.
    pub fn sign_for_itself<'a>(
        &'a self,
        view: &'a Snapshot,
        (csr, key): (&'a str, Option<&'a str>),
        node: (NodeId, NodeRole),
        now: Timestamp,
    ) -> BoxFuture<'a, Result<SignedCertificate, Fault>> {
        Box::pin(async move {
            let mut ca = SigningCa::from_cluster(cluster_record(view)?)?;
            if let Some(key) = key {
                RootCa::from_pem(&ca.certificate.pem(), key)
                    .map_err(|error| Fault::invalid("--ca-key", error.to_string()))?;
                key.clone_into(&mut ca.key.0);
            }
            if !ca.key.0.is_empty() {
                ca.urls.clear();
            }
            self.sign_with(&ca, view, csr, node, now).await
        })
    }

    /// Has `ca` sign a certificate for each role, to find out whether nodes could use it. The keys
    /// of those certificates are discarded.
    pub(crate) async fn try_out(
        &self,
        ca: &SigningCa,
        cluster: &Cluster,
        node: Id,
        now: Timestamp,
    ) -> Result<(), Fault> {
        for role in [CertificateRole::Manager, CertificateRole::Worker] {
            let csr = NodeKey::generate().and_then(|key| key.signing_request());
            let csr = &csr.map_err(|error| internal(error.into()))?;
            let subject = CertificateSubject { node, role, cluster: cluster.id.0 };
            let request =
                SigningRequest { csr, subject, expiry: cluster.spec.certificate_expiry, now };

            let issued = self.issue(ca, &cluster.ca_certificate, &request).await?;
            ca.certificate.check_issued(&issued.chain_pem, csr, &subject, now).map_err(
                |error| {
                    let error = base::chain(&error);
                    Fault::invalid(
                        "--ca-cert",
                        format!("nodes would reject its certificate: {error}"),
                    )
                },
            )?;
        }
        Ok(())
    }

    /// Returns why the cluster's external CA has recently failed, unless it has signed since.
    pub(crate) fn recent_failure(&self, ca: &SigningCa) -> Option<String> {
        let failure = self.last_failure.lock();
        let is_current =
            |it: &&SigningFailure| it.urls == ca.urls && it.at.elapsed() < FAILURE_MEMORY;
        failure.as_ref().filter(is_current).map(|it| it.message.clone())
    }

    /// Returns the lifetime of this manager's own certificate.
    pub(crate) fn own_lifetime(&self) -> Option<Millis> {
        let identity = self.tls.as_ref()?.identity();
        Some(identity.not_after.since(identity.not_before))
    }

    async fn sign_with(
        &self,
        ca: &SigningCa,
        view: &Snapshot,
        csr: &str,
        (node, role): (NodeId, NodeRole),
        now: Timestamp,
    ) -> Result<SignedCertificate, Fault> {
        let cluster = cluster_record(view)?;
        let certificate_role = match role {
            NodeRole::Manager => CertificateRole::Manager,
            NodeRole::Worker => CertificateRole::Worker,
        };
        let subject =
            CertificateSubject { node: node.0, role: certificate_role, cluster: cluster.id.0 };
        let request = SigningRequest { csr, subject, expiry: cluster.spec.certificate_expiry, now };
        let issued = self.issue(ca, &cluster.ca_certificate, &request).await?;

        let cross_signed = cluster.ca_rotation.as_ref().map_or("", |next| &next.cross_signed);
        let response = v1::IssueResponse {
            node_id: wire::id_bytes(node.0),
            cluster_id: wire::id_bytes(cluster.id.0),
            certificate: issued.chain_pem + cross_signed,
            root: cluster.trusted_cas(),
            role: role as i32,
            managers: dispatcher_addresses(view),
            warnings: Vec::new(),
        };
        Ok(SignedCertificate { response, expires: issued.identity.not_after })
    }

    async fn issue(
        &self,
        ca: &SigningCa,
        current_ca: &str,
        request: &SigningRequest<'_>,
    ) -> Result<IssuedCertificate, Fault> {
        if ca.is_external() {
            return Box::pin(self.ask_servers(ca, current_ca, request)).await;
        }

        let root = RootCa::from_pem(&ca.certificate.pem(), &ca.key.0).map_err(internal)?;
        root.issue(request.csr, &request.subject, request.expiry, request.now).map_err(internal)
    }

    /// Tries the servers in turn. The fault is only transient if some of them got no turn.
    async fn ask_servers(
        &self,
        ca: &SigningCa,
        current_ca: &str,
        request: &SigningRequest<'_>,
    ) -> Result<IssuedCertificate, Fault> {
        // Managers skip the queue, because no node can join through one that has the old CA.
        let _turn = match request.subject.role {
            CertificateRole::Manager => None,
            CertificateRole::Worker => {
                let turn =
                    timeout(TOTAL_TIMEOUT - URL_TIMEOUT, self.worker_requests.acquire()).await;
                Some(turn.map_err(|_| {
                    Fault::new(
                        ErrorCode::Unavailable,
                        "the external CA is too slow for this many nodes",
                    )
                })?)
            }
        };

        let deadline = Instant::now() + TOTAL_TIMEOUT;
        let first = self.first_url.load(Ordering::Relaxed);
        let mut fault = Fault::new(ErrorCode::FailedPrecondition, "the external CA has no URL");
        for index in (0..ca.urls.len()).map(|step| (first + step) % ca.urls.len()) {
            if Instant::now() >= deadline {
                return Err(Fault { code: ErrorCode::Unavailable, ..fault });
            }

            let url = &ca.urls[index];
            let asked = self.ask_server(url, ca, current_ca, request);
            let reason = match timeout_at(deadline.min(Instant::now() + URL_TIMEOUT), asked).await {
                Ok(Ok(issued)) => return Ok(issued),
                Ok(Err(reason)) => reason,
                Err(_) => "it did not respond in time".to_owned(),
            };
            self.first_url.store(index + 1, Ordering::Relaxed);
            fault.message = format!("the external CA at {url} failed: {reason}");
        }
        Err(fault)
    }

    async fn ask_server(
        &self,
        url: &str,
        ca: &SigningCa,
        current_ca: &str,
        request: &SigningRequest<'_>,
    ) -> Result<IssuedCertificate, String> {
        let SigningRequest { csr, subject, now, .. } = request;
        let started = Instant::now();
        let roots = ca.certificate.pem() + current_ca;
        let chain = cfssl::sign(url, (&roots, self.tls.as_ref()), csr, subject).await;
        let chain = chain.map_err(|error| base::chain(&error).to_string())?;

        // A CA that doesn't backdate starts the certificate after the time of the request.
        let now = *now + Millis::from_duration(started.elapsed());
        let checked = ca.certificate.check_issued(&chain, csr, subject, now);
        checked.map_err(|error| format!("it returned a wrong certificate: {}", base::chain(&error)))
    }
}
