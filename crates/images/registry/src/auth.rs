//! Logs in to a registry: exchanges a user's credentials for the `Authorization` header that it
//! expects.
//!
//! This implements Docker's token protocol, and OAuth 2 for identity tokens. Failures are
//! classified as temporary or final, and the caller decides when to retry.
//!
//! Credentials travel unencrypted only if the registry itself may be reached that way. They never
//! follow a redirect to another server, and never appear in an error message.

use std::time::Duration;

use http_client::{TlsFailure, ViaProxy};
use interfaces::runtime::RegistryAuth;
use reqwest::header::{CONTENT_TYPE, HeaderMap, WWW_AUTHENTICATE};
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;

use crate::error::{RegistryError, refused};
use crate::redirect::{self, RedirectPolicy, SendError};
use crate::retry::{RequestError, retry_after};
use crate::transport::{Connection, Route, Transport, is_wrong_transport, read_body};

/// The registry to log in to, and the scopes to request.
#[derive(Clone, Copy)]
pub(crate) struct LoginTarget<'a> {
    pub(crate) connection: &'a Connection,
    /// The requested scopes, separated by spaces. Empty if the login is only being checked.
    pub(crate) scopes: &'a str,
}

/// Credentials that a request carries, if any.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum ClientAuth {
    Anonymous,
    Basic(String, String),
    Bearer(String),
}

impl std::fmt::Debug for ClientAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientAuth(redacted)")
    }
}

impl ClientAuth {
    pub(crate) fn apply(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Self::Anonymous => request,
            Self::Basic(name, password) => request.basic_auth(name, Some(password)),
            Self::Bearer(token) => request.bearer_auth(token),
        }
    }
}

/// The credentials to send with requests, and their lifetime.
#[derive(Debug, PartialEq)]
pub(crate) struct Login {
    pub(crate) auth: ClientAuth,
    /// `None` if the credentials do not expire.
    pub(crate) lifetime: Option<Duration>,
}

#[derive(Debug)]
pub(crate) enum LoginError {
    /// Worth retrying, after the delay that the server asked for, if any.
    Temporary {
        error: RegistryError,
        after: Option<Duration>,
    },
    /// The credentials, or their absence, are not accepted.
    Denied(String),
    Final(RegistryError),
}

/// The authentication that a server requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AuthScheme {
    Anonymous,
    Password,
    Token(BearerChallenge),
}

impl AuthScheme {
    /// Picks one of the schemes that a server offers, in one header or several. Like Docker, it
    /// prefers a token (`distribution/registry/client/auth`).
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let all = headers.get_all(WWW_AUTHENTICATE);
        let mut scheme = Self::Anonymous;
        for header in all.iter().filter_map(|header| header.to_str().ok()) {
            match BearerChallenge::parse(header) {
                Some(challenge) => return Self::Token(challenge),
                None => scheme = Self::Password,
            }
        }
        scheme
    }

    /// The scopes that a rejected token lacks. Other challenges are no guide: GHCR puts a
    /// placeholder into its `scope`.
    pub(crate) fn missing_scopes(&self) -> &str {
        match self {
            Self::Token(challenge) if challenge.error == "insufficient_scope" => &challenge.scope,
            _ => "",
        }
    }
}

/// Connects with the first transport that works, and returns the authentication that the registry
/// requires.
pub(crate) async fn connect(
    host: &str,
    route: &Route,
) -> Result<(Connection, AuthScheme), LoginError> {
    let late = |_| LoginError::Temporary {
        error: refused(LOGIN_STEP, format!("{host} did not respond in time")),
        after: None,
    };
    tokio::time::timeout(LOGIN_TIMEOUT, try_transports(host, route)).await.map_err(late)?
}

async fn try_transports(host: &str, route: &Route) -> Result<(Connection, AuthScheme), LoginError> {
    let transports = &route.transports;
    let mut first = None;
    for transport in transports {
        let connection =
            Connection::on_route(host, *transport, route).map_err(LoginError::Final)?;
        let registry = LoginTarget { connection: &connection, scopes: "" };
        let error = match connection.get(connection.url("/v2/"), &ClientAuth::Anonymous).await {
            Ok(response) if transports.len() > 1 && is_wrong_transport(*transport, &response) => {
                LoginError::Final(failed(&registry, "does not accept plain HTTP"))
            }
            Ok(response) => {
                let scheme = required_scheme(&registry, &response)?;
                return Ok((connection, scheme));
            }
            Err(error) => request_failed(&registry, &error),
        };
        // Report the first error, which is from the preferred way to connect.
        first.get_or_insert(error);
    }
    Err(first.expect("there is a way to every registry"))
}

