//! Carries out an ACME order, or continues one that an earlier leader has started.

use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType,
    ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus,
};
use types::{AcmeAccount, AcmeOrder, IssuedPair, Record, RedactedString, WebCertificate};
use web::{AccountBinding, certificates};

use crate::issuer::Issuer;
use crate::polling::OrderPoller;
use crate::self_check::SelfCheck;
use crate::{IssueError, dns_hook};

/// Includes the time that a DNS hook waits for its record to spread.
const ORDER_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long the nodes may take to serve a challenge before the CA is asked to look anyway.
const NODES_TIMEOUT: Duration = Duration::from_secs(5);
/// After this many failures, the CA is asked whatever the self-check says.
const SELF_CHECK_FAILURES_MAX: u32 = 3;
/// How long an attempt waits for a CA that sends `Retry-After`. The next one continues the order.
const PATIENCE: Duration = Duration::from_secs(10 * 60);

fn other(message: impl Into<String>) -> IssueError {
    IssueError::Other(message.into())
}

impl Issuer {
    pub(crate) async fn order(
        &self,
        record: &mut WebCertificate,
    ) -> Result<IssuedPair, IssueError> {
        if record.name.starts_with('*') && self.dns_hook.is_none() {
            return Err(other(
                "a wildcard needs acme_dns_hook in the configuration of every manager",
            ));
        }
        if self.holders.is_everywhere && self.dns_hook.is_none() {
            return Err(self.port_is_taken());
        }

        let settings = self.cluster.snapshot().web_settings();
        let started = record.order.as_ref().map(|order| order.directory.as_str());
        let directory =
            started.or_else(|| certificates::open_directory(&settings, record, self.cluster.now()));
        let directory = directory.ok_or_else(|| other("no CA is set"))?.to_owned();

        let mut published = None;
        let result =
            tokio::time::timeout(ORDER_TIMEOUT, self.complete(record, &directory, &mut published))
                .await;
        if let Some(wait) = self.http.requested_wait().await {
            certificates::note_wait(record, &directory, wait, self.cluster.now());
        }

        if let Some((hook, value)) = self.dns_hook.as_ref().zip(published)
            && let Err(error) = dns_hook::run(hook, "clean", &record.name, &value).await
        {
            tracing::warn!(name = record.name, %error, "cannot remove a DNS challenge");
        }
        result.unwrap_or_else(|_| Err(other("the order did not finish in time")))
    }

    fn port_is_taken(&self) -> IssueError {
        let holder = self.holders.describe().unwrap_or_default();
        other(format!("{holder}; Shoal orders the certificate as soon as the port is free"))
    }

    /// `published` is set to the value of the DNS record, if the hook was asked to create one.
    async fn complete(
        &self,
        record: &mut WebCertificate,
        directory: &str,
        published: &mut Option<String>,
    ) -> Result<IssuedPair, IssueError> {
        let poller = OrderPoller::new(PATIENCE);
        let (mut order, stored) = self.open_order(record, directory).await?;
        if order.state().status == OrderStatus::Pending {
            self.prove_control(&mut order, record, published).await?;
            // The authorization has a better reason than the order.
            let polled = poller.until_ready(&mut order).await;
            if !matches!(polled, Ok(OrderStatus::Ready)) {
                check_authorizations(&mut order).await?;
            }
            polled?;
        }
        match order.state().status {
            OrderStatus::Ready => {
                order
                    .finalize_csr(&pki::web::signing_request(&stored.key.0, &record.name)?)
                    .await?;
            }
            OrderStatus::Processing | OrderStatus::Valid => {}
            OrderStatus::Pending | OrderStatus::Invalid => {
                check_authorizations(&mut order).await?;
                return Err(other("the CA has rejected the order"));
            }
        }
        let chain = poller.until_issued(&mut order).await?;
        let pair = pki::web::check(
            &format!("{chain}\n{}", stored.key.0),
            &record.name,
            self.cluster.now(),
        );
        let pair =
            pair.map_err(|error| other(format!("the CA's response is not usable: {error}")))?;
        Ok(self.admit(&record.name, &stored.directory, pair))
    }

    async fn open_order(
        &self,
        record: &mut WebCertificate,
        directory: &str,
    ) -> Result<(Order, AcmeOrder), IssueError> {
        if let Some(stored) = record.order.clone() {
            tracing::info!(name = record.name, "continuing an ACME order");
            let order = self.account(&stored.directory).await?.order(stored.url.clone()).await?;
            return Ok((order, stored));
        }

        let order = match self.place_order(record, directory).await {
            Err(IssueError::Acme(instant_acme::Error::Api(problem)))
                if problem
                    .r#type
                    .as_deref()
                    .is_some_and(|it| it.ends_with(":accountDoesNotExist")) =>
            {
                self.forget_account(directory).await?;
                self.place_order(record, directory).await?
            }
            order => order?,
        };
        let key = pki::NodeKey::generate().map_err(pki::web::WebCertificateError::from)?;
        let stored = AcmeOrder {
            directory: directory.to_owned(),
            url: order.url().to_owned(),
            key: RedactedString(key.pem().to_owned()),
            challenge: None,
        };
        record.order = Some(stored.clone());
        self.store(record).await?;
        Ok((order, stored))
    }

