//! Searches a registry with `GET /v1/search`, which Docker Hub and a few others support.
//!
//! Credentials are sent only to the registry that the search term names.

use futures::future::BoxFuture;
use http_client::ViaProxy;
use interfaces::runtime::RegistryAuth;
use serde::{Deserialize, Serialize};

use crate::DOCUMENT_BYTES_MAX;
use crate::RegistryClient;
use crate::auth::{ClientAuth, LoginTarget, connect, log_in};
use crate::error::{RegistryError, failed, invalid, refused};
use crate::go_json;
use crate::lookup::{api_host, login_failed};
use crate::redirect;
use crate::transport::{read_body, route_to};

/// A repository that was found. The field names are those of Docker's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SearchResult {
    pub name: String,
    pub description: Option<String>,
    pub star_count: u64,
    pub is_official: bool,
}

#[derive(Deserialize)]
struct Page {
    #[serde(deserialize_with = "go_json::or_default")]
    results: Vec<SearchResult>,
}

impl RegistryClient {
    /// Searches Docker Hub, or another registry if the term has the form `HOST/WORD`.
    pub fn search_images<'a>(
        &'a self,
        term: &'a str,
        limit: usize,
        auth: Option<RegistryAuth>,
    ) -> BoxFuture<'a, Result<Vec<SearchResult>, RegistryError>> {
        Box::pin(async move { search(term, limit, auth, &self.insecure).await })
    }
}

/// Splits a term into the registry's host and the query.
fn split_term(term: &str) -> (&str, &str) {
    let is_host = |first: &str| first == "localhost" || first.contains(['.', ':']);
    let (host, query) =
        term.split_once('/').filter(|(first, _)| is_host(first)).unwrap_or(("", term));
    match api_host(host) {
        hub if hub == api_host("") => {
            (HUB_SEARCH_HOST, query.strip_prefix("library/").unwrap_or(query))
        }
        host => (host, query),
    }
}

async fn search(
    term: &str,
    limit: usize,
    auth: Option<RegistryAuth>,
    insecure: &[String],
) -> Result<Vec<SearchResult>, RegistryError> {
    if term.is_empty() || term.contains("://") {
        return Err(invalid("term", format!("{term:?}: use WORD or HOST/WORD, without a scheme")));
    }
    let (host, query) = split_term(term);
    let denied = |error| login_failed(host, error);
    let (connection, scheme) =
        connect(host, &route_to(host, insecure).await).await.map_err(denied)?;
    let client_auth = match auth {
        None => ClientAuth::Anonymous,
        Some(RegistryAuth::Password { username, password }) => {
            ClientAuth::Basic(username, password)
        }
        Some(token) => {
            let registry =
                LoginTarget { connection: &connection, scopes: "registry:catalog:search" };
            log_in(&registry, scheme, Some(&token)).await.map_err(denied)?.auth
        }
    };
    let mut url = connection.url("/v1/search");
    url.query_pairs_mut().append_pair("q", query).append_pair("n", &limit.to_string());
    let get = |hop: reqwest::Url| {
        connection.authorize(
            &client_auth,
            &hop,
            connection.client.get(hop.clone()).header("X-Docker-Token", "true"),
        )
    };
    let response = redirect::send(url, connection.redirect_policy(), get).await;
    let response = response.map_err(|error| failed(STEP, &error))?;
    let broken = |error: reqwest::Error| failed(STEP, &error.without_url());
    let status = response.status();
    let via = ViaProxy::of_response(&response);
    let body = read_body(response, DOCUMENT_BYTES_MAX as usize).await.map_err(broken)?;
    let problem = match (status.as_u16(), serde_json::from_slice::<Page>(&body)) {
        (200, Ok(page)) => return Ok(page.results.into_iter().take(limit).collect()),
        (200 | 404 | 405 | 501, _) => format!(
            "{host} does not support search; {} lists its repositories, and /v2/NAME/tags/list \
             lists their tags",
            connection.url("/v2/_catalog")
        ),
        (401 | 403, _) => format!("{host} returned {status}{via}; log in first"),
        _ => format!("{host} returned {status}{via}"),
    };
    Err(refused(STEP, problem))
}

/// Docker Hub serves searches on another host than images.
const HUB_SEARCH_HOST: &str = "index.docker.io";

const STEP: &str = "cannot search the registry";

#[cfg(test)]
mod tests {
    use super::super::auth::tests::{http, serve};
    use super::*;

    #[test]
    fn a_term_without_a_host_means_docker_hub() {
        assert_eq!(split_term("library/redis"), ("index.docker.io", "redis"));
        assert_eq!(split_term("team/app"), ("index.docker.io", "team/app"));
        assert_eq!(split_term("docker.io/a.b"), ("index.docker.io", "a.b"));
        assert_eq!(split_term("localhost/library/x"), ("localhost", "library/x"));
    }

    #[tokio::test]
    async fn a_search_sends_the_credentials_and_the_limit() {
        let page = r#"{"results":[{"name":"a","description":null,"star_count":3},{"name":"b"}]}"#;
        let (address, server) = serve(vec![http("200 OK", "", "{}"), http("200 OK", "", page)]);
        let auth = RegistryAuth::Password { username: "u".into(), password: "p".into() };
        let found = search(&format!("{address}/a&b"), 1, Some(auth), &[]).await.unwrap();
        assert_eq!(found, [SearchResult { name: "a".into(), star_count: 3, ..Default::default() }]);
        let scheme = server.join().unwrap().remove(1);
        assert!(scheme.starts_with("GET /v1/search?q=a%26b&n=1 "), "{scheme}");
        assert!(scheme.contains("authorization: Basic dTpw"), "{scheme}");
    }
}
