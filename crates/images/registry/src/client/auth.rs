//! Authenticates the requests of a session, and logs in again when the registry rejects a token.
//!
//! Invariant: the user's credentials go only to the registry and to the token server that the
//! registry itself names. A server that the registry redirects to gets an anonymous token at most.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use interfaces::runtime::RegistryAuth;
use reqwest::{RequestBuilder, Response, StatusCode, Url};

use super::RegistrySession;
use crate::auth::{AuthScheme, ClientAuth, LoginTarget, connect, log_in};
use crate::error::RegistryError;
use crate::redirect::{self, RedirectPolicy};
use crate::retry::RequestError;
use crate::transport::Connection;

/// A connection to the registry and the current login, shared by parallel requests.
pub(super) struct ActiveLogin {
    pub(super) connection: Arc<Connection>,
    /// The challenge that `auth` answers.
    scheme: AuthScheme,
    /// The scopes requested beyond the session's own, separated by spaces.
    more_scopes: String,
    auth: ClientAuth,
    renew_at: Option<Instant>,
}

/// An anonymous token for a server that the registry redirects to.
#[derive(Clone)]
pub(super) struct RedirectToken {
    server: Url,
    auth: ClientAuth,
}

/// The purpose of a request, which decides how redirects and refusals are handled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestPurpose {
    /// Downloads content that the caller verifies by its digest.
    Blob,
    /// Only saves work, so a refusal is not worth many logins.
    Shortcut,
    Other,
}

impl RegistrySession {
    /// Returns the current login, and renews it first if it is about to expire.
    pub(super) async fn current_login(&self) -> Result<Arc<ActiveLogin>, RegistryError> {
        let mut current = self.pass.lock().await;
        let pass = match current.as_ref() {
            Some(pass) if pass.renew_at.is_none_or(|at| Instant::now() < at) => Arc::clone(pass),
            // The connection is kept, so a server that once had TLS is never tried without it.
            Some(old) => self.log_in(&old.connection, old.scheme.clone(), &old.more_scopes).await?,
            None => {
                let route = self.route().await;
                let (connection, scheme) = self.retry_login(|| connect(&self.host, &route)).await?;
                self.log_in(&Arc::new(connection), scheme, &self.source_scopes).await?
            }
        };
        *current = Some(Arc::clone(&pass));
        Ok(pass)
    }

    /// Sends a request, and again with a new login whenever the registry rejects the current one.
    pub(super) async fn send(
        &self,
        url: &Url,
        purpose: RequestPurpose,
        build: impl Fn(&Connection, Url) -> RequestBuilder,
    ) -> Result<Response, RequestError> {
        let mut pass = self.current_login().await.map_err(RequestError::Login)?;
        let mut served = self.served.load(Ordering::Relaxed);
        let mut renewals = 0;
        loop {
            let response = self.send_once(&pass, url, purpose, &build).await?;
            let server = response.url().clone();
            let scheme = AuthScheme::from_headers(response.headers());
            let result = RequestError::check(response).await;
            let error = match result {
                Err(error) if error.may_need_login() => error,
                result => {
                    self.served.fetch_add(1, Ordering::Relaxed);
                    return result;
                }
            };
            // Parallel requests share a token, and one of them can lose the race for each new
            // token. That says nothing about the credentials as long as the others succeed.
            let served_now = self.served.load(Ordering::Relaxed);
            if std::mem::replace(&mut served, served_now) != served_now {
                renewals = 0;
            }
            renewals += 1;
            let limit = renewals_max(&error, &scheme, purpose, served);
            if !pass.connection.is_same_origin(&server) {
                // The registry itself may have needed a login on the way there.
                let may_renew = renewals <= limit + 1;
                if may_renew && self.fetch_redirect_token(&pass.connection, &server, scheme).await?
                {
                    continue;
                }
                let server = redirect::origin_of(&server);
                return Err(RequestError::Redirected { server, error: Box::new(error) });
            }
            let scheme = self.next_scheme(&pass, scheme, served).filter(|_| renewals <= limit);
            let Some(scheme) = scheme else { return Err(error) };
            pass = self.renew(&pass, scheme).await.map_err(RequestError::Login)?;
        }
    }

    async fn send_once(
        &self,
        pass: &ActiveLogin,
        url: &Url,
        purpose: RequestPurpose,
        build: &impl Fn(&Connection, Url) -> RequestBuilder,
    ) -> Result<Response, RequestError> {
        let foreign = self.redirect_token.lock().clone();
        let follow = if purpose == RequestPurpose::Blob {
            RedirectPolicy::Anywhere
        } else {
            pass.connection.redirect_policy()
        };
        let signed = |hop: Url| {
            let auth = match &foreign {
                _ if pass.connection.is_same_origin(&hop) => &pass.auth,
                Some(token) if token.server.origin() == hop.origin() => &token.auth,
                _ => &ClientAuth::Anonymous,
            };
            auth.apply(build(&pass.connection, hop))
        };
        Ok(redirect::send(url.clone(), follow, signed).await?)
    }

