//! Runs commands against a fake daemon over a real socket. The fake records the requests it gets,
//! and rejects unexpected ones.

use std::sync::Arc;

use clap::Parser;
use docker_api::{Body, ErrorOrigin, error_response};
use http::{Request, Response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tempfile::TempDir;
use tokio::net::UnixListener;
use types::{ErrorCode, Fault, ServiceMode, ServiceSpec};

use crate::args::Args;
use crate::{BuildInfo, CliError, ExitKind};

#[derive(Default)]
struct ReceivedRequests {
    /// Requests that change something, and lists, without their bodies.
    asked: Vec<String>,
    archive_bytes: usize,
    created: Json,
    updates: Vec<Json>,
    /// How often it was asked how far nodes are with their keys.
    asked_keys: usize,
}

#[derive(Clone, Default)]
struct Fake(Arc<Mutex<ReceivedRequests>>);

impl Fake {
    async fn handle(self, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let path = head.uri.path().to_owned();
        let body = serde_json::from_slice(&bytes).unwrap_or_default();
        let requested = format!("{} {}", head.method, head.uri);
        let mut seen = self.0.lock();
        let responded = match (head.method.as_str(), path.as_str()) {
            ("POST", "/images/load") => {
                seen.archive_bytes = bytes.len();
                Ok(docker_api::json(&json!({ "stream": "Loaded image: a:1\n" })))
            }
            ("POST", "/swarm/join") => {
                Err(Fault::invalid("--token", "A valid join token is necessary")
                    .hint("ask a manager for one"))
            }
            ("POST", "/shoal/network-key/rotate") => Ok(docker_api::json(&keys(true))),
            ("GET", "/shoal/network-key") => {
                seen.asked_keys += 1;
                Ok(docker_api::json(&keys(seen.asked_keys < 2)))
            }
            ("GET", "/shoal/networks/check") => {
                let problem = if requested.contains("network=") { "no answer" } else { "" };
                let lines = [
                    json!({ "Progress": { "Asked": 1, "Answered": 1 } }),
                    json!({ "Path": { "Network": "back", "Problem": problem } }),
                ];
                Ok(docker_api::json_lines(tokio_stream::iter(lines)))
            }
            (_, path) if path.starts_with("/services") => seen.services(path, body),
            (_, path) if path.starts_with("/networks") => {
                seen.asked.push(requested);
                seen.updates.extend(path.ends_with("/connect").then_some(body));
                networks(head.method.as_str(), path)
            }
            ("GET", "/containers/box/json") => Ok(docker_api::json(&json!({ "Id": "box" }))),
            ("POST", "/containers/box/attach") => {
                Err(Fault::new(ErrorCode::Conflict, format!("a body of {} bytes", bytes.len())))
            }
            ("GET", path) if path.ends_with("/progress") => {
                Ok(docker_api::json(&docker_api::object::ServiceProgress {
                    name: "web".into(),
                    state: types::delivery::ProgressState::Blocked,
                    message: "no node".into(),
                    ..Default::default()
                }))
            }
            ("GET", "/tasks") => Ok(docker_api::json(&json!([]))),
            ("GET", "/shoal/logs") => {
                seen.asked.push(requested);
                let warning =
                    docker_api::frame(docker_api::StdStream::System, &[b"node h2 is away"]);
                Ok(docker_api::text(warning))
            }
            _ => Err(Fault::new(ErrorCode::Unimplemented, requested)),
        };
        responded.unwrap_or_else(|fault| error_response(&fault, ErrorOrigin::Cluster))
    }
}

impl ReceivedRequests {
    fn services(&mut self, path: &str, body: Json) -> docker_api::ApiResult {
        match path.strip_prefix("/services/") {
            Some("create") => {
                self.created = body;
                Ok(docker_api::created(&json!({ "ID": ID })))
            }
            Some("nosuch") => Err(Fault::new(ErrorCode::NotFound, "service nosuch not found")),
            Some(path) if path.ends_with("/update") => {
                self.updates.push(body);
                match self.updates.len() {
                    1 => Err(Fault::new(ErrorCode::OutOfDate, "update out of sequence")),
                    _ => Ok(docker_api::json(&json!({ "Warnings": null }))),
                }
            }
            _ => Ok(docker_api::json(&json!({
                "ID": ID, "Version": { "Index": 7 }, "Spec": self.created,
                "Reasons": [{ "Message": "no node" }],
            }))),
        }
    }
}

const ID: &str = "0000000000000000000000001";

fn networks(method: &str, path: &str) -> docker_api::ApiResult {
    match (method, path) {
        ("GET", "/networks") => Ok(docker_api::json(&json!([{ "Name": "back", "Id": ID }]))),
        ("POST", "/networks/create") => Ok(docker_api::created(&json!({ "Id": ID }))),
        ("POST", "/networks/prune") => Ok(docker_api::json(&json!({ "NetworksDeleted": ["lan"] }))),
        (_, "/networks/nosuch") => Err(Fault::new(ErrorCode::NotFound, "network nosuch not found")),
        ("GET", path) => Ok(docker_api::json(&json!({ "Id": format!("id-of{}", path.len()) }))),
        _ => Ok(docker_api::empty()),
    }
}

fn keys(waits: bool) -> Json {
    let lags = if waits { json!([{ "Name": "a" }]) } else { json!([]) };
    json!({ "Generation": 2, "Live": 3, "Away": 0, "Lags": lags })
}

/// The fake daemon, on a socket in a temporary directory.
struct Fixture {
    fake: Fake,
    dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let fake = Fake::default();
        let listener = UnixListener::bind(dir.path().join("shoal.sock")).unwrap();
        let served = fake.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let fake = served.clone();
                tokio::spawn(docker_api::serve(stream, move |request| {
                    fake.clone().handle(request)
                }));
            }
        });
        Self { fake, dir }
    }

    async fn run(&self, line: &str) -> Result<(), CliError> {
        let url = format!("unix://{}/shoal.sock", self.dir.path().display());
        let words = ["shoal", "-H", &url].into_iter().chain(line.split(' '));
        let args = Args::try_parse_from(words).unwrap();
        run(args).await
    }

    fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.fake.0.lock().asked)
    }
}

