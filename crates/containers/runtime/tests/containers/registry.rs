//! Tests pulls and pushes against a real registry on loopback, including broken connections.

use std::future::Future;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use interfaces::runtime::{
    ContainerBackend, ImageRecord, PullItem, RegistryAuth as Credentials, RuntimeError,
};
use reqwest::{Method, Response, Url};

use crate::support::{
    TestHost, append, base_layer, block_on, collect_images, config_json, digest, shell, timeout,
    with,
};
use crate::transfer::{check_app, load_app, remove_outlines};

pub(crate) const TESTS: &[crate::Test] = &[
    ("images_are_pulled_and_run", || with_registry(images_are_pulled_and_run)),
    ("pushed_images_run_elsewhere", || with_registry(pushed_images_run_elsewhere)),
    ("pulled_layers_are_not_sent_again", || with_registry(pulled_layers_are_not_sent_again)),
    ("a_mirror_is_tried_first", || with_registry(a_mirror_is_tried_first)),
    ("an_index_resolves_to_this_platform", || with_registry(an_index_resolves_to_this_platform)),
    ("an_interrupted_download_resumes", || with_registry(an_interrupted_download_resumes)),
    ("a_changed_layer_is_refused", || with_registry(a_changed_layer_is_refused)),
    ("a_private_registry_requires_a_password", || {
        with_private_registry(a_private_registry_requires_a_password)
    }),
    ("a_missing_image_is_named_in_the_error", || {
        with_registry(a_missing_image_is_named_in_the_error)
    }),
];

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const OCTETS: &str = "application/octet-stream";
const USER: &str = "someone";
const PASSWORD: &str = "secret-word";
/// bcrypt, with the fewest rounds.
const PASSWORD_HASH: &str = "$2b$04$abcdefghijklmnopqrstuujV0zJ3tj1V5vPQQ5i8Bd/sbbeTbZTaC";

/// A `docker-registry` server with a temporary data directory.
struct Registry {
    process: Child,
    dir: tempfile::TempDir,
    port: u16,
    /// The registry requires `USER` and `PASSWORD`.
    is_private: bool,
}

/// Skips the test if the package is not installed, as in the test VM.
fn with_registry<F: Future<Output = ()>>(test: fn(Registry) -> F) {
    serve(false, test);
}

fn with_private_registry<F: Future<Output = ()>>(test: fn(Registry) -> F) {
    serve(true, test);
}

