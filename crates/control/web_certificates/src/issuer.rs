//! Makes one attempt to get a name's certificate, and stores the result.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use base::Timestamp;
use manager::ClusterApi;
use pki::web::CheckedPair;
use state::{Change, ChangeAuthor, Snapshot};
use types::{
    ErrorCode, Fault, IssuedPair, Record, RedactedString, SecretOrConfigId, WebCa, WebCertificate,
};
use web::certificates::{self, WantedCertificate};
use web::{KeyPolicy, PortHolders};

use crate::http_client::AcmeHttp;
use crate::polling::postponed;
use crate::{IssueError, STORE_RETRY};

const EXPOSED_SECRET: &str = "it is also valid for the API's name, and workers have had its key: \
                              update its secret with a new key";

#[derive(Clone)]
pub(crate) struct Issuer {
    pub cluster: ClusterApi,
    pub dns_hook: Option<PathBuf>,
    /// The nodes on which port 80 has just become free.
    pub freed_nodes: Vec<IpAddr>,
    /// This field and the following ones belong to one attempt, and are set when it starts.
    pub http: AcmeHttp,
    pub holders: PortHolders,
    pub first_chain: Option<String>,
}

impl Issuer {
    pub(crate) fn new(cluster: ClusterApi, dns_hook: Option<PathBuf>) -> Self {
        Self {
            cluster,
            dns_hook,
            freed_nodes: Vec::new(),
            http: AcmeHttp::default(),
            holders: PortHolders::default(),
            first_chain: None,
        }
    }

    pub(crate) async fn attempt(mut self, name: String, wanted: WantedCertificate) {
        let view = self.cluster.snapshot();
        self.http = AcmeHttp::default();
        self.holders = PortHolders::new(&view);
        self.first_chain = view.web_certificate(&name).map(|it| it.current.chain.clone());
        drop(view);

        if let Err(error) = self.try_attempt(&name, &wanted).await {
            tracing::warn!(name, error = %base::chain(&error), "cannot update a certificate");
            tokio::time::sleep(STORE_RETRY).await;
        }
    }

    async fn try_attempt(&self, name: &str, wanted: &WantedCertificate) -> Result<(), IssueError> {
        let view = self.cluster.snapshot();
        let settings = view.web_settings();
        let request = wanted.request(&settings);
        let mut known = view.web_certificate(name).cloned();
        if let Some(mut record) =
            known.take_if(|it| self.key_policy(&view).lacks_names(&it.current))
        {
            record.current.names = pki::web::certified_names(&record.current.chain);
            // Even for a chain that can't be read, this step must not be due again.
            record.current.names.push(name.to_owned());
            return self.store(&record).await.map(drop);
        }
        drop(view);
        let mut record = match known {
            Some(known) if known.request == request => known,
            Some(known) => {
                let now = self.cluster.now();
                let record = certificates::restarted(known, wanted, &settings, now);
                if record.due > now {
                    return self.store(&record).await.map(drop);
                }
                record
            }
            None => {
                // Until a name has its real certificate, clients get one from the cluster's CA.
                let current = self.issue_from_cluster_ca(name).await?;
                let first = WebCertificate {
                    name: name.to_owned(),
                    current,
                    request,
                    ..WebCertificate::default()
                };
                match wanted {
                    WantedCertificate::ClusterCa => {
                        let current = first.current.clone();
                        return self
                            .store(&certificates::succeeded(&first, current, self.cluster.now()))
                            .await
                            .map(drop);
                    }
                    WantedCertificate::Acme => return self.store(&first).await.map(drop),
                    WantedCertificate::Secret { .. } => first,
                }
            }
        };
        let issued = match wanted {
            WantedCertificate::ClusterCa => self.issue_from_cluster_ca(name).await,
            WantedCertificate::Secret { name: secret, found } => {
                self.read_secret(name, secret, found.map(|(id, _)| id))
            }
            WantedCertificate::Acme => self.order(&mut record).await,
        };
        self.store_outcome(record, issued).await
    }