fn required_scheme(
    registry: &LoginTarget<'_>,
    response: &Response,
) -> Result<AuthScheme, LoginError> {
    // Another server must not choose where the user's password goes.
    if !registry.connection.is_same_origin(response.url()) {
        return Ok(AuthScheme::Anonymous);
    }
    let scheme = AuthScheme::from_headers(response.headers());
    if scheme == AuthScheme::Anonymous {
        check_status(registry, response, "it")?;
    }
    Ok(scheme)
}

/// Gets the credentials that the registry requires, from its token server if it has one.
pub(crate) async fn log_in(
    registry: &LoginTarget<'_>,
    scheme: AuthScheme,
    credentials: Option<&RegistryAuth>,
) -> Result<Login, LoginError> {
    match tokio::time::timeout(LOGIN_TIMEOUT, exchange(registry, scheme, credentials)).await {
        Ok(result) => result,
        Err(_) => {
            let error = failed(registry, "did not respond in time");
            Err(LoginError::Temporary { error, after: None })
        }
    }
}

/// Checks that the registry accepts the credentials. Logging in alone does not always show that.
pub(crate) async fn check_credentials(
    host: &str,
    route: &Route,
    credentials: &RegistryAuth,
) -> Result<(), LoginError> {
    let (connection, scheme) = connect(host, route).await?;
    let registry = LoginTarget { connection: &connection, scopes: "" };
    let login = log_in(&registry, scheme, Some(credentials)).await?;
    let response = connection.get(connection.url("/v2/"), &login.auth).await;
    let response = response.map_err(|error| request_failed(&registry, &error))?;
    match response.status() {
        status if !status.is_success() && !connection.is_same_origin(response.url()) => {
            let other = redirect::origin_of(response.url());
            let words =
                format!("redirects to {other}, which returned {status}; log in there instead");
            Err(LoginError::Final(failed(&registry, &words)))
        }
        status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
            Err(LoginError::Denied(format!("it returned {status}")))
        }
        _ => check_status(&registry, &response, "the credentials"),
    }
}

fn failed(registry: &LoginTarget<'_>, problem: &str) -> RegistryError {
    refused(LOGIN_STEP, format!("{} {problem}", registry.connection.host))
}

pub(crate) const LOGIN_STEP: &str = "cannot log in to the registry";

async fn exchange(
    registry: &LoginTarget<'_>,
    scheme: AuthScheme,
    credentials: Option<&RegistryAuth>,
) -> Result<Login, LoginError> {
    let lasting = |auth| Ok(Login { auth, lifetime: None });
    let challenge = match (scheme, credentials) {
        (_, Some(RegistryAuth::RegistryToken(token))) => {
            return lasting(ClientAuth::Bearer(token.clone()));
        }
        (AuthScheme::Token(challenge), _) => challenge,
        (AuthScheme::Password, Some(RegistryAuth::Password { username, password })) => {
            return lasting(ClientAuth::Basic(username.clone(), password.clone()));
        }
        (AuthScheme::Password, Some(RegistryAuth::IdentityToken(_))) => {
            return Err(LoginError::Final(failed(
                registry,
                "does not accept identity tokens; log in with a username and a password",
            )));
        }
        _ => return lasting(ClientAuth::Anonymous),
    };
    let response = request_token(registry, &challenge, credentials).await?;
    let is_identity = matches!(credentials, Some(RegistryAuth::IdentityToken(_)));
    let what = if is_identity { "the identity token" } else { "the token request" };
    let response = RequestError::check(response).await.map_err(|error| match error {
        // GitLab explains here that an account with 2FA needs an access token.
        RequestError::Refused {
            status: status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN),
            words,
            ..
        } if !is_identity => {
            LoginError::Denied(format!("its token server returned {status}{words}"))
        }
        RequestError::Refused { status, words, after, .. } => {
            refusal(registry, what, status, &words, after)
        }
        error => LoginError::Final(failed(registry, &error.to_string())),
    })?;

    // A truncated body fails to parse.
    let body = read_body(response, RESPONSE_BYTES_MAX).await;
    let body = body.map_err(|error| request_failed(registry, &error.into()))?;
    let tokens: TokenResponse = serde_json::from_slice(&body)
        .map_err(|_| LoginError::Final(failed(registry, "returned an invalid token response")))?;
    tokens.login().ok_or_else(|| LoginError::Final(failed(registry, "returned no token")))
}

