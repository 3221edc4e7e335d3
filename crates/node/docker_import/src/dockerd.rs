//! A read-only client for the Docker daemon on this host.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use docker_api::{Body, HttpConnection, percent_encode};
use http::{Request, Response, StatusCode};
use serde_json::Value as Json;
use swarm_import::DOCKER_SOCKET;
use swarm_import::json::{items, text};
use tokio::net::UnixStream;
use tokio::time::timeout;
use types::{Fault, Labels};

use crate::failed;

/// Returns the archive of one of Docker's images.
pub async fn save_image(name: &str) -> Result<Body, Fault> {
    let path = format!("/images/get?names={}", percent_encode(name));
    timeout(SAVE_TIMEOUT, open(&path)).await.map_err(unreadable)?
}

pub(crate) async fn get(path: &str) -> Result<Json, Fault> {
    let body = timeout(TIMEOUT, open(path)).await.map_err(unreadable)??;
    read_json(body).await
}

/// Returns `None` if Docker doesn't have the object.
pub(crate) async fn find(path: &str) -> Result<Option<Json>, Fault> {
    let response = timeout(TIMEOUT, send(path)).await.map_err(unreadable)??;
    if response.status() == StatusCode::NOT_FOUND {
        return Ok(None);
    }

    let body = timeout(TIMEOUT, successful_body(response)).await.map_err(unreadable)??;
    read_json(body).await.map(Some)
}

async fn read_json(body: Body) -> Result<Json, Fault> {
    let bytes = timeout(TIMEOUT, docker_api::read_body(body)).await.map_err(unreadable)??;
    serde_json::from_slice(&bytes).map_err(unreadable)
}

/// `true` if the volume's files are in Docker's own directory.
pub(crate) fn is_plain(volume: &Json) -> bool {
    volume["Driver"] == "local" && !has_options(volume)
}

/// An option such as `size` leaves the files where they are, so only `device` counts.
pub(crate) fn has_options(volume: &Json) -> bool {
    volume["Options"]["device"].is_string()
}

/// `true` if the container mounts the volume, by name or through its directory. It resolves no
/// path, so a share that hangs can't prolong a service's downtime.
pub(crate) fn uses(container: &Json, volume: &Json) -> bool {
    let directory = text(&volume["Mountpoint"]);
    items(&container["Mounts"]).iter().any(|mount| {
        mount["Name"] == volume["Name"]
            || !directory.is_empty() && Path::new(text(&mount["Source"])).starts_with(directory)
    })
}

pub(crate) fn string_map(object: &Json) -> Labels {
    serde_json::from_value(object.clone()).unwrap_or_default()
}

pub(crate) fn container_name(container: &Json) -> &str {
    text(&container["Names"][0]).trim_start_matches('/')
}

async fn open(path: &str) -> Result<Body, Fault> {
    let response = send(path).await?;
    successful_body(response).await
}

async fn send(path: &str) -> Result<Response<Body>, Fault> {
    let stream = UnixStream::connect(DOCKER_SOCKET).await.map_err(unreadable)?;
    let mut connection = HttpConnection::open(stream).await.map_err(unreadable)?;
    let request = Request::get(path).body(Body::default()).map_err(unreadable)?;
    connection.send(request).await.map_err(|unsent| unreadable(unsent.error))
}

async fn successful_body(response: Response<Body>) -> Result<Body, Fault> {
    let (head, body) = response.into_parts();
    if head.status.is_success() {
        return Ok(body);
    }
    let bytes = docker_api::read_body(body).await?;
    Err(failed(format!("Docker: {}", docker_api::parse_error_response(head.status, &bytes))))
}

fn unreadable(error: impl Display) -> Fault {
    failed(format!("cannot read from Docker at {DOCKER_SOCKET}: {error}"))
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// Docker writes the whole archive to disk before it responds.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1_800);
