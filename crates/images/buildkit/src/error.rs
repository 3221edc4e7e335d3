//! A build error, with the details that let clients show the failing Dockerfile lines.
//!
//! Its gRPC code is always `Unknown`, because clients print any other code before the message.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dockerfile::Lines;
use dockerfile::report::{Source, location};
use prost::Message;
use serde_json::Value;
use tonic::{Code, Status};

use crate::proto::{Any, RpcStatus};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failure {
    pub message: String,
    pub place: Option<(Arc<Source>, Lines)>,
    /// Command and exit code of a RUN step, which the old builder reports in its own words.
    pub exit: Option<(String, i32)>,
}

impl Failure {
    pub fn new(message: impl fmt::Display) -> Self {
        Self { message: message.to_string(), ..Self::default() }
    }

    #[must_use]
    pub fn at(self, source: &Arc<Source>, lines: Option<Lines>) -> Self {
        Self { place: lines.map(|lines| (Arc::clone(source), lines)), ..self }
    }

    /// Adds what was being done.
    #[must_use]
    pub fn during(self, step: &str) -> Self {
        Self { message: format!("{step}: {}", self.message), ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::new(message)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::new(error)
    }
}

impl From<Failure> for Status {
    fn from(Failure { message, place, .. }: Failure) -> Self {
        let detail = |(source, lines): (Arc<Source>, Lines)| {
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

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self { place: place_in(status.details()), ..Self::new(status.message()) }
    }
}

fn place_in(details: &[u8]) -> Option<(Arc<Source>, Lines)> {
    let detail = RpcStatus::decode(details)
        .ok()?
        .details
        .into_iter()
        .find(|any| any.type_url == SOURCE_TYPE)?;
    let value: Value = serde_json::from_slice(&detail.value).ok()?;
    let (info, ranges) = (&value["info"], value["ranges"].as_array()?);
    let line = |range: &Value| u32::try_from(range["start"]["line"].as_u64()?).ok();
    let text = String::from_utf8(STANDARD.decode(info["data"].as_str()?).ok()?).ok()?;
    let source = Source { name: info["filename"].as_str()?.to_owned(), text };
    Some((Arc::new(source), Lines { first: line(ranges.first()?)?, last: line(ranges.last()?)? }))
}

const SOURCE_TYPE: &str = "github.com/moby/buildkit/errdefs.Source+json";