async fn request_token(
    registry: &LoginTarget<'_>,
    challenge: &BearerChallenge,
    credentials: Option<&RegistryAuth>,
) -> Result<Response, LoginError> {
    let connection = registry.connection;
    let refuse = |words| LoginError::Final(failed(registry, words));
    let realm = connection.url("/").join(&challenge.realm);
    let mut realm = realm.map_err(|_| refuse("refers to a token server with an invalid URL"))?;
    if credentials.is_some()
        && connection.transport == Transport::VerifiedTls
        && realm.scheme() != "https"
    {
        return Err(refuse("refers to a token server without TLS; nothing was sent to it"));
    }
    let sent = if let Some(RegistryAuth::IdentityToken(identity)) = credentials {
        let form = encode_form(&[
            ("grant_type", "refresh_token"),
            ("service", &challenge.service),
            ("client_id", "shoal"),
            ("scope", registry.scopes),
            ("refresh_token", identity),
        ]);
        let post = |hop: Url| {
            let request = connection.client.post(hop).body(form.clone());
            request.header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        };
        redirect::send(realm, RedirectPolicy::SameOrigin, post).await
    } else {
        let mut fields = vec![("service", challenge.service.as_str())];
        fields.retain(|(_, service)| !service.is_empty());
        fields.extend(registry.scopes.split_whitespace().map(|scope| ("scope", scope)));
        realm.query_pairs_mut().extend_pairs(fields);
        let origin = realm.origin();
        let get = |hop: Url| match credentials {
            Some(RegistryAuth::Password { username, password }) if hop.origin() == origin => {
                connection.client.get(hop).basic_auth(username, Some(password))
            }
            _ => connection.client.get(hop),
        };
        redirect::send(realm, connection.redirect_policy(), get).await
    };
    sent.map_err(|error| request_failed(registry, &error))
}

fn request_failed(registry: &LoginTarget<'_>, error: &SendError) -> LoginError {
    let words = base::chain(error).to_string();
    if registry.connection.transport == Transport::VerifiedTls {
        let failure = TlsFailure::find(error);
        if failure == Some(TlsFailure::NotTls) {
            return LoginError::Final(failed(
                registry,
                "does not support TLS; if that is intended, add it to insecure_registries on this \
                 node",
            ));
        }
        if failure == Some(TlsFailure::UntrustedCertificate) {
            let host = &registry.connection.host;
            let hint = format!(
                "presented an untrusted certificate ({words}); put its CA certificate in \
                 /etc/docker/certs.d/{host}/ca.crt on this node, or in the system's trust store"
            );
            return LoginError::Final(failed(registry, &hint));
        }
    }
    let is_final = error.is_final();
    let error = failed(registry, &format!("cannot be reached: {words}"));
    if is_final { LoginError::Final(error) } else { LoginError::Temporary { error, after: None } }
}

fn check_status(
    registry: &LoginTarget<'_>,
    response: &Response,
    what: &str,
) -> Result<(), LoginError> {
    let via = ViaProxy::of_response(response);
    match response.status() {
        status if status.is_success() => Ok(()),
        status @ (StatusCode::FORBIDDEN | StatusCode::PROXY_AUTHENTICATION_REQUIRED)
            if via.is_used() =>
        {
            let hint = "if the proxy has refused the request, add the registry to NO_PROXY";
            Err(LoginError::Final(failed(registry, &format!("returned {status}{via}; {hint}"))))
        }
        status => Err(refusal(registry, what, status, &via.to_string(), retry_after(response))),
    }
}

/// Treats an overloaded server as a temporary failure, with the delay that it asks for.
fn refusal(
    registry: &LoginTarget<'_>,
    what: &str,
    status: StatusCode,
    reason: &str,
    after: Option<Duration>,
) -> LoginError {
    let is_temporary = status.is_server_error()
        || matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT);
    if is_temporary {
        let error = failed(registry, &format!("is not ready ({status}{reason})"));
        return LoginError::Temporary { error, after };
    }

    let words = format!("rejected {what} ({status}{reason}); log in again");
    if status == StatusCode::UNAUTHORIZED {
        let problem = format!("{} {words}", registry.connection.host);
        return LoginError::Final(RegistryError::LoginRejected { step: LOGIN_STEP, problem });
    }
    LoginError::Final(failed(registry, &words))
}

