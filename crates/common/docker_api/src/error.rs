//! Converts faults to HTTP error responses and back.
//!
//! The same response carries Docker's `message` for Docker's clients, and the full fault for
//! Shoal's.

use http::{HeaderMap, Response, StatusCode, header};
use serde::{Deserialize, Serialize};
use types::{ErrorCode, Fault, FaultCause, RejectedObject};

use crate::response::{Body, full, json_with, read_body};

/// Which part of Docker would have responded. Swarm errors start with a gRPC code, which tools
/// match on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorOrigin {
    Node,
    Cluster,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct ErrorBody {
    message: String,
    #[serde(rename = "Shoal")]
    whole: FaultDetails,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct FaultDetails {
    code: i32,
    field: String,
    message: String,
    hint: String,
    cause: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    subject: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    object: Option<Box<RejectedObject>>,
}

/// Builds the response for a fault.
#[must_use]
pub fn error_response(fault: &Fault, origin: ErrorOrigin) -> Response<Body> {
    let (status, code) = kind(fault.code, origin);
    // The reader of this text used the Docker CLI.
    let text = match fault.code {
        // Docker's message is complete, and tools compare it exactly.
        ErrorCode::Conflict => fault.message.clone(),
        _ => fault.to_string(),
    };
    let text = text.replace("\"shoal ", "\"docker ").replace("`shoal ", "`docker ");
    // Use Go's wording, which scripts match on.
    let text = text.replace("Address already in use (os error 98)", "address already in use");
    let message = match code {
        Some(code) => format!("rpc error: code = {code} desc = {text}"),
        None => text,
    };
    let whole = FaultDetails {
        code: fault.code as i32,
        field: fault.field.clone(),
        message: fault.message.clone(),
        hint: fault.hint.clone(),
        cause: fault.cause.name().to_owned(),
        subject: fault.subject.to_string(),
        object: fault.object.clone(),
    };
    json_with(status, &ErrorBody { message, whole })
}

/// `true` for Docker's command line, which shows nothing of an error but its `message`.
#[must_use]
pub fn is_docker_cli(request: &HeaderMap) -> bool {
    let agent = request.get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Docker-Client/"))
}

/// Appends an error's hint to its `message`, as a line of its own. Libraries don't get that line,
/// because programs may compare the whole message.
pub async fn with_hint_in_message(response: Response<Body>) -> Response<Body> {
    if !response.status().is_client_error() && !response.status().is_server_error() {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let bytes = match read_body(body).await {
        Ok(bytes) => bytes,
        Err(fault) => return error_response(&fault, ErrorOrigin::Node),
    };
    let mut error: ErrorBody = serde_json::from_slice(&bytes).unwrap_or_default();
    let FaultDetails { hint, cause, .. } = &error.whole;
    // The hint of that cause is an address, and no advice.
    if hint.is_empty() || cause == FaultCause::NotLeader.name() {
        return Response::from_parts(head, full(bytes));
    }

    error.message += &format!("\nhint: {hint}");
    head.headers.remove(header::CONTENT_LENGTH);
    let body = json_with(head.status, &error).into_body();
    Response::from_parts(head, body)
}

/// Returns the fault in a response, or builds one from its status and message.
#[must_use]
pub fn parse_error_response(status: StatusCode, body: &[u8]) -> Fault {
    let rejection: ErrorBody = serde_json::from_slice(body).unwrap_or_default();
    let fault = match ErrorCode::from_number(rejection.whole.code) {
        Some(code) => Fault {
            code,
            field: rejection.whole.field,
            message: rejection.whole.message,
            hint: rejection.whole.hint,
            cause: FaultCause::Other,
            subject: rejection.whole.subject.into(),
            object: rejection.whole.object,
        },
        None if rejection.message.is_empty() => {
            Fault::new(code_of(status), String::from_utf8_lossy(body).trim())
        }
        None => Fault::new(code_of(status), rejection.message),
    };
    fault.cause(FaultCause::from_name(&rejection.whole.cause).unwrap_or(FaultCause::Other))
}

/// The status, and gRPC's name where Docker's cluster answers.
fn kind(code: ErrorCode, origin: ErrorOrigin) -> (StatusCode, Option<&'static str>) {
    let of_cluster = |name| (origin == ErrorOrigin::Cluster).then_some(name);
    match code {
        ErrorCode::Invalid => (StatusCode::BAD_REQUEST, of_cluster("InvalidArgument")),
        ErrorCode::NotFound => (StatusCode::NOT_FOUND, None),
        ErrorCode::Conflict => (StatusCode::CONFLICT, of_cluster("AlreadyExists")),
        ErrorCode::OutOfDate => (StatusCode::INTERNAL_SERVER_ERROR, of_cluster("Unknown")),
        ErrorCode::FailedPrecondition if origin == ErrorOrigin::Cluster => {
            (StatusCode::BAD_REQUEST, Some("FailedPrecondition"))
        }
        ErrorCode::FailedPrecondition | ErrorCode::NotAManager | ErrorCode::Unavailable => {
            (StatusCode::SERVICE_UNAVAILABLE, None)
        }
        ErrorCode::PermissionDenied => (StatusCode::FORBIDDEN, None),
        ErrorCode::Unauthenticated => (StatusCode::UNAUTHORIZED, None),
        ErrorCode::NoQuorum => (StatusCode::INTERNAL_SERVER_ERROR, of_cluster("Unknown")),
        ErrorCode::Unimplemented => (StatusCode::NOT_IMPLEMENTED, of_cluster("Unimplemented")),
        ErrorCode::NoSpace | ErrorCode::TimedOut | ErrorCode::Internal => {
            (StatusCode::INTERNAL_SERVER_ERROR, None)
        }
    }
}

/// The code for an error from another server than Shoal.
fn code_of(status: StatusCode) -> ErrorCode {
    match status {
        StatusCode::NOT_FOUND => ErrorCode::NotFound,
        StatusCode::CONFLICT => ErrorCode::Conflict,
        StatusCode::UNAUTHORIZED => ErrorCode::Unauthenticated,
        StatusCode::FORBIDDEN => ErrorCode::PermissionDenied,
        StatusCode::NOT_IMPLEMENTED => ErrorCode::Unimplemented,
        StatusCode::SERVICE_UNAVAILABLE => ErrorCode::Unavailable,
        status if status.is_client_error() => ErrorCode::Invalid,
        _ => ErrorCode::Internal,
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn answered(fault: &Fault, origin: ErrorOrigin) -> (StatusCode, String, Fault) {
        let (head, body) = error_response(fault, origin).into_parts();
        assert_eq!(head.headers["content-type"], "application/json");
        let bytes = body.collect().await.unwrap().to_bytes();
        let rejection: ErrorBody = serde_json::from_slice(&bytes).unwrap();
        (head.status, rejection.message, parse_error_response(head.status, &bytes))
    }

    #[tokio::test]
    async fn a_fault_round_trips_and_has_dockers_message() {
        for code in ErrorCode::ALL {
            let fault = Fault::invalid("--name", "ask \"shoal swarm init\"").hint("do it");
            let fault = Fault { code, ..fault }.in_object("services", "shop_web");
            let (status, message, back) = answered(&fault, ErrorOrigin::Cluster).await;
            assert_eq!(back, fault);
            assert!(status.is_client_error() || status.is_server_error());
            assert!(message.ends_with("ask \"docker swarm init\""), "{message}");
            assert_eq!(message.contains("--name: "), code != ErrorCode::Conflict);
        }
    }

    #[tokio::test]
    async fn a_stale_version_is_what_tools_look_for() {
        let fault = Fault::new(ErrorCode::OutOfDate, "update out of sequence");
        let (status, message, _) = answered(&fault, ErrorOrigin::Cluster).await;
        assert_eq!(status, 500);
        assert_eq!(message, "rpc error: code = Unknown desc = update out of sequence");
    }

    #[tokio::test]
    async fn a_hint_follows_dockers_message_on_its_own_line() {
        let fault = Fault::new(ErrorCode::Conflict, "volume is in use");
        for (hint, expected) in
            [("", "volume is in use"), ("stop it", "volume is in use\nhint: stop it")]
        {
            let fault = fault.clone().hint(hint);
            let response = with_hint_in_message(error_response(&fault, ErrorOrigin::Node)).await;
            let (head, body) = response.into_parts();
            let bytes = read_body(body).await.unwrap();

            assert_eq!(serde_json::from_slice::<ErrorBody>(&bytes).unwrap().message, expected);
            assert_eq!(parse_error_response(head.status, &bytes), fault);
        }
    }

    #[test]
    fn dockers_own_errors_are_read() {
        let fault = parse_error_response(StatusCode::NOT_FOUND, br#"{"message":"no such thing"}"#);
        assert_eq!(fault, Fault::new(ErrorCode::NotFound, "no such thing"));
        assert_eq!(parse_error_response(StatusCode::BAD_GATEWAY, b"oops\n").message, "oops");
    }

    #[tokio::test]
    async fn a_stated_cause_overrides_the_message() {
        for cause in FaultCause::ALL {
            let fault = Fault::new(ErrorCode::NotFound, "network images not found");
            let fault = Fault { cause: *cause, subject: "images".into(), ..fault };
            let (head, body) = error_response(&fault, ErrorOrigin::Node).into_parts();
            let body = crate::read_body_limited(body, 1_000).await.unwrap();
            assert_eq!(parse_error_response(head.status, &body), fault);
        }
    }
}