    async fn store_outcome(
        &self,
        mut record: WebCertificate,
        issued: Result<IssuedPair, IssueError>,
    ) -> Result<(), IssueError> {
        let name = record.name.as_str();
        let now = self.cluster.now();
        let view = self.cluster.snapshot();
        let policy = self.key_policy(&view);
        let mut next = match issued {
            Ok(pair) => {
                let expires = pair.not_after;
                tracing::info!(name, issuer = pair.issuer, %expires, "got a certificate");
                let mut next = certificates::succeeded(&record, pair, now);
                if next.current.issuer == IssuedPair::SECRET && policy.is_exposed(&next) {
                    next.failures = record.failures;
                    next = certificates::failed(&next, EXPOSED_SECRET, now);
                }
                next
            }
            Err(error @ IssueError::Store(_)) => return Err(error),
            Err(error) => {
                let message = base::chain(&error).to_string();
                tracing::warn!(name, error = message, "cannot get a certificate");
                // The temporary certificate can get a new key without the CA that has failed.
                if record.current.issuer == IssuedPair::CLUSTER
                    && record.request != IssuedPair::CLUSTER
                    && policy.due(Some(&record), &record.request) == Timestamp::ZERO
                {
                    record.current = self.issue_from_cluster_ca(name).await?;
                }
                match error {
                    IssueError::Unfinished(wait) => postponed(&record, &message, wait, now),
                    _ if error.is_temporary() => certificates::interrupted(&record, &message, now),
                    _ => certificates::failed(&record, &message, now),
                }
            }
        };

        certificates::describe_waits(&mut next, now);
        certificates::honour_waits(&mut next, &view.web_settings());
        next.awaits_port = next.failures > 0 && !self.holders.names.is_empty();
        self.store(&next).await.map(drop)
    }

    /// Replaces a record between attempts, unless it has changed or an attempt is due anyway.
    pub(crate) async fn reschedule(&self, known: &WebCertificate, next: WebCertificate) {
        let _writing = self.cluster.lock_certificates().await;
        let is_unchanged = self.cluster.snapshot().web_certificate(&known.name) == Some(known);
        if is_unchanged
            && known.due > self.cluster.now()
            && let Err(error) = self.store_record(Record::Certificate(next)).await
        {
            tracing::warn!(name = known.name, %error, "cannot reschedule a certificate");
        }
    }

    /// Returns the Raft index of the change.
    pub(crate) async fn store(&self, record: &WebCertificate) -> Result<u64, IssueError> {
        let _writing = self.cluster.lock_certificates().await;
        let is_superseded =
            self.cluster.snapshot().web_certificate(&record.name).is_some_and(|it| {
                it.current.issuer == IssuedPair::IMPORTED
                    && self.first_chain.as_ref() != Some(&it.current.chain)
            });
        if is_superseded {
            let message = "a certificate was imported meanwhile";
            return Err(IssueError::Store(Fault::new(ErrorCode::Conflict, message)));
        }

        self.store_record(Record::Certificate(record.clone())).await
    }

    pub(crate) async fn store_record(&self, record: Record) -> Result<u64, IssueError> {
        let changes = vec![Change::SetRecord(Arc::new(record))];
        self.cluster
            .store_changes(ChangeAuthor::Cluster, "", changes)
            .await
            .map_err(IssueError::Store)
    }

    async fn issue_from_cluster_ca(&self, name: &str) -> Result<IssuedPair, IssueError> {
        let ca = self.cluster.web_ca().await.map_err(IssueError::Store)?;
        let WebCa { certificate, key } = &ca;
        let pair = pki::web::issue((certificate, &key.0), name, self.cluster.now())?;
        Ok(self.admit(name, IssuedPair::CLUSTER, pair))
    }

    fn read_secret(
        &self,
        name: &str,
        secret: &str,
        id: Option<SecretOrConfigId>,
    ) -> Result<IssuedPair, IssueError> {
        let view = self.cluster.snapshot();
        let found = id.and_then(|id| view.data(id));
        let found =
            found.ok_or_else(|| IssueError::Other(format!("secret {secret} does not exist")))?;
        let content = found.spec.stored_content().map_err(IssueError::Other)?;
        let text = base::decode_text(content).unwrap_or_default();
        let pair = pki::web::check(&text, name, self.cluster.now());
        let pair = pair.map_err(|error| IssueError::Other(format!("secret {secret}: {error}")))?;
        Ok(self.admit(name, IssuedPair::SECRET, pair))
    }

    /// Returns a new certificate in the form in which it is stored.
    pub(crate) fn admit(&self, name: &str, issuer: &str, pair: CheckedPair) -> IssuedPair {
        let pair = IssuedPair {
            issuer: issuer.to_owned(),
            names: pki::web::certified_names(&pair.chain),
            chain: pair.chain,
            key: RedactedString(pair.key),
            not_before: pair.not_before,
            not_after: pair.not_after,
            is_confined: false,
        };
        self.key_policy(&self.cluster.snapshot()).admit(name, pair)
    }

    fn key_policy<'a>(&self, view: &'a Snapshot) -> KeyPolicy<'a> {
        self.cluster.web_plan(view).key_policy(view)
    }
}
