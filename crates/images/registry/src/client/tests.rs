//! Tests pulls and pushes against mocks that behave like real registries.

mod manifests;
mod mock;

use futures::future::try_join_all;
use serde_json::json;

use self::mock::{BASIC, MockRegistry, Server, redirect, refusal, unauthorized};
use super::upload::BlobContent;
use super::*;
use crate::auth::check_credentials;
use crate::auth::tests::{CHALLENGE, http, serve};
use crate::parse_image_name;

const BLOBS: [&str; 6] = ["one", "two", "three", "four", "five", "six"];

fn password() -> RegistryAuth {
    RegistryAuth::Password { username: "me".into(), password: "hush".into() }
}

fn session(server: &Server, credentials: Option<RegistryAuth>) -> RegistrySession {
    let text = format!("{}/team/app:1", server.address);
    RegistrySession::new(&parse_image_name(&text).unwrap(), &text, credentials, &[])
}

fn descriptor(content: &str) -> Descriptor {
    let digest = digest_of(content.as_bytes());
    let fields = serde_json::json!({ "mediaType": "", "digest": digest, "size": content.len() });
    serde_json::from_value(fields).unwrap()
}

/// Uploads all blobs in parallel, and then the manifest.
async fn push(server: &Server) -> Result<(), RegistryError> {
    let session = session(server, Some(password())).for_pushing(["base"].into_iter());
    let upload = async |blob: &'static str| {
        let digest = digest_of(blob.as_bytes());
        assert!(!session.has_blob(&digest).await?);
        session.put_blob(&digest, &BlobContent::Memory(blob.into()), &|_| ()).await
    };
    try_join_all(BLOBS.map(upload)).await?;
    session.put_manifest("1", "application/json", "{}").await
}

/// Downloads the manifest, and then all blobs in parallel.
async fn pull(server: &Server, credentials: Option<RegistryAuth>) -> Result<(), RegistryError> {
    let session = session(server, credentials);
    assert_eq!(session.manifest_bytes("1").await?.0, "{}");
    let descriptors = BLOBS.map(descriptor);
    try_join_all(descriptors.iter().map(|blob| session.fetch_document(blob))).await.map(drop)
}

fn registry_with_image() -> MockRegistry {
    let registry = MockRegistry::default();
    let blobs = BLOBS.map(|blob| (digest_of(blob.as_bytes()), blob.to_owned()));
    registry.contents.lock().extend(blobs.into_iter().chain([("1".into(), "{}".into())]));
    registry
}

/// Logs in, pushes and pulls, while the registry revokes the token after every other request.
async fn check_push_and_pull(registry: MockRegistry) -> Server {
    let is_basic = registry.token.is_empty();
    let server = MockRegistry { token_uses: 2, ..registry }.start();
    check_credentials(&server.address, &Transport::Plain.into(), &password()).await.unwrap();
    push(&server).await.unwrap();
    pull(&server, Some(password())).await.unwrap();
    if !is_basic {
        pull(&server, None).await.unwrap();
        assert!(server.count("/token") > 10, "the tokens were revoked");
    }
    server
}

