//! `/shoal/sign-in`, which needs no token, and the providers, rules and sessions behind it.

use base::Millis;
use docker_api::object::{
    ProviderObject, SessionSummary, SignInPage, SignInProof, SignInRuleObject, SignInStart,
};
use docker_api::{ApiRequest, ApiResult, Body, percent_encode};
use http::{Response, StatusCode, header};
use manager::ClusterRequest;
use manager::api::callback_url;
use serde::de::DeserializeOwned;
use state::Snapshot;
use types::sign_in::{Provider, ProviderKind, Session, SignInRule};
use types::{ApiToken, Fault, RedactedString};

use super::tokens::{read_grants, shown_grants};
use crate::server::set_object_name;

pub(crate) const ROOT: &str = "/shoal/sign-in";
/// Anyone can send these bodies.
const BODY_BYTES_MAX: usize = 32 << 10;
const RANDOM_CHARS_MAX: usize = 128;

async fn small_body<T: DeserializeOwned>(request: &mut ApiRequest) -> Result<T, Fault> {
    let bytes = request.bytes(BODY_BYTES_MAX).await?;
    // The parser's message could quote a token, and would reach the audit trail.
    serde_json::from_slice(&bytes).map_err(|_| Fault::invalid("body", "is not the expected JSON"))
}

pub(crate) async fn choices(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let for_people = cluster.view.providers().filter(|it| it.kind == ProviderKind::Oidc);
    Ok(docker_api::json(&Vec::from_iter(for_people.map(|provider| &provider.name))))
}

pub(crate) async fn begin(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let SignInStart { provider, state, challenge, port } = small_body(&mut request).await?;
    for (field, text) in [("State", &state), ("Challenge", &challenge)] {
        let is_plain = text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
        if !is_plain || !(1..=RANDOM_CHARS_MAX).contains(&text.len()) {
            return Err(Fault::invalid(field, "use 1 to 128 letters, digits, - and _"));
        }
    }

    let state = format!("{provider}~{port}~{state}");
    let url = cluster.begin_sign_in(&provider, &state, &challenge).await?;
    Ok(docker_api::json(&SignInPage { url }))
}

/// Passes the provider's code on to the dashboard, or to the CLI on the browser's own machine. It
/// is of no use without the verifier, which only the client that began the sign-in has.
pub(crate) async fn callback(_: crate::server::ApiServer, request: ApiRequest) -> ApiResult {
    let invalid = || Fault::invalid("state", "is not from a sign-in with this provider");
    let parts = Vec::from_iter(request.query.get("state").split('~'));
    let [provider, port, state] = parts[..] else { return Err(invalid()) };
    let port: u16 =
        port.parse().ok().filter(|_| provider == request.parameter).ok_or_else(invalid)?;

    let [code, error, reason] =
        ["code", "error", "error_description"].map(|it| request.query.get(it));
    let error = format!("{error} {reason}");
    let [state, code, error] = [state, code, error.trim()].map(percent_encode);
    let result = format!("state={state}&code={code}&error={error}");
    let location = match port {
        0 => format!("{}/#{result}", docker_api::dashboard::ROOT),
        port => format!("http://127.0.0.1:{port}/?{result}"),
    };
    let response = Response::builder().status(StatusCode::SEE_OTHER);
    let response = response.header(header::LOCATION, location);
    response.header(header::CACHE_CONTROL, "no-store").body(Body::default()).map_err(|_| invalid())
}

pub(crate) async fn finish(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let SignInProof { provider, code, verifier, id_token } = small_body(&mut request).await?;
    let session = match id_token.as_str() {
        "" => cluster.finish_sign_in(&provider, &code, &verifier).await?,
        token => cluster.exchange_id_token(token).await?,
    };
    Ok(docker_api::created(&session))
}

pub(crate) async fn sign_out(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    cluster.sign_out().await?;
    Ok(docker_api::no_content())
}

fn shown_provider(view: &Snapshot, provider: &Provider) -> ProviderObject {
    let callback = callback_url(view, &provider.name).ok();
    ProviderObject {
        name: provider.name.clone(),
        r#type: provider.kind,
        issuer: provider.issuer.clone(),
        client_id: provider.client_id.clone(),
        client_secret: String::new(),
        scopes: provider.scopes.clone(),
        session_lifetime_ms: provider.session_lifetime.0,
        redirect_uri: callback.filter(|_| provider.kind == ProviderKind::Oidc).unwrap_or_default(),
    }
}

pub(crate) async fn providers(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let shown = cluster.view.providers().map(|provider| shown_provider(&cluster.view, provider));
    Ok(docker_api::json(&Vec::from_iter(shown)))
}

pub(crate) async fn set_provider(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let wanted: ProviderObject = small_body(&mut request).await?;
    let provider = Provider {
        name: request.parameter,
        kind: wanted.r#type,
        issuer: wanted.issuer,
        client_id: wanted.client_id,
        client_secret: RedactedString(wanted.client_secret),
        scopes: wanted.scopes,
        session_lifetime: Millis(wanted.session_lifetime_ms),
    };
    let shown = shown_provider(&cluster.view, &provider);
    cluster.set_provider(provider).await?;
    Ok(docker_api::json(&shown))
}

pub(crate) async fn remove_provider(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_provider(&request.parameter).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn rules(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let shown = |SignInRule { name, provider, claims, grants }| SignInRuleObject {
        name,
        provider,
        claims,
        grants: shown_grants(&grants),
    };
    Ok(docker_api::json(&Vec::from_iter(cluster.view.sign_in_rules().cloned().map(shown))))
}

pub(crate) async fn create_rule(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let SignInRuleObject { name, provider, claims, grants } = request.json().await?;
    set_object_name(&request, &name);
    let rule = SignInRule { name, provider, claims, grants: read_grants(grants)? };
    cluster.create_sign_in_rule(rule).await?;
    Ok(docker_api::empty())
}

pub(crate) async fn remove_rule(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_sign_in_rule(&request.parameter).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn sessions(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let now = cluster.api.now();
    let shown = |(token, session): (&ApiToken, &Session)| SessionSummary {
        name: token.name.clone(),
        person: session.person.clone(),
        rules: session.rules.clone(),
        grants: shown_grants(&token.grants),
        created: token.created,
        expires: token.expires,
    };
    let open = cluster.view.sessions().filter(|(token, _)| now < token.expires);
    Ok(docker_api::json(&Vec::from_iter(open.map(shown))))
}

pub(crate) async fn end_sessions(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.end_sessions(&request.parameter).await?;
    Ok(docker_api::no_content())
}
