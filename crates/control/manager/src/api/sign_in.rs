//! Turns a person's sign-in or a job's ID token into a session, which is a short-lived API token.

use std::sync::Arc;

use base::Millis;
use docker_api::object::CreatedSession;
use openid::{CodeGrant, OpenIdError};
use sha2::{Digest as _, Sha256};
use state::{Change, Snapshot};
use types::limits::SESSIONS_PER_PERSON_MAX;
use types::sign_in::{Claims, Provider, ProviderKind, Session, SpentIdToken};
use types::stack::StackQuota;
use types::{ApiToken, Caller, ErrorCode, Fault, Record, RecordKind};

use super::sign_in_settings::{not_found, precondition};
use super::{ClusterRequest, tokens};

/// A later leader's clock may be behind, and it must still refuse a spent token.
const CLOCK_MARGIN: Millis = Millis::from_secs(600);
const SESSION_ID_CHARS: usize = 8;

/// A job's ID token must name this, so that one for another service or cluster is of no use here.
pub(super) fn audience(view: &Snapshot) -> Result<String, Fault> {
    let missing = || {
        let fault = precondition("signing in needs a host name for the API");
        fault.hint("run `shoal swarm update --api-name NAME` first")
    };
    let name = view.web_settings().api_name.ok_or_else(missing)?;
    Ok(if name.contains(':') { format!("https://[{name}]") } else { format!("https://{name}") })
}

/// Each provider has its own, so that none can get the codes of another.
///
/// # Errors
/// The API has no host name.
pub fn callback_url(view: &Snapshot, provider: &str) -> Result<String, Fault> {
    Ok(format!("{}/shoal/sign-in/callback/{provider}", audience(view)?))
}

impl ClusterRequest {
    /// Returns the address at which a person signs in.
    pub async fn begin_sign_in(
        &self,
        provider: &str,
        state: &str,
        challenge: &str,
    ) -> Result<String, Fault> {
        let provider = self.provider_for_people(provider)?;
        let callback = callback_url(&self.view, &provider.name)?;
        let url = self.api.openid.authorization_url(provider, &callback, state, challenge).await;
        url.map(String::from).map_err(fault_of)
    }

    pub async fn finish_sign_in(
        &self,
        provider: &str,
        code: &str,
        verifier: &str,
    ) -> Result<CreatedSession, Fault> {
        let provider = self.provider_for_people(provider)?;
        let redirect_uri = &callback_url(&self.view, &provider.name)?;
        let grant = CodeGrant { code, verifier, redirect_uri };
        let claims = self.api.openid.redeem(provider, &grant).await.map_err(fault_of)?;
        self.open_session(provider, &claims, None).await
    }

    pub async fn exchange_id_token(&self, token: &str) -> Result<CreatedSession, Fault> {
        let rejected = |message: &str| Fault::new(ErrorCode::Unauthenticated, message);
        let issuer = openid::unverified_issuer(token);
        let issuer = issuer.ok_or_else(|| rejected("the ID token is malformed"))?;
        let mut providers = self.view.providers().filter(|it| it.kind != ProviderKind::Oidc);
        let provider = providers.find(|it| it.issuer == issuer).ok_or_else(|| {
            let fault = rejected(&format!("no provider for jobs has the claim iss, `{issuer}`"));
            fault.hint("an administrator can add it with `shoal auth provider set`")
        })?;

        let verified = self.api.openid.verify(&issuer, &audience(&self.view)?, token).await;
        let verified = verified.map_err(fault_of)?;
        let digest = hex::encode(Sha256::digest(&verified.signed));
        let spent = SpentIdToken { digest, expires: verified.expires + CLOCK_MARGIN };
        self.open_session(provider, &verified.claims, Some(spent)).await
    }

    /// Any caller may end its own session.
    pub async fn sign_out(&self) -> Result<(), Fault> {
        let token = self.caller.token_name().and_then(|name| self.view.token(name));
        let token = token.filter(|token| token.session.is_some());
        let name = token.ok_or_else(|| precondition("this caller hasn't signed in"))?.name.clone();
        self.write_checked(vec![Change::RemoveRecord((RecordKind::Token, name))]).await
    }

    fn provider_for_people(&self, name: &str) -> Result<&Provider, Fault> {
        let provider = self.view.provider(name).filter(|it| it.kind == ProviderKind::Oidc);
        provider.ok_or_else(|| not_found("provider", name))
    }

    async fn open_session(
        &self,
        provider: &Provider,
        claims: &Claims,
        spent: Option<SpentIdToken>,
    ) -> Result<CreatedSession, Fault> {
        // The provider may have been replaced while it was being asked.
        let view = self.api.snapshot();
        if view.provider(&provider.name) != Some(provider) {
            return Err(precondition("the provider has just changed").hint("sign in again"));
        }
        let rules = access::matching_rules(view.sign_in_rules(), provider, claims)?;
        let person = access::person_name(provider, claims);
        let mut changes = Vec::from_iter(surplus_session(&view, &person));

        let (secret, digest) = tokens::generate()?;
        let id = self.api.new_id().to_string();
        let now = self.api.now();
        let token = ApiToken {
            name: format!("{person}#{}", &id[id.len() - SESSION_ID_CHARS..]),
            digest,
            grants: rules.iter().map(|rule| &rule.grants).sum(),
            hosts: [].into(),
            quota: StackQuota::default(),
            created: now,
            created_by: String::new(),
            expires: now + provider.session_lifetime,
            session: Some(Session {
                person: person.clone(),
                rules: rules.iter().map(|rule| rule.name.clone()).collect(),
            }),
        };
        let grants = token.grants.to_string();
        let session = CreatedSession { token: secret, person, grants, expires: token.expires };

        let request = Self { caller: Caller::with_token(&token), ..self.continued_on(view) };
        let records = spent.map(Record::SpentIdToken).into_iter().chain([Record::Token(token)]);
        changes.extend(records.map(|record| Change::SetRecord(Arc::new(record))));
        request.write_checked(changes).await?;
        Ok(session)
    }
}

/// One person can't use up the sessions of all.
fn surplus_session(view: &Snapshot, person: &str) -> Option<Change> {
    let own = view.sessions().filter(|(_, session)| session.person == person);
    let own = Vec::from_iter(own.map(|(token, _)| token));
    let oldest = own.iter().min_by_key(|token| token.created)?;
    (own.len() >= SESSIONS_PER_PERSON_MAX)
        .then(|| Change::RemoveRecord((RecordKind::Token, oldest.name.clone())))
}

fn fault_of(error: OpenIdError) -> Fault {
    match error {
        OpenIdError::Rejected(reason) => Fault::new(ErrorCode::Unauthenticated, reason),
        OpenIdError::Unavailable(reason) => {
            let fault = precondition(&format!("the provider is unavailable: {reason}"));
            fault.hint("try again later, or use a token")
        }
    }
}