#[derive(Deserialize)]
struct TokenResponse {
    access_token: Option<String>,
    /// The older name.
    token: Option<String>,
    /// Seconds. An odd value is no reason to reject the token.
    #[serde(default)]
    expires_in: serde_json::Value,
}

impl TokenResponse {
    fn login(self) -> Option<Login> {
        // Harbor sends both fields and leaves one of them empty.
        let mut tokens = [self.access_token, self.token].into_iter().flatten();
        let token = tokens.find(|token| !token.is_empty())?;
        let seconds = self.expires_in.as_f64().unwrap_or_default();
        let lasts = Duration::from_secs_f64(seconds.clamp(TOKEN_SECONDS_MIN, TOKEN_SECONDS_MAX));
        Some(Login { auth: ClientAuth::Bearer(token), lifetime: Some(lasts) })
    }
}

/// `Bearer realm="…",service="…"`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BearerChallenge {
    realm: String,
    service: String,
    pub(crate) scope: String,
    error: String,
}

impl BearerChallenge {
    /// Finds the bearer challenge in a header. Commas separate both the schemes and their
    /// parameters.
    fn parse(header: &str) -> Option<Self> {
        let mut found = Self::default();
        let mut is_bearer = false;
        let mut rest = header.trim();
        while !rest.is_empty() {
            let (mut name, after) = rest.split_once('=')?;
            if let Some((schemes, parameter)) = name.trim().rsplit_once(' ') {
                if !found.realm.is_empty() {
                    break;
                }
                // Schemes without parameters may come first.
                let scheme = schemes.rsplit(' ').next().unwrap_or_default();
                is_bearer = scheme.eq_ignore_ascii_case("bearer");
                name = parameter;
            }
            let (value, next) = match after.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"')?,
                None => after.split_at(after.find(',').unwrap_or(after.len())),
            };
            match name.trim().to_ascii_lowercase().as_str() {
                "realm" if is_bearer => found.realm = value.to_owned(),
                "service" if is_bearer => found.service = value.to_owned(),
                "scope" if is_bearer => found.scope = value.to_owned(),
                "error" if is_bearer => found.error = value.to_owned(),
                _ => {}
            }
            rest = next.trim_start().trim_start_matches(',').trim_start();
        }
        (!found.realm.is_empty()).then_some(found)
    }
}

fn encode_form(fields: &[(&str, &str)]) -> String {
    let pair =
        |(name, value): &(&str, &str)| format!("{name}={}", base::percent::percent_encode(value));
    fields.iter().map(pair).collect::<Vec<_>>().join("&")
}

/// Covers both requests of a login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The token specification's default and minimum. With less, every request would log in again.
const TOKEN_SECONDS_MIN: f64 = 60.0;
const TOKEN_SECONDS_MAX: f64 = 86_400.0;

/// A token is a few kilobytes long.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;

