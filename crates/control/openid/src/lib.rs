//! Talks to OpenID Connect providers, and turns their ID tokens into verified claims.
//!
//! A client keeps the secret of its sign-in, PKCE's verifier, to itself. So a manager stores
//! nothing between the two steps of the code flow, and any manager can take either.

mod discovery;
mod id_token;
mod requests;
mod ring_backend;

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use reqwest::Url;
use serde::Deserialize;
use tokio::sync::{Semaphore, SemaphorePermit};
use types::sign_in::{Claims, Provider};

use crate::discovery::{Issuer, Published, Recency};
pub use crate::id_token::{IdToken, unverified_issuer};
pub use crate::requests::parse_url;

/// Anyone can start an exchange, so this protects the provider and the manager.
const EXCHANGES_AT_ONCE: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum OpenIdError {
    /// The provider can't be reached, or its response is unusable.
    #[error("{0}")]
    Unavailable(String),
    /// The code or the token is not valid.
    #[error("{0}")]
    Rejected(String),
}

/// Caches what each issuer publishes.
pub struct OpenIdClient {
    issuers: Mutex<BTreeMap<String, Arc<Issuer>>>,
    exchanges: Semaphore,
}

/// The result of the browser's part of the code flow.
pub struct CodeGrant<'a> {
    pub code: &'a str,
    pub verifier: &'a str,
    pub redirect_uri: &'a str,
}

#[derive(Deserialize)]
struct TokenResponse {
    id_token: String,
    access_token: Option<String>,
}

impl Default for OpenIdClient {
    fn default() -> Self {
        Self { issuers: Mutex::default(), exchanges: Semaphore::new(EXCHANGES_AT_ONCE) }
    }
}

impl OpenIdClient {
    fn issuer(&self, url: &str) -> Arc<Issuer> {
        let mut issuers = self.issuers.lock();
        Arc::clone(issuers.entry(url.to_owned()).or_insert_with(|| Arc::new(Issuer::new(url))))
    }

    /// Fetches the issuer's keys again, so that one that it has withdrawn stops working.
    pub async fn refresh(&self, issuer: &str) -> Result<(), OpenIdError> {
        self.issuer(issuer).published(Recency::Current).await.map(drop)
    }

    /// Why the last attempt to fetch the issuer's keys has failed, if it has.
    #[must_use]
    pub fn failure(&self, issuer: &str) -> Option<String> {
        self.issuer(issuer).failure()
    }

    /// The address at which a person signs in.
    pub async fn authorization_url(
        &self,
        provider: &Provider,
        redirect_uri: &str,
        state: &str,
        challenge: &str,
    ) -> Result<Url, OpenIdError> {
        let published = self.issuer(&provider.issuer).published(Recency::Cached).await?;
        let mut url = published.endpoint(published.metadata.authorization_endpoint.as_deref())?;
        let scopes = provider.scopes.iter().map(String::as_str).filter(|it| *it != "openid");
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &provider.client_id),
            ("redirect_uri", redirect_uri),
            ("scope", &Vec::from_iter(["openid"].into_iter().chain(scopes)).join(" ")),
            ("state", state),
            ("code_challenge", challenge),
            ("code_challenge_method", "S256"),
            // This ties the ID token to the verifier, even if the provider ignores PKCE.
            ("nonce", challenge),
        ]);
        Ok(url)
    }

    /// Returns the claims of the person who has got this code.
    pub async fn redeem(
        &self,
        provider: &Provider,
        grant: &CodeGrant<'_>,
    ) -> Result<Claims, OpenIdError> {
        let _turn = self.take_turn().await?;
        let published = self.issuer(&provider.issuer).published(Recency::Cached).await?;
        let tokens = request_tokens(&published, provider, grant).await?;
        let IdToken { mut claims, .. } =
            self.verify(&provider.issuer, &provider.client_id, &tokens.id_token).await?;

        let digest = ring::digest::digest(&ring::digest::SHA256, grant.verifier.as_bytes());
        let is_only = |claim: &str, value: &str| claims.get(claim).map(|all| *all == [value]);
        if is_only("nonce", &URL_SAFE_NO_PAD.encode(digest)) != Some(true)
            || is_only("azp", &provider.client_id) == Some(false)
        {
            return Err(OpenIdError::Rejected("the ID token is from another sign-in".to_owned()));
        }

        // Some providers leave groups and addresses out of the ID token. Without the groups, a
        // person only gets fewer grants, but without the address, the session has another name.
        match user_info(&published, tokens.access_token).await {
            Ok(mut more) if more.get("sub") == claims.get("sub") => {
                more.append(&mut claims);
                claims = more;
            }
            Ok(_) => {}
            Err(error) if !claims.contains_key("email") => return Err(error),
            Err(error) => tracing::warn!(provider.name, %error, "cannot fetch a person's claims"),
        }
        Ok(claims)
    }

    /// Checks the token's signature, issuer, audience and times.
    pub async fn verify(
        &self,
        issuer: &str,
        audience: &str,
        token: &str,
    ) -> Result<IdToken, OpenIdError> {
        let source = self.issuer(issuer);
        let cached = source.published(Recency::Cached).await?;
        if let Some(verified) = id_token::verify(token, &cached.keys, issuer, audience)? {
            return Ok(verified);
        }

        // The provider may have rotated its keys.
        let current = source.published(Recency::Current).await?;
        id_token::verify(token, &current.keys, issuer, audience)?.ok_or_else(|| {
            OpenIdError::Rejected(format!("the ID token isn't signed by a key of {issuer}"))
        })
    }

    async fn take_turn(&self) -> Result<SemaphorePermit<'_>, OpenIdError> {
        let turn = tokio::time::timeout(requests::TIMEOUT, self.exchanges.acquire()).await;
        let busy = || OpenIdError::Unavailable("too many sign-ins are under way".to_owned());
        turn.ok().and_then(Result::ok).ok_or_else(busy)
    }
}

async fn request_tokens(
    published: &Published,
    provider: &Provider,
    grant: &CodeGrant<'_>,
) -> Result<TokenResponse, OpenIdError> {
    let url = published.endpoint(published.metadata.token_endpoint.as_deref())?;
    let mut fields = vec![
        ("grant_type", "authorization_code"),
        ("code", grant.code),
        ("redirect_uri", grant.redirect_uri),
        ("code_verifier", grant.verifier),
    ];
    let mut request = requests::client(&url)?.post(url);

    // RFC 6749, section 2.3.1.
    let secret = provider.client_secret.0.as_str();
    if !secret.is_empty() && published.metadata.takes_basic_auth() {
        let [id, secret] = [provider.client_id.as_str(), secret].map(base::percent::percent_encode);
        request = request.basic_auth(id, Some(secret));
    } else {
        fields.push(("client_id", &provider.client_id));
        fields.extend((!secret.is_empty()).then_some(("client_secret", secret)));
    }
    requests::send(requests::with_form(request, &fields)).await
}

async fn user_info(published: &Published, token: Option<String>) -> Result<Claims, OpenIdError> {
    let Some((url, token)) = published.metadata.userinfo_endpoint.as_deref().zip(token) else {
        return Ok(Claims::new());
    };
    let url = published.endpoint(Some(url))?;
    let request = requests::client(&url)?.get(url).bearer_auth(token);
    Ok(id_token::claims_of(requests::send(request).await?))
}