fn serve<F: Future<Output = ()>>(is_private: bool, test: fn(Registry) -> F) {
    let program = Path::new(testkit::servers::REGISTRY);
    if !program.exists() {
        testkit::skip(testkit::servers::MISSING);
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let port = testkit::ports::reserve().unwrap().port();
    let config = dir.path().join("config.yml");
    let passwords = dir.path().join("htpasswd");
    std::fs::write(&passwords, format!("{USER}:{PASSWORD_HASH}\n")).unwrap();
    let login = match is_private {
        false => String::new(),
        true => format!("auth: {{ htpasswd: {{ realm: test, path: {} }} }}\n", passwords.display()),
    };
    let text = format!(
        "version: 0.1\nlog: {{ level: error }}\n{login}\
         storage: {{ filesystem: {{ rootdirectory: {} }} }}\n\
         http: {{ addr: 127.0.0.1:{port} }}\n",
        dir.path().join("data").display()
    );
    std::fs::write(&config, text).unwrap();
    let process = Command::new(program)
        .arg("serve")
        .arg(&config)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let registry = Registry { process, dir, port, is_private };
    let deadline = Instant::now() + Duration::from_secs(30);
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(Instant::now() < deadline, "the registry does not listen");
        std::thread::sleep(Duration::from_millis(20));
    }
    block_on(test(registry));
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Registry {
    /// Pushes layers, compressed, and returns the manifest's digest.
    ///
    /// This uses plain HTTP requests, so that the pull tests do not depend on our own push.
    async fn push(&self, name: &str, layers: &[Vec<u8>]) -> String {
        let (repository, _) = name.split_once(':').unwrap();
        let mut config = config_json();
        let diff_ids: Vec<String> = layers.iter().map(|layer| digest(layer)).collect();
        config["rootfs"] = serde_json::json!({ "type": "layers", "diff_ids": diff_ids });
        let mut descriptors = Vec::new();
        for layer in layers {
            let media_type = "application/vnd.oci.image.layer.v1.tar+gzip";
            descriptors.push(self.push_blob(repository, media_type, gzip(layer)).await);
        }
        let media_type = "application/vnd.oci.image.config.v1+json";
        let config = self.push_blob(repository, media_type, config.to_string().into()).await;
        // `mediaType` is optional in an OCI manifest, and some clients leave it out.
        let manifest = serde_json::json!({
            "schemaVersion": 2, "config": config, "layers": descriptors,
        });
        self.push_manifest(name, MANIFEST, &manifest).await
    }

    /// Returns the index's digest.
    async fn push_index(&self, name: &str, manifests: &[serde_json::Value]) -> String {
        let index = serde_json::json!({
            "schemaVersion": 2, "mediaType": INDEX, "manifests": manifests,
        });
        self.push_manifest(name, INDEX, &index).await
    }

    /// Returns the blob's descriptor.
    async fn push_blob(
        &self,
        repository: &str,
        media_type: &str,
        bytes: Vec<u8>,
    ) -> serde_json::Value {
        let digest = digest(&bytes);
        let size = bytes.len();
        let uploads = self.url(&format!("{repository}/blobs/uploads/"));
        let response = self.send(Method::POST, uploads.clone(), OCTETS, Vec::new()).await;
        let mut upload = uploads.join(response.headers()["location"].to_str().unwrap()).unwrap();
        upload.query_pairs_mut().append_pair("digest", &digest);
        self.send(Method::PUT, upload, OCTETS, bytes).await;
        serde_json::json!({ "mediaType": media_type, "digest": digest, "size": size })
    }

    /// Returns the digest that the registry computed.
    async fn push_manifest(
        &self,
        name: &str,
        media_type: &str,
        document: &serde_json::Value,
    ) -> String {
        let (repository, tag) = name.split_once(':').unwrap();
        let url = self.url(&format!("{repository}/manifests/{tag}"));
        let response = self.send(Method::PUT, url, media_type, document.to_string().into()).await;
        response.headers()["docker-content-digest"].to_str().unwrap().to_owned()
    }

    async fn send(&self, method: Method, url: Url, media_type: &str, body: Vec<u8>) -> Response {
        let client = http_client::for_server(&url).unwrap();
        let mut request = client.request(method, url).header("content-type", media_type).body(body);
        if self.is_private {
            request = request.basic_auth(USER, Some(PASSWORD));
        }
        timeout(request.send()).await.unwrap().error_for_status().unwrap()
    }

    fn url(&self, path: &str) -> Url {
        format!("http://127.0.0.1:{}/v2/{path}", self.port).parse().unwrap()
    }

    fn name(&self, name: &str) -> String {
        format!("127.0.0.1:{}/{name}", self.port)
    }

    fn blob(&self, digest: &str) -> PathBuf {
        let hex = digest.strip_prefix("sha256:").unwrap();
        let blobs = self.dir.path().join("data/docker/registry/v2/blobs/sha256");
        blobs.join(&hex[..2]).join(hex).join("data")
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn small_layer(text: &str) -> Vec<u8> {
    let mut layer = tar::Builder::new(Vec::new());
    append(&mut layer, tar::EntryType::Regular, "marker", 0o644, text.as_bytes());
    layer.into_inner().unwrap()
}

/// An incompressible layer, so that its transfer size is known.
fn noise_layer(bytes: usize) -> Vec<u8> {
    let mut state = 7u64;
    let noise: Vec<u8> = (0..bytes)
        .map(|_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as u8
        })
        .collect();
    let mut layer = tar::Builder::new(Vec::new());
    append(&mut layer, tar::EntryType::Regular, "noise", 0o644, &noise);
    layer.into_inner().unwrap()
}

async fn pull(host: &TestHost, reference: &str) -> Result<ImageRecord, RuntimeError> {
    let mut images = collect_images(host.runtime.pull_image(reference, None)).await?;
    Ok(images.pop().expect("the last item is the record"))
}

async fn images_are_pulled_and_run(registry: Registry) {
    let host = TestHost::new().await;
    let manifest = registry.push("a/b:1", &[base_layer(), small_layer("pulled\n")]).await;
    let name = registry.name("a/b:1");
    let stream = host.runtime.pull_image(&name, None);
    let items: Vec<PullItem> =
        timeout(stream.collect::<Vec<_>>()).await.into_iter().map(|item| item.unwrap()).collect();
    let Some(PullItem::Done(image)) = items.last() else { panic!("{items:?}") };
    assert_eq!(image.references, std::slice::from_ref(&name));
    assert_eq!(image.digests, [format!("127.0.0.1:{}/a/b@{manifest}", registry.port)]);
    let statuses = |wanted: &str| {
        items
            .iter()
            .filter(|item| matches!(item, PullItem::Progress(p) if p.status == wanted))
            .count()
    };
    assert_eq!(statuses("Already exists"), 1, "the base layer came with the test image");
    assert_eq!(statuses("Pull complete"), 1, "{items:?}");
    let config = with(shell("a", "cat /marker"), |c| c.spec.image = name.clone());
    assert_eq!(host.run(&config).await.1, "pulled\n");

    let pinned = registry.name(&format!("a/b@{manifest}"));
    assert_eq!(pull(&host, &pinned).await.unwrap().id, image.id);
    assert_eq!(host.runtime.find_image(&pinned).await.unwrap().unwrap().id, image.id);
}

/// Returns the last status of each layer, sorted.
async fn push(host: &TestHost, reference: &str) -> Vec<String> {
    let mut last = std::collections::BTreeMap::new();
    for item in timeout(
        host.runtime.images().push_image(reference, Vec::new(), None).unwrap().collect::<Vec<_>>(),
    )
    .await
    {
        if let runtime::PushItem::Progress(step) = item.unwrap() {
            last.insert(step.id, step.status);
        }
    }
    let mut words: Vec<String> = last.into_values().collect();
    words.sort();
    words
}

async fn pushed_images_run_elsewhere(registry: Registry) {
    let from = TestHost::new().await;
    let to = TestHost::new().await;
    let name = registry.name("app:1");
    let id = load_app(&from, &name).await;
    remove_outlines(&from);
    assert_eq!(push(&from, &name).await, ["Pushed"; 3]);
    assert_eq!(push(&from, &name).await, ["Layer already exists"; 3]);
    let pulled = pull(&to, &name).await.unwrap();
    assert_eq!(pulled.digests, from.runtime.find_image(&id).await.unwrap().unwrap().digests);
    check_app(&to, &name).await;
}

async fn pulled_layers_are_not_sent_again(registry: Registry) {
    let host = TestHost::new().await;
    let name = registry.name("app:1");
    let base = noise_layer(100_000);
    let own = small_layer("own");
    registry.push("base:1", std::slice::from_ref(&base)).await;
    pull(&host, &registry.name("base:1")).await.unwrap();
    let archive = crate::support::image_archive(&[&base, &own], &[&name], config_json());
    let id = host.load(archive).await.unwrap().remove(0).id;
    assert_eq!(push(&host, &name).await, ["Mounted from base", "Pushed"]);
    assert_eq!(pull(&TestHost::new().await, &name).await.unwrap().id, id);
}

async fn a_mirror_is_tried_first(registry: Registry) {
    let host = TestHost::new().await;
    registry.push("library/mirrored:1", &[base_layer()]).await;
    let dir = tempfile::tempdir().unwrap();
    let instance = format!("{}-mirror", host.instance);
    let nobody = testkit::ports::reserve().unwrap().port();
    let mirrors = [nobody, registry.port].map(|port| format!("http://127.0.0.1:{port}"));
    let options = runtime::RuntimeOptions {
        registry_mirrors: mirrors.to_vec(),
        ..crate::support::options(dir.path(), &instance)
    };
    let runtime = runtime::ContainerRuntime::open(options).await.unwrap();
    let images = collect_images(runtime.pull_image("mirrored:1", None)).await.unwrap();
    assert_eq!(images[0].references, ["docker.io/library/mirrored:1"]);
    let found = timeout(runtime.images().registry().look_up("mirrored:1", None)).await.unwrap();
    assert_eq!(images[0].digests, [format!("docker.io/library/mirrored@{}", found.digest)]);
}

/// This machine's platform is selected, even from a nested index.
async fn an_index_resolves_to_this_platform(registry: Registry) {
    let host = TestHost::new().await;
    let other = registry.push("a/list:other", &[small_layer("wrong\n")]).await;
    let own = registry.push("a/list:own", &[small_layer("right\n")]).await;
    let arch = config_json()["architecture"].as_str().unwrap().to_owned();
    let entry = |kind: &str, digest: &str, arch: &str| {
        serde_json::json!({
            "mediaType": kind,
            "digest": digest,
            "size": std::fs::metadata(registry.blob(digest)).unwrap().len(),
            "platform": { "os": "linux", "architecture": arch },
        })
    };
    let entries = [entry(MANIFEST, &other, "s390x"), entry(MANIFEST, &own, &arch)];
    let mut digest = registry.push_index("a/list:0", &entries).await;
    let expected = pull(&host, &registry.name("a/list:own")).await.unwrap().id;
    assert_eq!(pull(&host, &registry.name("a/list:0")).await.unwrap().id, expected);
    // Each index contains the previous one.
    for depth in 1..=4 {
        let entries = [entry(INDEX, &digest, &arch)];
        digest = registry.push_index(&format!("a/list:{depth}"), &entries).await;
    }
    assert_eq!(pull(&host, &registry.name("a/list:1")).await.unwrap().id, expected);
    let error = pull(&host, &registry.name("a/list:4")).await.unwrap_err();
    assert!(error.to_string().contains("nested too deep"), "{error}");
}

/// Forwards connections, and breaks each one after this many bytes of response.
fn flaky_proxy(to: u16, bytes: usize) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let breaks = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&breaks);
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let counter = Arc::clone(&counter);
            std::thread::spawn(move || {
                let Ok(server) = TcpStream::connect(("127.0.0.1", to)) else { return };
                let mut up_from = client.try_clone().unwrap();
                let mut up_to = server.try_clone().unwrap();
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut up_from, &mut up_to);
                    let _ = up_to.shutdown(Shutdown::Write);
                });
                let mut limited = (&server).take(bytes as u64);
                let count = std::io::copy(&mut limited, &mut (&client)).unwrap_or(0);
                if count as usize == bytes {
                    counter.fetch_add(1, Ordering::SeqCst);
                }
                let _ = client.shutdown(Shutdown::Both);
                let _ = server.shutdown(Shutdown::Both);
            });
        }
    });
    (port, breaks)
}

