//! Stores and removes providers, their rules and sessions, and watches the providers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use futures::future::join_all;
use state::{Change, ChangeAuthor, Snapshot, StateEvent, StoredObject};
use types::sign_in::{Provider, ProviderKind, SignInRule};
use types::stack::check_name;
use types::{ErrorCode, Fault, Feature, Grants, Permission, Record, RecordKind, StackScope};

use super::tokens::check_stacks;
use super::{ClusterApi, ClusterRequest};

const LIFETIME_MIN: Millis = Millis::from_secs(1);
const LIFETIME_MAX: Millis = Millis::from_secs(24 * 3_600);
const SETTINGS_BYTES_MAX: usize = 4_096;
const REFRESH_PERIOD: Duration = Duration::from_secs(60);
const RETRY_PERIOD: Duration = Duration::from_secs(5);

impl ClusterRequest {
    /// Creates the provider, or replaces its settings, once it has responded.
    pub async fn set_provider(&self, provider: Provider) -> Result<(), Fault> {
        if !self.view.supports(Feature::TeamAccess) {
            let fault = precondition("signing in needs all managers to be upgraded");
            return Err(fault.hint("run `shoal swarm upgrade` first"));
        }
        validate_provider(&provider)?;
        super::sign_in::audience(&self.view)?;

        let unusable = |error: openid::OpenIdError| Fault::invalid("--issuer", error.to_string());
        self.api.openid.refresh(&provider.issuer).await.map_err(unusable)?;
        if provider.kind == ProviderKind::Oidc {
            self.api.openid.authorization_url(&provider, "", "", "").await.map_err(unusable)?;
        }
        self.write(vec![Change::SetRecord(Arc::new(Record::Provider(provider)))]).await
    }

    /// Its rules and sessions end with it.
    pub async fn remove_provider(&self, name: &str) -> Result<(), Fault> {
        self.view.provider(name).ok_or_else(|| not_found("provider", name))?;
        self.write(vec![Change::RemoveRecord((RecordKind::Provider, name.to_owned()))]).await
    }

    pub async fn create_sign_in_rule(&self, rule: SignInRule) -> Result<(), Fault> {
        check_name("name", &rule.name)?;
        let provider = self.view.provider(&rule.provider);
        let provider = provider.ok_or_else(|| not_found("provider", &rule.provider))?;
        access::check_claims(&rule, provider.kind)?;
        check_stacks("--grant", &rule.grants)?;

        let problem = match rule.grants.highest() {
            (Permission::Open, _) => "add one, such as deploy:staging",
            (Permission::Deploy, StackScope::All) => "name the stacks, as in deploy:staging",
            (Permission::Admin, _) if rule.grants != Grants::admin() => {
                "admin covers everything, so use it alone and without stacks"
            }
            _ => {
                return self
                    .write(vec![Change::SetRecord(Arc::new(Record::SignInRule(rule)))])
                    .await;
            }
        };
        Err(Fault::invalid("--grant", problem))
    }

    /// The sessions that it has contributed to end with it.
    pub async fn remove_sign_in_rule(&self, name: &str) -> Result<(), Fault> {
        self.view.sign_in_rule(name).ok_or_else(|| not_found("rule", name))?;
        self.write(vec![Change::RemoveRecord((RecordKind::SignInRule, name.to_owned()))]).await
    }

    /// Ends one session, or all of a person's. The person's name may lack the provider's.
    pub async fn end_sessions(&self, name: &str) -> Result<(), Fault> {
        let is_person = |person: &str| {
            let names = [person, person.split_once('/').unwrap_or_default().1];
            names.iter().any(|it| it.eq_ignore_ascii_case(name))
        };
        let ended =
            self.view.sessions().filter(|(it, of)| it.name == name || is_person(&of.person));
        let changes = Vec::from_iter(
            ended.map(|(token, _)| Change::RemoveRecord((RecordKind::Token, token.name.clone()))),
        );
        if changes.is_empty() {
            return Err(not_found("session of", name));
        }
        self.write(changes).await
    }
}

fn validate_provider(provider: &Provider) -> Result<(), Fault> {
    check_name("name", &provider.name)?;
    let Provider { issuer, client_id, client_secret, scopes, .. } = provider;
    let issuer_url = openid::parse_url(issuer).map_err(|it| Fault::invalid("--issuer", it))?;
    let texts = [issuer, client_id, &client_secret.0].into_iter().chain(scopes);

    let is_for_people = provider.kind == ProviderKind::Oidc;
    let (field, problem) = match provider.session_lifetime {
        _ if issuer_url.query().is_some() || issuer_url.fragment().is_some() => {
            ("--issuer", "leave out the query and the fragment")
        }
        _ if texts.map(String::len).sum::<usize>() > SETTINGS_BYTES_MAX => {
            ("provider", "its settings must fit into 4 KiB")
        }
        _ if is_for_people && client_id.is_empty() => {
            ("--client-id", "is required: register Shoal with the provider first")
        }
        _ if !is_for_people && !(client_id.is_empty() && client_secret.0.is_empty()) => {
            ("--client-id", "only a provider of the type oidc has a client")
        }
        lifetime if !(LIFETIME_MIN..=LIFETIME_MAX).contains(&lifetime) => {
            ("--session-lifetime", "use a duration of at most 24h")
        }
        _ => return Ok(()),
    };
    Err(Fault::invalid(field, problem))
}

pub(super) fn not_found(kind: &str, name: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("{kind} {name} not found"))
}

pub(super) fn precondition(message: &str) -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, message)
}

impl ClusterApi {
    /// While this manager leads, it follows the providers' keys and removes expired sessions.
    /// Returns when the store has stopped.
    pub async fn follow_providers(&self) {
        let restarts = || self.restarts("sign-in", StoredObject::Cluster);
        self.while_leading(|| restarts().run(|| self.watch_providers())).await;
    }

    async fn watch_providers(&self) {
        loop {
            let mut changes = self.watch();
            let view = self.snapshot();
            self.remove_expired_sessions(&view).await;
            if view.providers().next().is_none() {
                changes.wait_for(|event| matches!(event, StateEvent::Records)).await;
                continue;
            }

            let refreshes = view.providers().map(|it| self.openid.refresh(&it.issuer));
            let is_healthy = join_all(refreshes).await.iter().all(Result::is_ok);
            drop(view);
            let pause = if is_healthy { REFRESH_PERIOD } else { RETRY_PERIOD };
            tokio::time::sleep(pause).await;
        }
    }

    async fn remove_expired_sessions(&self, view: &Snapshot) {
        let now = self.now();
        let sessions = view.sessions().filter(|(token, _)| token.expires <= now);
        let spent = view.spent_id_tokens().filter(|token| token.expires <= now);
        let keys = sessions
            .map(|(token, _)| (RecordKind::Token, token.name.clone()))
            .chain(spent.map(|token| (RecordKind::SpentIdToken, token.digest.clone())));

        let changes = Vec::from_iter(keys.map(Change::RemoveRecord));
        if !changes.is_empty()
            && let Err(fault) = self.store_changes(ChangeAuthor::Cluster, "", changes).await
        {
            tracing::debug!(%fault, "cannot remove expired sessions yet");
        }
    }

    pub(super) fn provider_failures(&self, view: &Snapshot) -> BTreeMap<String, String> {
        let failure = |it: &Provider| Some((it.name.clone(), self.openid.failure(&it.issuer)?));
        view.providers().filter_map(failure).collect()
    }
}
