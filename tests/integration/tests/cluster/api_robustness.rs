//! Sends the Docker API malformed requests, many concurrent requests, and requests that never
//! finish.

use std::time::Duration;

use docker_api::{Body, HttpConnection, percent_encode};
use http::{Request, StatusCode};
use integration::{Host, IMAGE, joined};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

const REQUESTS: u64 = 1_500;
const CALLERS: usize = 1_000;
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// A random sequence that is the same in every run.
struct Rng(u64);

impl Rng {
    fn below(&mut self, most: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 >> 11).unwrap() % most.max(1)
    }

    fn pick<'a, T>(&mut self, list: &'a [T]) -> &'a T {
        &list[self.below(list.len())]
    }

    fn value(&mut self) -> Value {
        let values = [
            json!(null),
            json!(true),
            json!(0),
            json!(-1),
            json!(1.5),
            json!(u64::MAX),
            json!(""),
            json!("host"),
            json!("a\u{0}\n%2f/../\u{202e}ß"),
            json!("x".repeat(5_000)),
            json!([]),
            json!([null, {}, "a"]),
            json!({}),
            json!({ "Name": { "Name": [] }, "": null }),
        ];
        self.pick(&values).clone()
    }

    /// Replaces or removes one value in the document.
    fn mutate(&mut self, document: &mut Value) {
        let goes_on = self.below(4) > 0;
        match document {
            Value::Object(fields) if goes_on && !fields.is_empty() => {
                let at = self.below(fields.len());
                let key = fields.keys().nth(at).unwrap().clone();
                match self.below(8) {
                    0 => drop(fields.remove(&key)),
                    1 => {
                        let value = fields.remove(&key).unwrap();
                        fields.insert(key.to_uppercase(), value);
                    }
                    _ => self.mutate(&mut fields[&key]),
                }
            }
            Value::Array(items) if goes_on && !items.is_empty() => {
                let at = self.below(items.len());
                self.mutate(&mut items[at]);
            }
            place => *place = self.value(),
        }
    }
}

/// Returns valid request bodies and their paths, before mutation. None of them reaches beyond the
/// host.
fn bodies() -> Vec<(&'static str, Value)> {
    let service = json!({
        "Name": "any", "Labels": { "a": "b" },
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": IMAGE, "Env": ["A=b"], "Command": ["/whoami"], "StopGracePeriod": 1,
                "DNSConfig": { "Nameservers": ["10.0.0.1"] }, "Hosts": ["10.0.0.1 a"],
                "CapabilityAdd": ["CAP_NET_ADMIN"], "Mounts": [], "Healthcheck": null,
            },
            "Resources": { "Limits": { "NanoCPUs": 1_000_000, "MemoryBytes": 33_554_432 } },
            "RestartPolicy": { "Condition": "any", "Delay": 1, "MaxAttempts": 2 },
            "Placement": {
                "Constraints": ["node.role==worker"], "MaxReplicas": 1,
                "Preferences": [{ "Spread": { "SpreadDescriptor": "node.labels.a" } }],
                "Platforms": [{ "Architecture": "amd64", "OS": "linux" }],
            },
            "Networks": [{ "Target": "ingress", "Aliases": ["a"] }], "ForceUpdate": 1,
        },
        "Mode": { "Replicated": { "Replicas": 0 } },
        "UpdateConfig": { "Parallelism": 1, "Order": "stop-first", "FailureAction": "pause" },
        "EndpointSpec": { "Mode": "vip", "Ports": [{ "TargetPort": 80, "PublishedPort": 8080 }] },
    });
    let network = json!({
        "Name": "any", "Driver": "overlay", "Scope": "", "Internal": false, "Attachable": true,
        "IPAM": { "Driver": "default", "Config": [{ "Subnet": "10.9.0.0/24" }] },
        "Options": { "encrypted": "" }, "Labels": {}, "ConfigFrom": { "Network": "" },
    });
    let swarm = json!({
        "Name": "default", "Orchestration": { "TaskHistoryRetentionLimit": 5 },
        "Raft": { "SnapshotInterval": 10_000 },
        "Dispatcher": { "HeartbeatPeriod": 5_000_000_000_u64 },
        "CAConfig": { "NodeCertExpiry": 7_776_000_000_000_000_u64 }, "EncryptionConfig": {},
    });
    let node = json!({ "Role": "manager", "Availability": "active", "Labels": { "a": "b" } });
    let connect = json!({
        "Container": "any",
        "EndpointConfig": { "IPAMConfig": { "IPv4Address": "10.9.0.7" }, "Aliases": ["a"] },
    });
    vec![
        ("/services/create", service.clone()),
        ("/services/web/update?version=1", service),
        ("/networks/create", network),
        ("/networks/ingress/connect", connect.clone()),
        ("/networks/ingress/disconnect", connect),
        ("/swarm/update?version=1", swarm),
        ("/nodes/h1/update?version=1", node),
    ]
}