    async fn place_order(
        &self,
        record: &WebCertificate,
        directory: &str,
    ) -> Result<Order, IssueError> {
        let settings = self.cluster.snapshot().web_settings();
        let name = &record.name;
        let identifiers =
            [name.parse().map_or_else(|_| Identifier::Dns(name.clone()), Identifier::Ip)];
        let wanted = || {
            let order = NewOrder::new(&identifiers);
            match settings.acme_profile.get(directory) {
                Some(profile) => order.profile(profile),
                None => order,
            }
        };

        let account = self.account(directory).await?;
        if record.current.issuer == directory
            && let Some((key, serial)) = pki::web::renewal_id(&record.current.chain)
        {
            let id = CertificateIdentifier {
                authority_key_identifier: key.into(),
                serial: serial.into(),
            };
            let placed = account.new_order(&wanted().replaces(id)).await;
            // The CA may lack ARI, or consider the certificate replaced. A plain order still works.
            if placed.is_ok() || self.http.requested_wait().await.is_some() {
                return Ok(placed?);
            }
        }
        Ok(account.new_order(&wanted()).await?)
    }

    /// Fails if the name evidently leads to whatever else has port 80.
    async fn check_challenge(&self, record: &WebCertificate) -> Result<(), IssueError> {
        let challenge = record.order.as_ref().and_then(|order| order.challenge.as_ref());
        let Some((token, response)) = challenge else { return Ok(()) };
        let check = SelfCheck { name: &record.name, token, response };
        check.wait_for_proxies(&self.freed_nodes).await;

        if check.fetch(&record.name).await == Some(false) {
            tracing::warn!(name = record.name, "another server responds to the ACME challenge");
            if !self.holders.nodes.is_empty() && record.failures < SELF_CHECK_FAILURES_MAX {
                return Err(self.port_is_taken());
            }
        }
        Ok(())
    }

    async fn prove_control(
        &self,
        order: &mut Order,
        record: &mut WebCertificate,
        published: &mut Option<String>,
    ) -> Result<(), IssueError> {
        let hook = self
            .dns_hook
            .as_ref()
            .filter(|_| self.holders.is_everywhere || certificates::uses_dns(record, true));
        let kind = if hook.is_some() { ChallengeType::Dns01 } else { ChallengeType::Http01 };
        let mut authorizations = order.authorizations();
        // An order for one name has one authorization.
        let Some(mut authorization) = authorizations.next().await.transpose()? else {
            return Ok(());
        };
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(());
        }
        let challenge = authorization.challenge(kind);
        let mut challenge = challenge.ok_or_else(|| other("the CA offers no usable challenge"))?;
        let response = challenge.key_authorization();
        if let Some(hook) = hook {
            let value = published.insert(response.dns_value());
            dns_hook::run(hook, "present", &record.name, value).await?;
        } else {
            if let Some(order) = &mut record.order {
                order.challenge = Some((challenge.token.clone(), response.as_str().to_owned()));
            }
            let index = self.store(record).await?;
            self.cluster.wait_for_nodes(index, NODES_TIMEOUT).await;
            self.check_challenge(record).await?;
        }
        if challenge.status == ChallengeStatus::Pending {
            challenge.set_ready().await?;
        }
        Ok(())
    }

    /// Returns the cluster's account with this CA, and registers it if there is none yet.
    async fn account(&self, directory: &str) -> Result<Account, IssueError> {
        let builder = || Account::builder_with_http(Box::new(self.http.clone()));
        if self.cluster.snapshot().acme_account(directory).is_none() {
            let email = self.cluster.snapshot().web_settings().acme_email;
            let contact = email.map(|address| format!("mailto:{address}"));
            let contact = Vec::from_iter(contact.as_deref());
            let wanted = NewAccount {
                contact: &contact,
                terms_of_service_agreed: true,
                only_return_existing: false,
            };
            let binding = self.account_binding(directory)?;
            let (_, credentials) =
                builder().create(&wanted, directory.to_owned(), binding.as_ref()).await?;
            let credentials =
                serde_json::to_string(&credentials).map_err(|it| other(it.to_string()))?;
            let account = AcmeAccount {
                directory: directory.to_owned(),
                credentials: RedactedString(credentials),
            };
            self.store_record(Record::AcmeAccount(account)).await?;
        }
        // If two orders have registered at once, both use the account that was stored first.
        let stored = self.cluster.snapshot().acme_account(directory).cloned();
        let credentials = stored.and_then(|it| serde_json::from_str(&it.credentials.0).ok());
        let credentials =
            credentials.ok_or_else(|| other("the stored ACME account is not usable"))?;
        Ok(builder().from_credentials(credentials).await?)
    }

    fn account_binding(&self, directory: &str) -> Result<Option<ExternalAccountKey>, IssueError> {
        let view = self.cluster.snapshot();
        let settings = view.web_settings();
        let Some(secret) = settings.acme_eab.get(directory) else { return Ok(None) };
        let binding = AccountBinding::load(&view, secret)
            .map_err(|reason| other(format!("--acme-eab: {reason}")))?;
        Ok(Some(ExternalAccountKey::new(binding.key_id, &binding.key)))
    }

    async fn forget_account(&self, directory: &str) -> Result<(), IssueError> {
        let key = (types::RecordKind::AcmeAccount, directory.to_owned());
        let changes = vec![state::Change::RemoveRecord(key)];
        let stored = self.cluster.store_changes(state::ChangeAuthor::Cluster, "", changes).await;
        stored.map(drop).map_err(IssueError::Store)
    }
}

/// Fails with the CA's reason if it couldn't validate the challenge.
async fn check_authorizations(order: &mut Order) -> Result<(), IssueError> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
    let challenges = &authorization.refresh().await?.challenges;
    match challenges.iter().find_map(|it| it.error.as_ref()?.detail.as_ref()) {
        Some(detail) => Err(other(format!("the CA could not validate the name: {detail}"))),
        None => Ok(()),
    }
}