async fn run(args: Args) -> Result<(), CliError> {
    let host = crate::client::Host::parse(&args.options.host)?;
    super::run(BuildInfo { version: "1", commit: "c" }, &host, args.options.host, args.command)
        .await
}

#[tokio::test]
async fn attach_has_no_body_that_the_program_could_take_for_input() {
    let error = Fixture::new().run("start -i box").await.unwrap_err();
    assert_eq!(error.message, "a body of 0 bytes");
}

#[tokio::test]
async fn an_archive_arrives_whole() {
    let stage = Fixture::new();
    let path = stage.dir.path().join("image.tar");
    std::fs::write(&path, vec![7; 1_000_001]).unwrap();
    stage.run(&format!("image load -i {}", path.display())).await.unwrap();
    assert_eq!(stage.fake.0.lock().archive_bytes, 1_000_001);
    let error = stage.run("image load -i /").await.unwrap_err();
    assert!(error.message.starts_with("cannot read the archive: "), "{error}");
}

#[tokio::test]
async fn keys_are_waited_for_unless_detached() {
    let stage = Fixture::new();
    stage.run("swarm rotate-network-key --detach").await.unwrap();
    assert_eq!(stage.fake.0.lock().asked_keys, 0);
    stage.run("swarm rotate-network-key -q").await.unwrap();
    assert_eq!(stage.fake.0.lock().asked_keys, 2);
}

#[tokio::test]
async fn an_error_carries_field_and_hint() {
    let stage = Fixture::new();
    let error = stage.run("swarm join --token x 10.0.0.1:2377").await.unwrap_err();
    assert_eq!(error.message, "--token: A valid join token is necessary");
    assert_eq!((error.hint.as_str(), error.exit), ("ask a manager for one", ExitKind::Failed));
}

#[tokio::test]
async fn a_service_is_created_as_asked_and_scaled_again_when_it_changed_meanwhile() {
    let stage = Fixture::new();
    stage.run("service create -d --name web --replicas 3 nginx:1").await.unwrap();
    stage.run("service scale -d web=5").await.unwrap();
    let seen = stage.fake.0.lock();
    let read = |spec: &Json| docker_api::decode_value::<ServiceSpec>(spec.clone()).unwrap();
    let spec = read(&seen.created);
    assert_eq!((spec.name.as_str(), spec.mode), ("web", ServiceMode::Replicated(3)));
    assert_eq!(seen.updates.len(), 2);
    assert!(seen.updates.iter().all(|spec| read(spec).mode == ServiceMode::Replicated(5)));
}