const LISTS: [&str; 8] = [
    "/services?status=1",
    "/tasks?x=",
    "/nodes?x=",
    "/networks?x=",
    "/containers/json?all=1",
    "/images/json?x=",
    "/events?until=1",
    "/shoal/logs?stdout=1&target=web",
];

async fn open(host: &Host) -> HttpConnection {
    HttpConnection::open(UnixStream::connect(host.socket()).await.unwrap()).await.unwrap()
}

fn request(dice: &mut Rng) -> (String, Request<Body>) {
    if dice.below(3) == 0 {
        let mut filters = json!({ "name": ["web"], "label": { "a=b": true }, "id": ["x"] });
        dice.mutate(&mut filters);
        let path =
            format!("{}&filters={}", dice.pick(&LISTS), percent_encode(&filters.to_string()));
        let request = Request::get(&path).body(Body::default()).unwrap();
        return (format!("GET {path}"), request);
    }
    let bodies = bodies();
    let (path, mut body) = dice.pick(&bodies).clone();
    (0..=dice.below(3)).for_each(|_| dice.mutate(&mut body));
    let text = body.to_string();
    let sent = docker_api::text(text.clone()).into_body();
    let request = Request::post(path).header("content-type", "application/json").body(sent);
    (format!("POST {path} {text}"), request.unwrap())
}

/// Returns `true` if the Docker daemon responds with this status too.
fn docker_does_the_same(status: StatusCode, message: &str) -> bool {
    matches!(status.as_u16(), 501 | 503) || message.contains("update out of sequence")
}

#[test]
fn every_request_gets_a_response_with_a_reason() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    host.shoal(&["service", "create", "--name", "web", "-q", IMAGE]).unwrap().ok().unwrap();
    Runtime::new().unwrap().block_on(async {
        let mut dice = Rng(0x5eed);
        let mut line = open(host).await;
        for _ in 0..REQUESTS {
            let (shown, request) = request(&mut dice);
            if !line.ready().await {
                line = open(host).await;
            }
            let responded = timeout(ANSWER_MAX, line.send(request)).await;
            let answer = responded.unwrap_or_else(|_| panic!("no answer: {shown}")).unwrap();
            let status = answer.status();
            if status.is_success() {
                // Some endpoints stream until the client disconnects.
                line = open(host).await;
                continue;
            }
            let body = http_body_util::BodyExt::collect(answer.into_body()).await.unwrap();
            let body: Value = serde_json::from_slice(&body.to_bytes()).unwrap();
            let message = body["message"].as_str().unwrap_or_default();
            let is_right = status.is_client_error() || docker_does_the_same(status, message);
            assert!(is_right && !message.is_empty(), "{status} {body}: {shown}");
        }
    });
    assert_eq!(host.exit_status().unwrap(), None);
    assert!(!host.log().contains("panicked"), "{}", host.log_tail(20));
}

#[test]
fn a_thousand_clients_are_served_and_partial_requests_block_nobody() {
    // As many descriptors as this process may have.
    let limit = nix::sys::resource::Resource::RLIMIT_NOFILE;
    let (_, most) = nix::sys::resource::getrlimit(limit).unwrap();
    nix::sys::resource::setrlimit(limit, most, most).unwrap();
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    Runtime::new().unwrap().block_on(async {
        let mut lines = Vec::new();
        for _ in 0..CALLERS {
            lines.push(open(host).await);
        }
        let requested = lines.iter_mut().map(|line| async {
            let request = Request::get("/v1.50/services?status=true").body(Body::default());
            timeout(ANSWER_MAX, line.send(request.unwrap())).await.unwrap().unwrap().status()
        });
        let responded = futures::future::join_all(requested).await;
        assert!(responded.iter().all(|status| *status == StatusCode::OK));

        let mut half = UnixStream::connect(host.socket()).await.unwrap();
        half.write_all(b"GET /_ping HTTP/1.1\r\nhost: x\r\n").await.unwrap();
        half.shutdown().await.unwrap();
        let mut rest = Vec::new();
        timeout(Duration::from_secs(10), half.read_to_end(&mut rest)).await.unwrap().unwrap();
    });
}