    /// The challenge to answer after a refusal, or `None` if another login would be no different.
    fn next_scheme(
        &self,
        pass: &ActiveLogin,
        scheme: AuthScheme,
        served: u64,
    ) -> Option<AuthScheme> {
        let has_password = matches!(self.credentials, Some(RegistryAuth::Password { .. }));
        match (scheme, &pass.scheme) {
            _ if matches!(self.credentials, Some(RegistryAuth::RegistryToken(_))) => None,
            (scheme @ AuthScheme::Token(_), _) => Some(scheme),
            (AuthScheme::Password, AuthScheme::Token(_)) if has_password && served == 0 => {
                Some(AuthScheme::Password)
            }
            // Harbor rejects an expired token with a Basic challenge, and ECR Public with none.
            (_, known @ AuthScheme::Token(_)) => Some(known.clone()),
            (AuthScheme::Password, AuthScheme::Anonymous) => Some(AuthScheme::Password),
            _ => None,
        }
    }

    /// Replaces a rejected login, unless a parallel request has already done so.
    async fn renew(
        &self,
        old: &Arc<ActiveLogin>,
        scheme: AuthScheme,
    ) -> Result<Arc<ActiveLogin>, RegistryError> {
        let mut current = self.pass.lock().await;
        if let Some(newer) = current.as_ref().filter(|newer| !Arc::ptr_eq(newer, old)) {
            return Ok(Arc::clone(newer));
        }
        let more_scopes = format!("{} {}", self.source_scopes, scheme.missing_scopes());
        let pass = self.log_in(&old.connection, scheme, more_scopes.trim()).await?;
        *current = Some(Arc::clone(&pass));
        Ok(pass)
    }

    async fn log_in(
        &self,
        connection: &Arc<Connection>,
        scheme: AuthScheme,
        mut more_scopes: &str,
    ) -> Result<Arc<ActiveLogin>, RegistryError> {
        let login = loop {
            let scopes = format!("{} {more_scopes}", self.scopes);
            let registry = LoginTarget { connection, scopes: scopes.trim() };
            let attempt = || log_in(&registry, scheme.clone(), self.credentials.as_ref());
            match self.retry_login(attempt).await {
                // Quay and GHCR reject the whole request if they dislike one of its scopes.
                Err(_) if !more_scopes.is_empty() => more_scopes = "",
                login => break login?,
            }
        };
        Ok(Arc::new(ActiveLogin {
            connection: Arc::clone(connection),
            scheme,
            more_scopes: more_scopes.to_owned(),
            auth: login.auth,
            renew_at: login.lifetime.map(|lasts| Instant::now() + lasts.mul_f64(RENEW_AFTER_SHARE)),
        }))
    }

    /// Returns `false` if the server does not offer tokens, or an anonymous one is of no use.
    async fn fetch_redirect_token(
        &self,
        connection: &Connection,
        server: &Url,
        scheme: AuthScheme,
    ) -> Result<bool, RequestError> {
        let AuthScheme::Token(challenge) = &scheme else { return Ok(false) };
        if self.is_push {
            return Ok(false);
        }
        // The repository may have another name on that server.
        let scopes = if challenge.scope.is_empty() { &self.scopes } else { &challenge.scope };
        let registry = LoginTarget { connection, scopes };
        let login = self.retry_login(|| log_in(&registry, scheme.clone(), None)).await;
        let auth = login.map_err(RequestError::Login)?.auth;
        let token = RedirectToken { server: server.clone(), auth };
        *self.redirect_token.lock() = Some(token);
        Ok(true)
    }
}

/// How many logins in a row a request may use while no request of the session succeeds. `served`
/// counts the requests that have succeeded so far.
fn renewals_max(
    error: &RequestError,
    scheme: &AuthScheme,
    purpose: RequestPurpose,
    served: u64,
) -> u32 {
    let is_challenge = error.status() == Some(StatusCode::UNAUTHORIZED);
    if served == 0 {
        return u32::from(is_challenge);
    }
    if purpose == RequestPurpose::Shortcut || !scheme.missing_scopes().is_empty() {
        return 1;
    }
    if is_challenge { RENEWALS_MAX } else { RENEWALS_UNASKED_MAX }
}

/// Credentials that have worked are probably still right, so a 401 means a revoked token.
const RENEWALS_MAX: u32 = 10;

/// After a 400 or 403, which more often means a missing permission than an expired token.
const RENEWALS_UNASKED_MAX: u32 = 3;

/// The part of a token's lifetime after which it is renewed.
const RENEW_AFTER_SHARE: f64 = 0.8;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::tests::{CHALLENGE, http, serve};
    use crate::parse_image_name;

    #[tokio::test]
    async fn a_token_that_has_expired_is_replaced_in_the_middle_of_a_pull() {
        let token = |name| http("200 OK", "", &format!("{{\"access_token\": \"{name}\"}}"));
        let manifest = || http("200 OK", "", "{}");
        let greeting = http("401 Unauthorized", CHALLENGE, "");
        let (address, server) =
            serve(vec![greeting, token("one"), manifest(), token("two"), manifest()]);
        let text = format!("{address}/team/app:1");
        let session = RegistrySession::new(&parse_image_name(&text).unwrap(), &text, None, &[]);
        for _ in 0..2 {
            session.manifest_bytes(&session.reference).await.unwrap();
            let mut pass = session.pass.lock().await;
            Arc::get_mut(pass.as_mut().unwrap()).unwrap().renew_at = Some(Instant::now());
        }
        let requested = server.join().unwrap();
        for (at, name) in [(2, "one"), (4, "two")] {
            assert!(
                requested[at].starts_with("GET /v2/team/app/manifests/1 "),
                "{}",
                requested[at]
            );
            assert!(
                requested[at].contains(&format!("authorization: Bearer {name}")),
                "{}",
                requested[at]
            );
        }
    }
}