#[tokio::test]
async fn harbor_sends_an_empty_access_token_and_a_basic_challenge_for_an_expired_one() {
    let token = r#"{"token": "TOKEN", "access_token": "", "expires_in": 1800, "issued_at": ""}"#;
    let expired = unauthorized(r#"Basic realm="harbor""#);
    check_push_and_pull(MockRegistry { token, expired, ..MockRegistry::default() }).await;
}

#[tokio::test]
async fn ghcr_names_a_placeholder_scope_and_denies_tokens_for_it() {
    let challenge = unauthorized(
        r#"Bearer realm="http://ADDRESS/token",service="ghcr",scope="repository:user/image:pull""#,
    );
    let other_scope = Some(refusal("403 Forbidden", "DENIED", "denied"));
    let expired = challenge.clone();
    let registry = MockRegistry { challenge, expired, other_scope, ..MockRegistry::default() };
    check_push_and_pull(registry.with_storage()).await;
}

#[tokio::test]
async fn ecr_takes_the_password_itself_and_says_when_it_has_expired() {
    let challenge = unauthorized(r#"Basic realm="http://ADDRESS/",service="ecr""#);
    let expired = refusal("403 Forbidden", "DENIED", "Your authorization token has expired.");
    let registry = MockRegistry { challenge, expired, token: "", ..MockRegistry::default() };
    let server = check_push_and_pull(registry.with_storage()).await;
    let old = RegistryAuth::Password { username: "me".into(), password: "old".into() };
    let error = pull(&server, Some(old)).await.unwrap_err().to_string();
    assert!(error.contains("token has expired") && error.contains("log in"), "{error}");
}

#[tokio::test]
async fn ecr_public_rejects_an_expired_token_with_400_and_no_challenge() {
    let expired = refusal("400 Bad Request", "DENIED", "invalid token");
    let server =
        MockRegistry { expired, token_uses: 2, ..registry_with_image().with_storage() }.start();
    pull(&server, None).await.unwrap();
}

#[tokio::test]
async fn quay_gives_no_lifetime_and_rejects_a_token_request_with_one_bad_scope() {
    let other_scope = Some(refusal("400 Bad Request", "NAME_INVALID", "invalid name"));
    check_push_and_pull(MockRegistry { other_scope, ..MockRegistry::default() }.with_storage())
        .await;
}

#[tokio::test]
async fn gitlab_has_its_token_server_on_another_host_and_explains_a_refusal() {
    let registry = Arc::new(parking_lot::Mutex::new(MockRegistry {
        token_uses: 2,
        ..MockRegistry::default()
    }));
    let shared = Arc::clone(&registry);
    let gitlab = Server::start(move |request| match request.authorization.as_str() {
        BASIC => shared.lock().respond(request),
        _ => refusal("401 Unauthorized", "UNAUTHORIZED", "use an access token"),
    });
    let realm = format!(r#"Bearer realm="http://{}/token",service="registry""#, gitlab.address);
    registry.lock().challenge = unauthorized(&realm);
    registry.lock().expired = unauthorized(&format!(r#"{realm},error="invalid_token""#));
    let server = Server::start(move |request| registry.lock().respond(request));
    push(&server).await.unwrap();
    pull(&server, Some(password())).await.unwrap();
    assert!(server.requests().iter().all(|request| request.authorization != BASIC));
    let before = gitlab.count("/");
    let error = pull(&server, None).await.unwrap_err().to_string();
    assert!(error.contains("use an access token"), "{error}");
    assert_eq!(gitlab.count("/"), before + 1, "GitLab bans an address after failed logins");
}

#[tokio::test]
async fn docker_hub_sends_both_token_fields_and_limits_the_rate() {
    let token = r#"{"token": "TOKEN", "access_token": "TOKEN", "expires_in": 300}"#;
    check_push_and_pull(MockRegistry { token, ..MockRegistry::default() }.with_storage()).await;
    let mut registry = registry_with_image();
    let server = Server::start(move |request| match request.target.contains("/manifests/") {
        true => refusal("429 Too Many Requests", "TOOMANYREQUESTS", "pull rate limit"),
        false => registry.respond(request),
    });
    let error = session(&server, None).manifest().await.unwrap_err().to_string();
    assert_eq!(server.count("/v2/team"), 2, "one HEAD and one GET, without retries");
    assert!(error.contains("pull rate limit") && !error.contains("log in first"), "{error}");
}

#[tokio::test]
async fn a_pull_survives_tokens_that_serve_one_request_or_none() {
    let mut registry = MockRegistry { token_uses: 1, ..registry_with_image() };
    let mut tokens = 0;
    let server = Server::start(move |request| {
        let response = registry.respond(request);
        if request.target.starts_with("/token") {
            tokens += 1;
            // Three of four tokens are revoked before their first use.
            registry.uses += usize::from(tokens % 4 != 1);
        }
        response
    });
    pull(&server, Some(password())).await.unwrap();
}

#[tokio::test]
async fn a_permission_that_is_withdrawn_ends_the_pull_after_a_few_logins() {
    let mut registry = registry_with_image();
    let server = Server::start(move |request| match request.target.contains("/blobs/") {
        true => registry.challenge.clone(),
        false => registry.respond(request),
    });
    let error = pull(&server, Some(password())).await.unwrap_err().to_string();
    assert!(error.contains("access denied"), "{error}");
    assert!(server.count("/token") <= 1 + 10 * BLOBS.len());
}

#[tokio::test]
async fn a_lifetime_of_zero_costs_one_login() {
    let server =
        MockRegistry { token: r#"{"token": "TOKEN", "expires_in": 0}"#, ..registry_with_image() }
            .start();
    pull(&server, None).await.unwrap();
    assert_eq!(server.count("/token"), 1);
}

#[tokio::test]
async fn a_missing_scope_is_requested_when_the_registry_names_it() {
    let mut registry = registry_with_image();
    let mut has_scope = false;
    let server = Server::start(move |request| {
        has_scope |= request.target.contains("scope=extra");
        match request.target.contains("/manifests/") && !has_scope {
            true => {
                unauthorized(r#"Bearer realm="/token",scope="extra",error="insufficient_scope""#)
            }
            false => registry.respond(request),
        }
    });
    pull(&server, None).await.unwrap();
}

#[tokio::test]
async fn every_request_follows_a_redirect_within_the_registry() {
    let mut registry = MockRegistry::default();
    let server = Server::start(move |request| match request.target.strip_prefix("/moved") {
        Some(target) if target.starts_with("/token") && request.authorization != BASIC => {
            http("401 Unauthorized", "", "")
        }
        Some(target) => {
            registry.respond(&mock::Request { target: target.to_owned(), ..request.clone() })
        }
        None => redirect(&format!("/moved{}", request.target)),
    });
    check_credentials(&server.address, &Transport::Plain.into(), &password()).await.unwrap();
    push(&server).await.unwrap();
    pull(&server, Some(password())).await.unwrap();
}

#[tokio::test]
async fn a_server_that_the_registry_redirects_to_never_gets_the_login() {
    // The other server demands a token, and names itself as the token server.
    for redirected in ["/blobs/", "/manifests/", "/v2/"] {
        let other = MockRegistry {
            token: r#"{"token": "TOKEN"}"#,
            uses: 7,
            token_uses: 7,
            ..registry_with_image()
        };
        let other = other.start();
        let address = other.address.clone();
        let mut registry = registry_with_image();
        let server = Server::start(move |request| match request.target.contains(redirected) {
            true => redirect(&format!("http://{address}{}", request.target)),
            false => registry.respond(request),
        });
        pull(&server, Some(password())).await.unwrap();
        pull(&server, Some(RegistryAuth::RegistryToken("t0".into()))).await.unwrap();
        let pushing = session(&server, Some(password())).for_pushing([].into_iter());
        let blob = pushing.put_blob("sha256:1", &BlobContent::Memory("a".into()), &|_| ()).await;
        assert!(blob.and(pushing.put_manifest("1", "application/json", "{}").await).is_err());
        let login = check_credentials(&server.address, &Transport::Plain.into(), &password()).await;
        assert_eq!(login.is_err(), redirected == "/v2/");
        for request in other.requests() {
            assert!(![BASIC, "Bearer t0"].contains(&request.authorization.as_str()), "{request:?}");
        }
    }
}

#[tokio::test]
async fn a_token_server_cannot_pass_the_login_on() {
    let other = MockRegistry::default().start();
    let address = other.address.clone();
    let mut registry = registry_with_image();
    let server = Server::start(move |request| match request.target.starts_with("/token") {
        true => redirect(&format!("http://{address}{}", request.target)),
        false => registry.respond(request),
    });
    pull(&server, Some(password())).await.unwrap();
    pull(&server, Some(RegistryAuth::IdentityToken("hush".into()))).await.unwrap_err();
    let seen = other.requests();
    assert!(
        seen.iter().all(|item| item.authorization.is_empty() && item.body.is_empty()),
        "{seen:?}"
    );
}

#[tokio::test]
async fn an_expired_storage_url_is_requested_again_and_a_redirect_loop_ends() {
    let mut expired = Some(http("403 Forbidden", "", "<Error/>"));
    let storage = Server::start(move |_| expired.take().unwrap_or(http("200 OK", "", "one")));
    let server = MockRegistry { storage: Some(storage.address), ..registry_with_image() }.start();
    session(&server, None).fetch_document(&descriptor("one")).await.unwrap();
    let endless = Server::start(|request| redirect(&request.target));
    let error = pull(&endless, None).await.unwrap_err().to_string();
    assert!(error.contains("more than 10 times"), "{error}");
}

#[tokio::test]
async fn content_that_differs_from_its_digest_is_refused() {
    let registry = registry_with_image();
    let wanted = descriptor("one");
    let contents = Arc::clone(&registry.contents);
    let server = registry.start();
    for content in ["eno".to_owned(), "x".repeat(4 * DOCUMENT_BYTES_MAX as usize)] {
        contents.lock().insert(wanted.digest.clone(), content);
        session(&server, None).fetch_document(&wanted).await.unwrap_err();
    }
    contents.lock().insert(wanted.digest.clone(), "{}".into());
    let pinned = RegistrySession { reference: wanted.digest, ..session(&server, None) };
    let error = pinned.manifest().await.err().unwrap().to_string();
    assert!(error.contains("digest mismatch"), "{error}");
}

#[tokio::test]
async fn a_refusal_is_answered_with_what_it_asks_for() {
    let rejection = || http("401 Unauthorized", CHALLENGE, "");
    let token = |name| http("200 OK", "", &format!("{{\"token\": \"{name}\"}}"));
    let open = http("200 OK", "", "{}");
    let good = http("200 OK", "", "{}");
    let ends = |requested: &[String]| -> Vec<String> {
        let words = |text: &String| text.split("authorization: ").nth(1).map(str::to_owned);
        let line = |text: String| text.lines().next().unwrap_or_default().to_owned();
        requested.iter().map(|text| words(text).map_or_else(String::new, line)).collect()
    };
    for (answers, is_taken, shown) in [
        // The `/v2/` endpoint is open, but the repository is not.
        (vec![open, rejection(), token("a"), good], true, vec!["", "", "", "Bearer a"]),
        // The token is revoked before it expires.
        (
            vec![rejection(), token("a"), rejection(), token("b"), http("200 OK", "", "{}")],
            true,
            vec!["", "", "Bearer a", "", "Bearer b"],
        ),
        // The token is never accepted.
        (
            vec![rejection(), token("a"), rejection(), token("b"), rejection()],
            false,
            vec!["", "", "Bearer a", "", "Bearer b"],
        ),
    ] {
        let (address, server) = serve(answers);
        let text = format!("{address}/team/app:1");
        let session = RegistrySession::new(&parse_image_name(&text).unwrap(), &text, None, &[]);
        let result = session.manifest_bytes("1").await;
        assert_eq!(result.is_ok(), is_taken, "{result:?}");
        assert_eq!(ends(&server.join().unwrap()), shown);
    }
}

/// Serves `documents` by their digests, and pulls the last one by its tag.
async fn manifest_error(documents: &[serde_json::Value]) -> (String, Server) {
    let registry = MockRegistry::default();
    for text in documents.iter().map(ToString::to_string) {
        let names = [digest_of(text.as_bytes()), "1".to_owned()];
        registry.contents.lock().extend(names.map(|name| (name, text.clone())));
    }

    let server = registry.start();
    (session(&server, None).manifest().await.unwrap_err().to_string(), server)
}

#[tokio::test]
async fn a_manifest_with_two_meanings_is_refused() {
    let blob = json!({ "digest": descriptor("one").digest });
    let deep = (0..130).fold(json!([]), |inner, _| json!([inner]));
    for (document, problem) in [
        (json!({ "config": blob, "Config": blob, "unknown": deep }), "recursion limit"),
        (json!({ "manifests": [], "config": blob, "layers": [] }), "both an index and"),
        (json!({ "config": blob, "Config": blob }), "is repeated"),
        (json!({ "config": { "digest": "a", "dige\u{17f}t": "b" } }), "is repeated"),
    ] {
        let (error, _) = manifest_error(&[document]).await;
        assert!(error.contains(problem), "{error}");
    }
}

#[tokio::test]
async fn a_malformed_digest_is_never_requested() {
    for digest in ["", "sha256", "sha256:../../other"] {
        let (error, server) =
            manifest_error(&[json!({ "manifests": [{ "digest": digest }] })]).await;
        assert!(error.contains("not a sha256 digest"), "{error}");

        let blob = Descriptor { digest: digest.into(), ..Descriptor::default() };
        session(&server, None).fetch_document(&blob).await.unwrap_err();
        assert_eq!(server.count("/v2/team"), 2);
    }
}

#[tokio::test]
async fn wide_and_deep_indexes_cost_only_a_few_requests() {
    let mut documents = vec![json!({})];
    for below in 0..10 {
        let entry = json!({ "digest": descriptor(&documents[below].to_string()).digest });
        documents.push(json!({ "manifests": vec![entry; 2] }));
    }

    let (error, server) = manifest_error(&documents).await;
    assert!(error.contains("nested too deeply"), "{error}");
    assert_eq!(server.count("/v2/team"), 6);
}

#[tokio::test]
async fn a_blob_is_read_only_up_to_its_size() {
    let server = registry_with_image().start();
    let blob = Descriptor { size: 2, ..descriptor("three") };
    let error = session(&server, None).fetch_document(&blob).await.unwrap_err().to_string();
    assert!(error.contains("longer than its 2 bytes"), "{error}");
}

#[test]
fn docker_hub_is_reached_at_the_host_that_docker_uses() {
    for text in ["nginx", "index.docker.io/library/nginx"] {
        let session = RegistrySession::new(&parse_image_name(text).unwrap(), text, None, &[]);
        assert_eq!(session.host, "registry-1.docker.io");
    }
    assert_eq!(api_host("https://index.docker.io/v1/"), "registry-1.docker.io");
}
