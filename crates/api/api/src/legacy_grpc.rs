//! The gRPC API of the first release: the `Local` and `Control` services. It is frozen.
//!
//! It serves that release's CLI and managers during an upgrade, by converting messages and calling
//! the same code as the HTTP routes.

mod control;
mod leader;
mod local;
mod views;

use std::convert::Infallible;

use access::Object;
use docker_api::Body;
use http::{Request, Response};
use tonic::Status;
use tower::Service as _;
use types::{Caller, Fault, PruneFilter, Right};
use wire::v1;
use wire::v1::control_server::SERVICE_NAME as CONTROL;
use wire::v1::local_server::{LocalServer, SERVICE_NAME as LOCAL};
use wire::{fault_of, status_of};

use crate::server::Server;
use local::LocalApi;

pub(crate) use leader::Leader;

/// Handles a call. `forwarded` is set if another manager sent it to this leader.
pub(crate) async fn answer(
    server: &Server,
    caller: &Caller,
    forwarded: bool,
    request: Request<Body>,
) -> Response<Body> {
    let path = request.uri().path().trim_start_matches('/').to_owned();
    let (service, call) = path.split_once('/').unwrap_or((&path, ""));
    if let Err(fault) = access::decide(caller, Right::Admin, Object::None) {
        return refused(&fault);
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
        CONTROL => control::answer(server, forwarded, request).await,
        _ => respond(Status::unimplemented("")),
    };
    if !reads(call) {
        let result = fault_in(&response).map_or_else(|| "done".to_owned(), |f| f.to_string());
        let (caller, via) = (&caller.name, caller.via.name());
        tracing::info!(caller, via, call = path, result, "write");
    }
    response
}

/// `true` if a call changes nothing.
fn reads(call: &str) -> bool {
    ["Get", "List", "Version", "Info", "Check", "Logs"].iter().any(|word| call.starts_with(word))
}

fn respond(status: Status) -> Response<Body> {
    status.into_http::<tonic::body::Body>().map(docker_api::boxed)
}

fn refused(fault: &Fault) -> Response<Body> {
    respond(status_of(fault))
}

/// The fault of a call that failed before it had an answer.
fn fault_in(response: &Response<Body>) -> Option<Fault> {
    let status = Status::from_header_map(response.headers())?;
    (status.code() != tonic::Code::Ok).then(|| fault_of(&status))
}

type Answer<T> = Result<tonic::Response<T>, Status>;

fn answered<T>(result: Result<T, Fault>) -> Answer<T> {
    result.map(tonic::Response::new).map_err(|fault| status_of(&fault))
}

/// Unwraps a message field that must be present.
fn given<T>(part: Option<T>) -> Result<T, Fault> {
    part.ok_or_else(|| Fault::invalid("spec", "is missing"))
}

fn prune_filter(request: v1::PruneNetworksRequest) -> PruneFilter {
    PruneFilter {
        until: base::Timestamp(request.until),
        labels: request.labels.into_iter().collect(),
        not_labels: request.not_labels.into_iter().collect(),
    }
}
