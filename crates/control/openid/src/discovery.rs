//! Fetches and caches an issuer's metadata and signing keys.

use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::jwk::Jwk;
use parking_lot::Mutex;
use reqwest::Url;
use serde::Deserialize;
use tokio::time::{Instant, sleep_until, timeout};

use crate::OpenIdError;
use crate::requests::{self, is_loopback, parse_url};

/// While the issuer is down, a key that it has withdrawn works for at most this long.
const AGE_MAX: Duration = Duration::from_secs(3_600);
/// Anyone can send a token with an unknown key, so this limits the requests to the issuer.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(25);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recency {
    Cached,
    /// From a fetch that begins after the call.
    Current,
}

/// OpenID Connect Discovery 1.0, section 3. Issuers for jobs have no endpoints.
#[derive(Deserialize)]
pub(crate) struct Metadata {
    issuer: String,
    jwks_uri: String,
    pub(crate) authorization_endpoint: Option<String>,
    pub(crate) token_endpoint: Option<String>,
    pub(crate) userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<serde_json::Value>,
}

pub(crate) struct Published {
    pub(crate) metadata: Metadata,
    pub(crate) keys: Vec<Jwk>,
    is_local: bool,
}

pub(crate) struct Issuer {
    url: String,
    /// When the last fetch began. Its holder is the only one who fetches.
    began: tokio::sync::Mutex<Option<Instant>>,
    latest: Mutex<Option<(Instant, Arc<Published>)>>,
    failure: Mutex<Option<String>>,
}

impl Metadata {
    pub(crate) fn takes_basic_auth(&self) -> bool {
        let methods = self.token_endpoint_auth_methods_supported.as_ref();
        methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic"))
    }
}

impl Published {
    /// A remote issuer can't send a manager to the services on its own loopback address.
    pub(crate) fn endpoint(&self, url: Option<&str>) -> Result<Url, OpenIdError> {
        let unusable = |problem: &str| {
            OpenIdError::Unavailable(format!("issuer {}: {problem}", self.metadata.issuer))
        };
        let url = url.ok_or_else(|| unusable("it offers no sign-in with a browser"))?;
        let url = parse_url(url).map_err(|problem| unusable(&problem))?;
        match is_loopback(&url) && !self.is_local {
            true => Err(unusable("it names a loopback address")),
            false => Ok(url),
        }
    }
}

impl Issuer {
    pub(crate) fn new(url: &str) -> Self {
        let url = url.to_owned();
        Self { url, began: None.into(), latest: None.into(), failure: None.into() }
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    fn cached(&self) -> Option<Arc<Published>> {
        let latest = self.latest.lock().clone();
        latest.filter(|(at, _)| at.elapsed() < AGE_MAX).map(|(_, published)| published)
    }

    pub(crate) async fn published(&self, recency: Recency) -> Result<Arc<Published>, OpenIdError> {
        if let Some(cached) = self.cached().filter(|_| recency == Recency::Cached) {
            return Ok(cached);
        }

        let is_done = timeout(WAIT_MAX, self.refresh()).await.is_ok();
        match (self.failure(), self.cached()) {
            (None, Some(published)) if is_done => Ok(published),
            (failure, _) => Err(OpenIdError::Unavailable(
                failure.unwrap_or_else(|| format!("{} isn't responding", self.url)),
            )),
        }
    }

    /// All who wait at one time share the next fetch.
    async fn refresh(&self) {
        let called = Instant::now();
        let mut began = self.began.lock().await;
        match *began {
            Some(last) if last > called => return,
            Some(last) => sleep_until(last + PAUSE_MIN).await,
            None => {}
        }

        let now = Instant::now();
        let fetched = self.fetch().await;
        *began = Some(now);
        *self.failure.lock() = fetched.as_ref().err().map(ToString::to_string);
        if let Ok(published) = fetched {
            *self.latest.lock() = Some((now, Arc::new(published)));
        }
    }

    async fn fetch(&self) -> Result<Published, OpenIdError> {
        let url = format!("{}/.well-known/openid-configuration", self.url.trim_end_matches('/'));
        let url = parse_url(&url).map_err(OpenIdError::Unavailable)?;
        let is_local = is_loopback(&url);
        let metadata: Metadata = requests::get(url).await?;
        if metadata.issuer != self.url {
            let problem = format!("{} calls itself {}: use that", self.url, metadata.issuer);
            return Err(OpenIdError::Unavailable(problem));
        }

        let mut published = Published { metadata, keys: Vec::new(), is_local };
        let url = published.endpoint(Some(&published.metadata.jwks_uri))?;
        let KeySet { keys } = requests::get(url).await?;
        // RFC 7517, section 5: a key of an unknown type doesn't spoil the others.
        published.keys = keys.into_iter().flat_map(serde_json::from_value).collect();
        Ok(published)
    }
}
