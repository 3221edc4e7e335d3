//! A build error, with the details that let clients show the failing Dockerfile lines.
//!
//! Its gRPC code is always `Unknown`, because clients print any other code before the message.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dockerfile::LineRange;
use dockerfile::report::{DockerfileSource, location};
use prost::Message;
use serde_json::Value;
use tonic::{Code, Status};

use crate::proto::{Any, RpcStatus};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BuildError {
    pub message: String,
    pub place: Option<(Arc<DockerfileSource>, LineRange)>,
    /// The command and exit code of a RUN step, which the legacy builder reports in its own format.
    pub exit: Option<(String, i32)>,
}

impl BuildError {
    pub fn new(message: impl fmt::Display) -> Self {
        Self { message: message.to_string(), ..Self::default() }
    }

    #[must_use]
    pub fn at(self, source: &Arc<DockerfileSource>, lines: Option<LineRange>) -> Self {
        Self { place: lines.map(|lines| (Arc::clone(source), lines)), ..self }
    }

    /// Adds what was being done.
    #[must_use]
    pub fn with_step(self, step: &str) -> Self {
        Self { message: format!("{step}: {}", self.message), ..self }
    }
}

impl fmt::Display for BuildError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for BuildError {}

impl From<String> for BuildError {
    fn from(message: String) -> Self {
        Self::new(message)
    }
}

impl From<std::io::Error> for BuildError {
    fn from(error: std::io::Error) -> Self {
        Self::new(error)
    }
}

impl From<BuildError> for Status {
    fn from(BuildError { message, place, .. }: BuildError) -> Self {
        let detail = |(source, lines): (Arc<DockerfileSource>, LineRange)| {
            let mut value = location(lines);
            value["info"] = source.info();
            Any { type_url: SOURCE_TYPE.into(), value: value.to_string().into() }
        };
        RpcStatus {
            code: Code::Unknown as i32,
            message,
            details: Vec::from_iter(place.map(detail)),
        }
        .into()
    }
}

impl From<RpcStatus> for Status {
    fn from(status: RpcStatus) -> Self {
        let code = if status.code == 0 { Code::Unknown } else { status.code.into() };
        Self::with_details(code, &status.message, status.encode_to_vec().into())
    }
}

impl From<Status> for BuildError {
    fn from(status: Status) -> Self {
        Self { place: place_in(status.details()), ..Self::new(status.message()) }
    }
}

fn place_in(details: &[u8]) -> Option<(Arc<DockerfileSource>, LineRange)> {
    let detail = RpcStatus::decode(details)
        .ok()?
        .details
        .into_iter()
        .find(|any| any.type_url == SOURCE_TYPE)?;
    let value: Value = serde_json::from_slice(&detail.value).ok()?;
    let info = &value["info"];
    let ranges = value["ranges"].as_array()?;
    let line = |range: &Value| u32::try_from(range["start"]["line"].as_u64()?).ok();
    let text = String::from_utf8(STANDARD.decode(info["data"].as_str()?).ok()?).ok()?;
    let source = DockerfileSource { name: info["filename"].as_str()?.to_owned(), text };
    Some((
        Arc::new(source),
        LineRange { first: line(ranges.first()?)?, last: line(ranges.last()?)? },
    ))
}

const SOURCE_TYPE: &str = "github.com/moby/buildkit/errdefs.Source+json";
