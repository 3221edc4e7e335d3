//! The Docker Engine API protocol, for both the daemon and its clients: connections, request
//! parsing, responses, errors, streams and the JSON objects.
//!
//! Whatever a client sends leads to a response or a closed connection, never to a panic or an
//! endless wait.

mod client;
mod client_stream;
pub mod dashboard;
mod decode;
pub mod detach_keys;
mod error;
mod frame;
mod hijack;
mod human;
mod label_warnings;
mod limits;
mod log_position;
pub mod object;
mod path;
mod query;
mod request;
mod response;
mod serve;
mod stack_listing;
mod unread_body;

pub use client::Transport;
pub use client::{HttpConnection, SendError};
pub use decode::{JsonError, decode_json, decode_value};
pub use error::{
    ErrorOrigin, error_response, is_docker_cli, parse_error_response, with_hint_in_message,
};
pub use frame::{BadFrame, StdStream, StreamDemuxer, frame, output, output_content_type};
pub use hijack::{Hijack, HijackedStream};
pub use human::human_duration;
pub use label_warnings::{
    autoscaling_warning, check_new_labels, label_warning, label_warnings, service_label_warnings,
};
pub use limits::{API_VERSION, API_VERSION_MIN};
pub use log_position::LogPosition;
pub use path::{downgrade_for_managers, match_path, strip_version};
pub use query::{Filters, Query, percent_encode, time_param, until_filter};
pub use request::ApiRequest;
pub use response::{
    Body, BodyError, WARNING_HEADER, boxed, created, empty, full, json, json_lines, json_lines_as,
    json_lines_content_type, list, no_content, pruned, read_body, read_body_limited, stream, text,
    until, with_warning,
};
pub use serve::{Admission, serve, serve_as};
pub use stack_listing::StackListing;

/// Result of handling a request.
pub type ApiResult = Result<http::Response<Body>, types::Fault>;