#[tokio::test]
async fn waiting_ends_when_its_time_is_up_with_the_reason() {
    let stage = Fixture::new();
    let line = "service create -q --wait-timeout 300ms --name web nginx:1";
    let error = stage.run(line).await.unwrap_err();
    assert_eq!(error.exit, ExitKind::WaitTimedOut);
    assert!(error.message.ends_with("did not converge within 300ms: no node"), "{error}");
}

#[tokio::test]
async fn names_that_do_not_exist_are_errors_after_the_others() {
    let stage = Fixture::new();
    stage.run("service create -d --name web nginx:1").await.unwrap();
    for line in ["service inspect web nosuch", "service ps nosuch web"] {
        let error = stage.run(line).await.unwrap_err();
        assert_eq!(error.message, "no such service: nosuch", "{line}");
    }
}

#[tokio::test]
async fn logs_ask_for_what_the_flags_say() {
    let stage = Fixture::new();
    let error = stage.run("service logs --tail 5 --since 60 web a/b").await.unwrap_err();
    assert_eq!(error.message, "the logs are incomplete");
    let requested = stage.requests().remove(0);
    for part in ["tail=5", "follow=false", "since=60.000", "target=web&target=a%2Fb"] {
        assert!(requested.contains(part), "{part}: {requested}");
    }
}

#[tokio::test]
async fn without_a_daemon_the_socket_is_named() {
    let host = "unix:///nonexistent/shoal.sock";
    let args = Args::try_parse_from(["shoal", "-H", host, "node", "ls"]).unwrap();
    let error = run(args).await.unwrap_err();
    assert!(error.message.contains(host) && !error.hint.is_empty(), "{error}");
}

#[tokio::test]
async fn networks_are_found_and_then_removed_by_their_id() {
    let stage = Fixture::new();
    stage.run("network create lan").await.unwrap();
    stage.run("network rm back").await.unwrap();
    let error = stage.run("network rm nosuch").await.unwrap_err();
    assert_eq!(error.message, "network nosuch not found");
    stage.run("network rm --force nosuch").await.unwrap();
    let requested = stage.requests();
    let expected = ["POST /networks/create", "GET /networks/back", "DELETE /networks/id-of14"];
    assert_eq!(requested[..3], expected);
}

#[tokio::test]
async fn containers_are_connected_and_disconnected_as_the_flags_say() {
    let stage = Fixture::new();
    let line = "network connect --ip 10.0.0.7 --alias db --alias store --link a:b lan web.1.x";
    stage.run(line).await.unwrap();
    stage.run("network disconnect -f lan web.1.x").await.unwrap();
    let endpoint = json!({
        "IPAMConfig": { "IPv4Address": "10.0.0.7" }, "Aliases": ["db", "store"], "Links": ["a:b"],
    });
    assert_eq!(stage.fake.0.lock().updates[0]["EndpointConfig"], endpoint);
    assert_eq!(stage.requests(), ["POST /networks/lan/connect", "POST /networks/lan/disconnect"]);
}

#[tokio::test]
async fn lists_of_networks_take_filters() {
    let stage = Fixture::new();
    stage.run("network ls -q --filter name=a").await.unwrap();
    stage.run("network prune --force --filter label=a=b").await.unwrap();
    let filters = |text: &str| docker_api::percent_encode(text);
    assert_eq!(
        stage.requests(),
        [
            format!("GET /networks?filters={}", filters(r#"{"name":["a"]}"#)),
            format!("POST /networks/prune?filters={}", filters(r#"{"label":["a=b"]}"#)),
        ]
    );
    for line in ["network ls --filter colour=red", "network prune --force --filter colour=red"] {
        let error = stage.run(line).await.unwrap_err();
        assert!(error.message.contains("colour"), "{error}");
    }
}

#[tokio::test]
async fn a_check_fails_when_a_path_is_broken() {
    let stage = Fixture::new();
    stage.run("network check").await.unwrap();
    let error = stage.run("network check back").await.unwrap_err();
    assert_eq!(error.message, "found 1 network problem");
}

#[tokio::test]
async fn a_services_networks_are_shown_by_name() {
    let stage = Fixture::new();
    stage.run("service create -d --name web nginx:1").await.unwrap();
    stage.run("service inspect --pretty web").await.unwrap();
    assert_eq!(stage.requests(), Vec::<String>::new(), "it has none");
    stage.run("service create -d --name web --network back nginx:1").await.unwrap();
    stage.run("service inspect --pretty web").await.unwrap();
    let filters = docker_api::percent_encode(r#"{"id":["back"]}"#);
    assert_eq!(stage.requests(), [format!("GET /networks?filters={filters}")]);
}