async fn an_interrupted_download_resumes(registry: Registry) {
    let host = TestHost::new().await;
    let layer = noise_layer(3_000_000);
    registry.push("big:1", std::slice::from_ref(&layer)).await;
    let (port, breaks) = flaky_proxy(registry.port, 700_000);
    let image = pull(&host, &format!("127.0.0.1:{port}/big:1")).await.unwrap();
    assert!(breaks.load(Ordering::SeqCst) >= 4, "{breaks:?}");
    assert_eq!(image.size_bytes, 3_000_000);
}

async fn a_changed_layer_is_refused(registry: Registry) {
    let host = TestHost::new().await;
    let layer = small_layer("good\n");
    registry.push("c:1", std::slice::from_ref(&layer)).await;
    let blob = registry.blob(&digest(&gzip(&layer)));
    std::fs::write(&blob, gzip(&small_layer("evil\n"))).unwrap();
    let error = pull(&host, &registry.name("c:1")).await.unwrap_err();
    assert!(error.to_string().contains("sha256:"), "{error}");
    assert_eq!(host.runtime.list_images().await.unwrap().len(), 1);
    host.wait_for_empty_ingest().await;
}

async fn a_private_registry_requires_a_password(registry: Registry) {
    let host = TestHost::new().await;
    registry.push("team/app:1", &[small_layer("private\n")]).await;
    let name = registry.name("team/app:1");
    let password = |password: &str| {
        let username = USER.to_owned();
        let password = password.to_owned();
        Some(Credentials::Password { username, password })
    };
    for auth in [None, password("hush-wrong"), Some(Credentials::RegistryToken("hush".into()))] {
        let error = collect_images(host.runtime.pull_image(&name, auth)).await.unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, RuntimeError::ImageDenied { .. }), "{text}");
        assert!(text.contains("log in first") && !text.contains("hush"), "{text}");
    }
    // This registry has no token server.
    let identity = Some(Credentials::IdentityToken("hush".into()));
    let error = collect_images(host.runtime.pull_image(&name, identity)).await.unwrap_err();
    assert!(error.to_string().contains("does not accept identity tokens"), "{error}");
    let images = collect_images(host.runtime.pull_image(&name, password(PASSWORD))).await.unwrap();
    assert_eq!(images[0].references, [name]);
}

async fn a_missing_image_is_named_in_the_error(registry: Registry) {
    let host = TestHost::new().await;
    for name in ["nothing:1", "a/b/c:latest"] {
        let name = registry.name(name);
        match pull(&host, &name).await.unwrap_err() {
            RuntimeError::ImageMissing { reference, detail } => {
                assert_eq!(reference, name);
                assert!(detail.contains(&format!("127.0.0.1:{}", registry.port)), "{detail}");
            }
            other => panic!("{other:?}"),
        }
    }
    let begin = Instant::now();
    let error = pull(&host, "127.0.0.1:1/x:1").await.unwrap_err();
    assert!(matches!(error, RuntimeError::Failed { .. }), "{error}");
    assert!(begin.elapsed() < Duration::from_secs(30));
    let error = pull(&host, "Not A Name").await.unwrap_err();
    assert!(matches!(error, RuntimeError::Invalid { field: "image", .. }), "{error}");
}
