//! The gRPC API of the first release: the `Local` and `Control` services. It is frozen.
//!
//! It serves that release's CLI and managers during an upgrade, by converting messages and calling
//! the same code as the HTTP routes.

mod control;
mod leader;
mod local;
mod views;

use std::convert::Infallible;

use access::AccessTarget;
use docker_api::Body;
use http::{Request, Response};
use tonic::Status;
use tower::Service as _;
use types::{Caller, Fault, Permission, PruneFilter};
use wire::v1;
use wire::v1::control_server::SERVICE_NAME as CONTROL;
use wire::v1::local_server::{LocalServer, SERVICE_NAME as LOCAL};
use wire::{fault_to_status, status_to_fault};

use crate::server::ApiServer;
use local::LocalApi;

pub(crate) use leader::LegacyLeaderClient;

/// Handles a call. `forwarded` is set if another manager sent it to this leader.
pub(crate) async fn handle(
    server: &ApiServer,
    caller: &Caller,
    forwarded: bool,
    request: Request<Body>,
) -> Response<Body> {
    let path = request.uri().path().trim_start_matches('/').to_owned();
    let (service, call) = path.split_once('/').unwrap_or((&path, ""));
    if let Err(fault) = access::authorize(caller, Permission::Admin, AccessTarget::None) {
        return error_response(&fault);
    }
    let response = match service {
        LOCAL if !forwarded => {
            let local = LocalApi { node: server.node().clone() };
            let mut local = LocalServer::new(local)
                .max_decoding_message_size(wire::MESSAGE_BYTES_MAX)
                .max_encoding_message_size(wire::MESSAGE_BYTES_MAX);
            let Ok::<_, Infallible>(response) = local.call(request).await;
            response.map(docker_api::boxed)
        }
        CONTROL => control::handle(server, forwarded, request).await,
        _ => respond(Status::unimplemented("")),
    };
    if !is_read_only(call) {
        let result = fault_in(&response).map_or_else(|| "done".to_owned(), |f| f.to_string());
        let via = caller.via.name();
        let caller = &caller.name;
        tracing::info!(caller, via, call = path, result, "write");
    }
    response
}

/// `true` if a call changes nothing.
fn is_read_only(call: &str) -> bool {
    ["Get", "List", "Version", "Info", "Check", "Logs"].iter().any(|word| call.starts_with(word))
}

fn respond(status: Status) -> Response<Body> {
    status.into_http::<tonic::body::Body>().map(docker_api::boxed)
}

fn error_response(fault: &Fault) -> Response<Body> {
    respond(fault_to_status(fault))
}

/// The fault of a call that failed before it had an answer.
fn fault_in(response: &Response<Body>) -> Option<Fault> {
    let status = Status::from_header_map(response.headers())?;
    (status.code() != tonic::Code::Ok).then(|| status_to_fault(&status))
}

type GrpcResult<T> = Result<tonic::Response<T>, Status>;

fn to_response<T>(result: Result<T, Fault>) -> GrpcResult<T> {
    result.map(tonic::Response::new).map_err(|fault| fault_to_status(&fault))
}

/// Unwraps a message field that must be present.
fn required<T>(part: Option<T>) -> Result<T, Fault> {
    part.ok_or_else(|| Fault::invalid("spec", "is missing"))
}

fn prune_filter(request: v1::PruneNetworksRequest) -> PruneFilter {
    PruneFilter {
        until: base::Timestamp(request.until),
        labels: request.labels.into_iter().collect(),
        not_labels: request.not_labels.into_iter().collect(),
    }
}
