//! `/containers/{id}/archive`: copies files out of and into a container as tar archives.

use std::sync::Arc;

use base::Timestamp;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use docker_api::{ApiRequest, ApiResult};
use futures::TryStreamExt;
use http::{HeaderValue, Method};
use http_body_util::BodyExt;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::PathStat;
use serde_json::json;
use types::{ErrorCode, Fault};

use super::containers::find;

/// Returns a path as a tar archive. `HEAD` only returns the header that describes it.
pub(crate) async fn copy_out(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let path = request.query.get("path").to_owned();
    let found =
        node.runtime.stat_path(&facts.id, &path).await.map_err(path_error(&facts.name, &path))?;
    let mut response = match *request.method() == Method::HEAD {
        true => docker_api::empty(),
        false => {
            let archive = node.runtime.copy_out(&facts.id, &path).await;
            node.events.container(&facts, "archive-path", &[]);
            docker_api::stream("application/x-tar", archive.or_fault(FaultStyle::Node)?)
        }
    };
    let output = STANDARD.encode(path_stat(&found).to_string());
    let output =
        HeaderValue::try_from(output).map_err(|error| Fault::invalid("path", error.to_string()))?;
    response.headers_mut().insert("x-docker-container-path-stat", output);
    Ok(response)
}

/// Uses Docker's message, which clients match on.
fn path_error(name: &str, path: &str) -> impl FnOnce(RuntimeError) -> Fault {
    move |error| match error {
        RuntimeError::NoFile { .. } => {
            let message = format!("Could not find the file {path} in container {name}");
            Fault::new(ErrorCode::NotFound, message)
        }
        error => FaultStyle::Bare.fault(error),
    }
}

fn path_stat(found: &PathStat) -> serde_json::Value {
    let (seconds, nanos) = found.modified;
    let at = u64::try_from(seconds).unwrap_or_default() * 1_000 + u64::from(nanos) / 1_000_000;
    json!({
        "name": found.name, "size": found.size, "mode": go_mode(found.mode),
        "mtime": Timestamp(at).to_string(), "linkTarget": found.target,
    })
}

/// Go's `os.FileMode`, which has bits of its own for all but the permissions.
fn go_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => 1 << 31,
        0o120_000 => 1 << 27,
        0o060_000 => 1 << 26,
        0o020_000 => 1 << 26 | 1 << 21,
        0o010_000 => 1 << 25,
        0o140_000 => 1 << 24,
        _ => 0,
    };
    let special = [(0o4000, 23), (0o2000, 22), (0o1000, 20)];
    let special = special.into_iter().filter(|(bit, _)| mode & bit != 0);
    special.fold(kind | mode & 0o777, |all, (_, bit)| all | 1 << bit)
}

pub(crate) async fn copy_in(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let path = request.query.get("path").to_owned();
    let own = request.query.flag("copyUIDGID");
    let body = request.into_body().into_data_stream();
    let archive = body.map_err(std::io::Error::other);
    let copied = node.runtime.copy_in(&facts.id, &path, own, Box::pin(archive)).await;
    copied.map_err(path_error(&facts.name, &path))?;
    node.events.container(&facts, "extract-to-dir", &[]);
    Ok(docker_api::empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_those_of_go() {
        assert_eq!(go_mode(0o040_755), 0x8000_01ed);
        assert_eq!(go_mode(0o100_644), 0o644);
        assert_eq!(go_mode(0o120_777), 0x0800_01ff);
        assert_eq!(go_mode(0o041_777), 0x8010_01ff);
    }
}
