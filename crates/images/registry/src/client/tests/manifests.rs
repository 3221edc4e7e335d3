//! Tests which requests it takes to get from a name to a manifest.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;

use super::mock::{Request, Server};
use crate::auth::tests::http;
use crate::platform::architecture;
use crate::{RegistryClient, digest_of};

/// A registry with the tag `1`, which points to an index with one image.
#[derive(Clone, Default)]
struct Repository(Arc<Mutex<BTreeMap<String, String>>>);

impl Repository {
    /// Moves the tag to an image with this configuration, and returns the index's digest.
    fn publish(&self, config: &str) -> String {
        let mut documents = self.0.lock();
        let mut add = |text: String| {
            let digest = digest_of(text.as_bytes());
            documents.insert(digest.clone(), text);
            digest
        };
        let config = add(config.to_owned());
        let manifest = add(json!({ "config": { "digest": config } }).to_string());
        let platform = json!({ "os": "linux", "architecture": architecture() });
        let index = json!({ "manifests": [{ "digest": manifest, "platform": platform }] });
        let digest = add(index.to_string());
        documents.insert("1".into(), index.to_string());
        digest
    }

    /// Serves the repository, except for the requests that `intercept` responds to.
    fn serve(
        &self,
        mut intercept: impl FnMut(&Request) -> Option<String> + Send + 'static,
    ) -> Server {
        let documents = Arc::clone(&self.0);
        Server::start(move |request| {
            intercept(request).unwrap_or_else(|| {
                let name = request.target.rsplit('/').next().unwrap();
                let text = documents.lock().get(name).cloned().unwrap_or_default();
                let header = format!("Docker-Content-Digest: {}\r\n", digest_of(text.as_bytes()));
                http("200 OK", &header, &text)
            })
        })
    }
}

fn is_download(request: &Request) -> bool {
    request.method == "GET" && request.target.contains("/manifests/")
}

fn downloads(server: &Server) -> usize {
    server.requests().into_iter().filter(is_download).count()
}

#[tokio::test]
async fn a_manifest_is_downloaded_once_until_its_tag_moves() {
    let repository = Repository::default();
    let digest = repository.publish("old");
    let server = repository.serve(|_| None);
    let client = RegistryClient::default();
    let name = format!("{}/app:1", server.address);

    let both = futures::try_join!(client.look_up(&name, None), client.look_up(&name, None));
    assert_eq!((both.unwrap().0.digest, downloads(&server)), (digest.clone(), 1));
    for name in [&name, &name, &format!("{name}@{digest}")] {
        assert_eq!(client.fetch_config(name, None, None).await.unwrap(), b"old");
    }
    assert_eq!((downloads(&server), server.count("/v2/app/blobs")), (2, 1));

    repository.publish("new");
    assert_eq!(client.fetch_config(&name, None, None).await.unwrap(), b"new");
    assert_eq!(downloads(&server), 4);
}

#[tokio::test]
async fn a_registry_without_a_usable_head_is_read_with_get() {
    let failures = ["404 Not Found", "405 Method Not Allowed", "501 Not Implemented", "200 OK"];
    let closed = String::new();
    for response in failures.map(|status| http(status, "", "")).into_iter().chain([closed]) {
        let repository = Repository::default();
        let server = repository.serve(move |it| (it.method == "HEAD").then(|| response.clone()));
        let client = RegistryClient::default();
        let name = format!("{}/app:1", server.address);
        for config in ["old", "new"] {
            let digest = repository.publish(config);
            assert_eq!(client.tag_digest(&name, None).await.unwrap(), digest);
            assert_eq!(client.fetch_config(&name, None, None).await.unwrap(), config.as_bytes());
        }
    }
}

#[tokio::test]
async fn a_cached_manifest_still_needs_the_registrys_permission() {
    let repository = Repository::default();
    let digest = repository.publish("private");
    let denial = || http("403 Forbidden", "", "");
    let server = repository.serve(move |it| it.target.contains("/closed/").then(denial));
    let client = RegistryClient::default();
    let name = |repository: &str| format!("{}/{repository}@{digest}", server.address);
    client.fetch_config(&name("open"), None, None).await.unwrap();
    client.fetch_config(&name("closed"), None, None).await.unwrap_err();
}

#[tokio::test]
async fn a_rate_limit_is_waited_for_only_if_it_is_about_to_end() {
    for (seconds, is_waited_for) in [(0, true), (3_600, false)] {
        let repository = Repository::default();
        repository.publish("config");
        let header = format!("Retry-After: {seconds}\r\n");
        let mut limit = Some(http("429 Too Many Requests", &header, ""));
        let server = repository.serve(move |request| limit.take_if(|_| is_download(request)));
        let name = format!("{}/app:1", server.address);
        let fetched = RegistryClient::default().fetch_config(&name, None, None).await;
        assert_eq!(fetched.is_ok(), is_waited_for, "{fetched:?}");
    }
}

#[tokio::test]
async fn a_mirror_is_reached_below_its_path() {
    let repository = Repository::default();
    repository.publish("{}");
    let server = repository.serve(|_| None);
    let mirrors = vec![format!("http://{}/proxy/hub/", server.address)];
    let client = RegistryClient { mirrors, ..RegistryClient::default() };
    let sessions = client.mirror_sessions(&crate::parse_image_name("app:1").unwrap(), "app:1");
    sessions[0].fetch_document(&sessions[0].manifest().await.unwrap().0.config).await.unwrap();
    assert_eq!(server.count("/proxy/hub/v2/"), server.requests().len());
}
