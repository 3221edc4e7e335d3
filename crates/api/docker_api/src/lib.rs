//! The Docker Engine API protocol, for both the daemon and its clients: connections, request
//! parsing, responses, errors, streams and the JSON objects.
//!
//! Whatever a client sends leads to a response or a closed connection, never to a panic or an
//! endless wait.

mod answer;
pub mod detach_keys;
mod fault;
mod fold;
mod frame;
mod hijack;
mod human;
mod limits;
mod log_position;
pub mod object;
mod query;
mod request;
mod rest;
mod route;
mod send;
mod serve;

pub use answer::{
    Body, Failure, WARNING, boxed, created, empty, full, json, kind_of_lines, lines, lines_as,
    list, no_content, pruned, stream, text, whole, whole_up_to,
};
pub use fault::{Origin, fault_of, refused};
pub use fold::{BadJson, of_value, read};
pub use frame::{BadFrame, Frames, Stream, frame, output, output_kind};
pub use hijack::{Hijack, HijackedStream};
pub use human::human_duration;
pub use limits::{API_VERSION, API_VERSION_MIN};
pub use log_position::LogPosition;
pub use query::{Filters, Query, escaped, moment, until};
pub use request::ApiRequest;
pub use route::{for_cluster, parameter, without_version};
pub use send::{Line, Unsent};
pub use serve::{is_grpc, serve};

/// Result of handling a request.
pub type Answer = Result<http::Response<Body>, types::Fault>;