#[cfg(test)]
pub(crate) mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn challenges_are_parsed() {
        let good = |realm: &str, service: &str| {
            Some(BearerChallenge {
                realm: realm.into(),
                service: service.into(),
                ..BearerChallenge::default()
            })
        };
        for (header, expected) in [
            (
                "Bearer realm=\"https://a/t?x=1\",service=\"r, s\",scope=\"x\"",
                good("https://a/t?x=1", "r, s")
                    .map(|rest| BearerChallenge { scope: "x".into(), ..rest }),
            ),
            ("bearer service=r, realm=\"https://a\"", good("https://a", "r")),
            ("Bearer realm=\"unclosed", None),
            ("Bearer service=\"r\"", None),
            ("Basic realm=\"r\"", None),
            ("Basic realm=\"r\", Bearer realm=\"https://a\",service=\"s\"", good("https://a", "s")),
            ("Bearer realm=\"https://a\", Basic realm=\"r\"", good("https://a", "")),
            ("Negotiate, Bearer realm=\"https://a\"", good("https://a", "")),
            ("", None),
        ] {
            assert_eq!(BearerChallenge::parse(header), expected, "{header}");
        }
        assert_eq!(encode_form(&[("a", "b c"), ("d", "é/~")]), "a=b%20c&d=%C3%A9%2F~");
    }

    /// Serves the given responses in order, with `ADDRESS` replaced by the server's address.
    /// Returns the requests that it received.
    pub(crate) fn serve(answers: Vec<String>) -> (String, std::thread::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let own = address.clone();
        let server = std::thread::spawn(move || {
            let response = |response: String| {
                let mut stream = listener.accept().unwrap().0;
                let mut scheme = Vec::new();
                let mut buffer = [0; 4096];
                loop {
                    let count = stream.read(&mut buffer).unwrap();
                    scheme.extend_from_slice(&buffer[..count]);
                    let text = String::from_utf8_lossy(&scheme).into_owned();
                    let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
                    let length = head.to_ascii_lowercase();
                    let length = length.split("content-length: ").nth(1);
                    let length = length.and_then(|l| l.lines().next()?.parse().ok());
                    if body.len() >= length.unwrap_or(0usize) {
                        stream.write_all(response.replace("ADDRESS", &own).as_bytes()).unwrap();
                        return text;
                    }
                }
            };
            answers.into_iter().map(response).collect()
        });
        (address, server)
    }

    pub(crate) fn http(status: &str, headers: &str, body: &str) -> String {
        let length = body.len();
        format!(
            "HTTP/1.1 {status}\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n\
             {body}"
        )
    }

    pub(crate) const CHALLENGE: &str =
        "WWW-Authenticate: Bearer realm=\"http://ADDRESS/token\",service=\"reg\"\r\n";

    fn identity() -> Option<RegistryAuth> {
        Some(RegistryAuth::IdentityToken("hush hush".into()))
    }

    async fn try_login(
        address: &str,
        credentials: Option<RegistryAuth>,
    ) -> Result<Login, LoginError> {
        let (connection, scheme) = connect(address, &Transport::Plain.into()).await?;
        let registry = LoginTarget { connection: &connection, scopes: "repository:team/app:pull" };
        log_in(&registry, scheme, credentials.as_ref()).await
    }

    #[tokio::test]
    async fn credentials_are_exchanged_for_an_expiring_token() {
        let form = "grant_type=refresh_token&service=reg&client_id=shoal\
                    &scope=repository%3Ateam%2Fapp%3Apull&refresh_token=hush%20hush";
        let query = "GET /token?service=reg&scope=repository%3Ateam%2Fapp%3Apull HTTP/1.1";
        let password = RegistryAuth::Password { username: "me".into(), password: "hush".into() };
        for (credentials, begin, part) in [
            (identity(), "POST /token ", form),
            (Some(password), query, "authorization: Basic bWU6aHVzaA=="),
            (None, query, "host: "),
        ] {
            let (address, server) = serve(vec![
                http("401 Unauthorized", CHALLENGE, ""),
                http("200 OK", "", "{\"access_token\": \"short\", \"expires_in\": 300}"),
            ]);
            let login = try_login(&address, credentials).await.unwrap();
            let lifetime = Some(Duration::from_secs(300));
            assert_eq!(login, Login { auth: ClientAuth::Bearer("short".into()), lifetime });
            let scheme = server.join().unwrap();
            assert!(scheme[0].starts_with("GET /v2/ "), "{}", scheme[0]);
            assert!(!scheme[0].contains("hush") && !scheme[0].contains("Basic"), "{}", scheme[0]);
            assert!(scheme[1].starts_with(begin) && scheme[1].contains(part), "{}", scheme[1]);
        }
    }

    #[test]
    fn a_token_lasts_between_a_minute_and_a_day() {
        for (expires_in, seconds) in [
            ("0", 60),
            ("-5", 60),
            ("null", 60),
            ("\"soon\"", 60),
            ("300.0", 300),
            ("18446744073709551615", 86_400),
            ("1e300", 86_400),
        ] {
            let text =
                format!(r#"{{"token": "", "access_token": "t", "expires_in": {expires_in}}}"#);
            let login = serde_json::from_str::<TokenResponse>(&text).unwrap().login().unwrap();
            assert_eq!(login.lifetime, Some(Duration::from_secs(seconds)), "{expires_in}");
        }
    }

    #[tokio::test]
    async fn errors_do_not_contain_the_token() {
        let denied = || http("401 Unauthorized", CHALLENGE, "");
        let elsewhere = "Location: http://127.0.0.1:1/\r\n";
        let basic = http("401 Unauthorized", "WWW-Authenticate: Basic realm=\"r\"\r\n", "");
        for (answers, words) in [
            (vec![denied(), http("401 Unauthorized", "", "hush")], "rejected the identity"),
            (vec![denied(), http("307 Temporary Redirect", elsewhere, "")], "must not receive"),
            (vec![denied(), http("200 OK", "", "{}")], "returned no token"),
            (vec![denied(), http("200 OK", "", "<html>")], "an invalid token response"),
            (vec![basic], "does not accept identity tokens"),
        ] {
            let (address, server) = serve(answers);
            let Err(LoginError::Final(error)) = try_login(&address, identity()).await else {
                panic!("{words}")
            };
            let error = error.to_string();
            assert!(error.contains(words) && !error.contains("hush"), "{error}");
            server.join().unwrap();
        }
    }

    #[tokio::test]
    async fn an_overloaded_server_is_a_temporary_failure() {
        let wait = "Retry-After: 7\r\n";
        for (status, headers, expected) in [
            ("429 Too Many Requests", wait, Some(7)),
            ("503 Service Unavailable", "", None),
            ("500 Internal Server Error", "Retry-After: soon\r\n", None),
        ] {
            let first = http("401 Unauthorized", CHALLENGE, "");
            for answers in [vec![http(status, headers, "")], vec![first, http(status, headers, "")]]
            {
                let (address, server) = serve(answers);
                let result = try_login(&address, None).await;
                let Err(LoginError::Temporary { after, .. }) = result else { panic!("{result:?}") };
                assert_eq!(after, expected.map(Duration::from_secs), "{status}");
                server.join().unwrap();
            }
        }
        let first = http("401 Unauthorized", CHALLENGE, "");
        let (address, server) = serve(vec![first, http("403 Forbidden", "", "")]);
        assert!(matches!(try_login(&address, None).await, Err(LoginError::Denied(_))));
        server.join().unwrap();
    }

    #[tokio::test]
    async fn a_token_servers_reason_reaches_the_user() {
        for (status, body) in [
            ("401 Unauthorized", r#"{"details":"quota exceeded"}"#),
            ("429 Too Many Requests", r#"{"errors":[{"message":"quota exceeded"}]}"#),
            ("400 Bad Request", r#"{"error":"denied","error_description":"quota exceeded"}"#),
        ] {
            let challenge = http("401 Unauthorized", CHALLENGE, "");
            let (address, server) = serve(vec![challenge, http(status, "", body)]);
            let error = try_login(&address, None).await.unwrap_err();
            assert!(format!("{error:?}").contains("quota exceeded"), "{error:?}");
            server.join().unwrap();
        }
    }

    #[tokio::test]
    async fn a_registry_without_tls_is_named_as_such() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            // The server doesn't see a valid request, so it doesn't wait for the rest.
            let _ = stream.read(&mut [0; 4096]).unwrap();
            stream.write_all(http("400 Bad Request", "", "").as_bytes()).unwrap();
        });
        let result = connect(&address, &Transport::VerifiedTls.into()).await;
        server.join().unwrap();
        let Err(LoginError::Final(error)) = result else { panic!("{result:?}") };
        assert!(error.to_string().contains("insecure_registries"), "{error}");
    }

    #[tokio::test]
    async fn a_token_is_preferred_among_several_schemes() {
        let both = format!("WWW-Authenticate: Basic realm=\"r\"\r\n{CHALLENGE}");
        let token = http("200 OK", "", "{\"token\": \"one\"}");
        let (address, server) = serve(vec![http("401 Unauthorized", &both, ""), token]);
        let login = try_login(&address, None).await.unwrap();
        assert_eq!(login.auth, ClientAuth::Bearer("one".into()));
        server.join().unwrap();
    }

    #[tokio::test]
    async fn an_open_registry_gets_no_credentials() {
        let (address, server) = serve(vec![http("200 OK", "", "{}")]);
        let login = try_login(&address, identity()).await.unwrap();
        assert_eq!(login, Login { auth: ClientAuth::Anonymous, lifetime: None });
        server.join().unwrap();
    }
}
