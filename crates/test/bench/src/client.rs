//! A Docker API client that keeps its connection, so that starting the CLI is not measured.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, ensure};
use bytes::Bytes;
use docker_api::{Body, HttpConnection};
use http::Request;
use http_body_util::BodyExt as _;
use serde_json::Value;
use tokio::net::UnixStream;

pub(crate) struct ApiClient(HttpConnection);

impl ApiClient {
    pub(crate) async fn connect(socket: &Path) -> Result<Self> {
        let stream = UnixStream::connect(socket).await;
        let stream = stream.with_context(|| format!("cannot connect to {}", socket.display()))?;
        Ok(Self(HttpConnection::open(stream).await?))
    }

    pub(crate) async fn get(&mut self, path: &str) -> Result<Value> {
        self.send(Request::get(format!("/v1.41/{path}")).body(Body::default())?).await
    }

    pub(crate) async fn post(&mut self, path: &str, body: &Value) -> Result<Value> {
        let request = Request::post(format!("/v1.41/{path}"));
        let request = request.header("content-type", "application/json");
        self.send(request.body(docker_api::text(body.to_string()).into_body())?).await
    }

    pub(crate) async fn delete(&mut self, path: &str) -> Result<Value> {
        self.send(Request::delete(format!("/v1.41/{path}")).body(Body::default())?).await
    }

    /// Creates an object, such as one of the `services`, and returns its ID.
    pub(crate) async fn create(&mut self, objects: &str, spec: &Value) -> Result<String> {
        let created = self.post(&format!("{objects}/create"), spec).await?;
        let id = created["ID"].as_str().or(created["Id"].as_str());
        Ok(id.with_context(|| format!("no ID in {created}"))?.to_owned())
    }

    /// Returns the time that a response takes to arrive, without parsing it.
    pub(crate) async fn time(&mut self, path: &str) -> Result<Duration> {
        let started = Instant::now();
        self.exchange(Request::get(format!("/v1.41/{path}")).body(Body::default())?).await?;
        Ok(started.elapsed())
    }

    async fn send(&mut self, request: Request<Body>) -> Result<Value> {
        let body = self.exchange(request).await?;
        Ok(if body.is_empty() { Value::Null } else { serde_json::from_slice(&body)? })
    }

    async fn exchange(&mut self, request: Request<Body>) -> Result<Bytes> {
        ensure!(self.0.ready().await, "the daemon closed the connection");
        let response = self.0.send(request).await.map_err(|unsent| unsent.error)?;
        let status = response.status();
        let body = response.into_body().collect().await.map_err(Error::from_boxed)?.to_bytes();
        ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&body));
        Ok(body)
    }
}
