//! Tests the metrics port over TCP.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::*;
use crate::snapshot::BuildMetrics;

struct Running {
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

async fn started(response: Result<MetricsSnapshot, Unavailable>) -> Running {
    let server = MetricsServer::new(TcpListener::bind("127.0.0.1:0").await.unwrap()).unwrap();
    let address = server.address();
    let (stop, stopped) = oneshot::channel::<()>();
    let facts = move || std::future::ready(response.clone());
    let task = tokio::spawn(server.run(facts, async move { drop(stopped.await) }));
    Running { address, stop, task }
}

impl Running {
    async fn ask(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    }

    async fn end(self) {
        self.stop.send(()).unwrap();
        self.task.await.unwrap();
    }
}

fn some() -> MetricsSnapshot {
    MetricsSnapshot {
        build: BuildMetrics { version: "9.9", commit: "x" },
        ..MetricsSnapshot::default()
    }
}

#[tokio::test]
async fn one_page_is_served_and_nothing_else() {
    let server = started(Ok(some())).await;
    let get = server.ask("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(get.starts_with("HTTP/1.1 200 OK\r\n"), "{get}");
    assert!(get.contains("content-type: text/plain; version=0.0.4"), "{get}");
    assert!(get.contains(r#"shoal_build_info{version="9.9",commit="x"} 1"#), "{get}");
    let accept = "Accept: application/openmetrics-text; version=1.0.0";
    let open = server.ask(&format!("GET /metrics HTTP/1.1\r\nHost: x\r\n{accept}\r\n\r\n")).await;
    assert!(open.contains("content-type: application/openmetrics-text; version=1.0.0"), "{open}");
    assert!(open.ends_with("# EOF\n"), "{open}");
    let head = server.ask("HEAD /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 200") && head.ends_with("\r\n\r\n"), "{head}");
    for (request, status) in [
        ("GET / HTTP/1.1\r\nHost: x\r\n\r\n", "404"),
        ("GET /metrics/ HTTP/1.1\r\nHost: x\r\n\r\n", "404"),
        ("POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n", "405"),
        ("DELETE /metrics HTTP/1.1\r\nHost: x\r\n\r\n", "405"),
        ("nonsense\r\n\r\n", "400"),
    ] {
        let response = server.ask(request).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {response}");
    }
    let many: String = (0..2 * HEADERS_MAX).map(|nth| format!("x-{nth}: 1\r\n")).collect();
    let rejected = server.ask(&format!("GET /metrics HTTP/1.1\r\n{many}\r\n")).await;
    assert!(rejected.starts_with("HTTP/1.1 431"), "{rejected}");
    server.end().await;
}

#[tokio::test]
async fn unavailable_metrics_are_reported_as_an_error() {
    let server = started(Err(Unavailable("it is busy".into()))).await;
    let response = server.ask("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.ends_with("it is busy\n"),
        "{response}"
    );
    server.end().await;
}

/// Silent clients hold all the slots until they time out.
#[tokio::test(start_paused = true)]
async fn silent_clients_time_out() {
    let server = started(Ok(some())).await;
    let mut silent = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        silent.push(TcpStream::connect(server.address).await.unwrap());
    }
    let get = server.ask("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(get.starts_with("HTTP/1.1 200 OK\r\n"), "{get}");
    server.end().await;
}
