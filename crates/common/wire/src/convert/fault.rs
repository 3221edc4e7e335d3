//! Carries a `Fault` in the metadata of a gRPC status, so that it arrives with its code, field,
//! message, hint and cause.

use prost::Message;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use types::{ErrorCode, Fault, FaultCause};

use crate::v1;

/// Where a status carries `shoal.v1.Error`.
pub const ERROR_KEY: &str = "shoal-error-bin";

/// The status that carries `fault`.
#[must_use]
pub fn fault_to_status(fault: &Fault) -> Status {
    let details = v1::Error {
        code: fault.code as i32,
        field: fault.field.clone(),
        message: fault.message.clone(),
        hint: fault.hint.clone(),
        cause: fault.cause as u32,
        subject: fault.subject.to_string(),
    };
    let mut status = Status::new(to_grpc_code(fault.code), fault.to_string());
    let value = MetadataValue::from_bytes(&details.encode_to_vec());
    status.metadata_mut().insert_bin(ERROR_KEY, value);
    status
}

/// The fault that a status carries, or one made of its code and message.
#[must_use]
pub fn status_to_fault(status: &Status) -> Fault {
    let details = status.metadata().get_bin(ERROR_KEY).and_then(|value| value.to_bytes().ok());
    let Some(error) = details.and_then(|bytes| v1::Error::decode(bytes).ok()) else {
        // No handler responds with `Unknown`, which is tonic's code for a failed transport.
        let is_lost = status.code() == Code::Unknown;
        let cause = if is_lost { FaultCause::ConnectionLost } else { FaultCause::Other };
        return Fault::new(from_grpc_code(status.code()), status.message()).cause(cause);
    };

    let code = ErrorCode::from_number(error.code).unwrap_or(ErrorCode::Internal);
    let fault = Fault {
        field: error.field,
        hint: error.hint,
        subject: error.subject.into(),
        ..Fault::new(code, error.message)
    };
    fault.cause(FaultCause::from_number(error.cause).unwrap_or(FaultCause::Other))
}

fn to_grpc_code(code: ErrorCode) -> Code {
    match code {
        ErrorCode::Invalid => Code::InvalidArgument,
        ErrorCode::NotFound => Code::NotFound,
        ErrorCode::Conflict => Code::AlreadyExists,
        ErrorCode::OutOfDate => Code::Aborted,
        ErrorCode::FailedPrecondition | ErrorCode::NotAManager => Code::FailedPrecondition,
        ErrorCode::PermissionDenied => Code::PermissionDenied,
        ErrorCode::Unauthenticated => Code::Unauthenticated,
        ErrorCode::NoSpace => Code::ResourceExhausted,
        ErrorCode::NoQuorum | ErrorCode::Unavailable => Code::Unavailable,
        ErrorCode::TimedOut => Code::DeadlineExceeded,
        ErrorCode::Unimplemented => Code::Unimplemented,
        ErrorCode::Internal => Code::Internal,
    }
}

fn from_grpc_code(code: Code) -> ErrorCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange => ErrorCode::Invalid,
        Code::NotFound => ErrorCode::NotFound,
        Code::AlreadyExists => ErrorCode::Conflict,
        Code::Aborted => ErrorCode::OutOfDate,
        Code::FailedPrecondition => ErrorCode::FailedPrecondition,
        Code::PermissionDenied => ErrorCode::PermissionDenied,
        Code::Unauthenticated => ErrorCode::Unauthenticated,
        Code::ResourceExhausted => ErrorCode::NoSpace,
        Code::Unavailable => ErrorCode::Unavailable,
        Code::DeadlineExceeded | Code::Cancelled => ErrorCode::TimedOut,
        Code::Unimplemented => ErrorCode::Unimplemented,
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => ErrorCode::Internal,
    }
}
