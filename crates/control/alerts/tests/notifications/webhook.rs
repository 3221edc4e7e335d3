//! A webhook on loopback that records the messages that it accepts.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

#[derive(Default)]
struct Requests {
    status: u16,
    accepted: Vec<Value>,
    rejected: usize,
}

pub(crate) struct Webhook {
    pub url: String,
    requests: Arc<Mutex<Requests>>,
}

impl Webhook {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Requests { status: 200, ..Requests::default() }));
        let shared = Arc::clone(&requests);
        tokio::spawn(async move {
            loop {
                respond(listener.accept().await.unwrap().0, &shared).await;
            }
        });
        Self { url, requests }
    }

    pub(crate) fn set_status(&self, status: u16) {
        self.requests.lock().status = status;
    }

    pub(crate) fn take_accepted(&self) -> Vec<Value> {
        std::mem::take(&mut self.requests.lock().accepted)
    }

    pub(crate) async fn wait_for_rejection(&self) {
        eventually(|| self.requests.lock().rejected > 0).await;
    }
}

pub(crate) async fn eventually(is_done: impl Fn() -> bool) {
    let waiting = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting).await.unwrap();
}

async fn respond(stream: TcpStream, requests: &Mutex<Requests>) {
    let mut stream = BufReader::new(stream);
    let mut length = 0;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await.unwrap();
        match line.trim_end().strip_prefix("content-length: ") {
            Some(value) => length = value.parse().unwrap(),
            None if line.trim_end().is_empty() => break,
            None => {}
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.unwrap();
    let status = {
        let mut requests = requests.lock();
        match requests.status {
            200..300 => requests.accepted.push(serde_json::from_slice(&body).unwrap()),
            _ => requests.rejected += 1,
        }
        requests.status
    };
    let response = format!("HTTP/1.1 {status} -\r\nlocation: /moved\r\nconnection: close\r\n\r\n");
    stream.write_all(response.as_bytes()).await.unwrap();
}
