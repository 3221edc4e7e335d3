//! Faults as gRPC statuses.

use prost::Message;
use tonic::Status;
use tonic::metadata::MetadataValue;
use types::{ErrorCode, Fault, FaultCause};
use wire::{fault_to_status, status_to_fault};

#[test]
fn a_fault_round_trips() {
    for code in ErrorCode::ALL {
        let fault = Fault {
            code,
            field: "--limit-memory".into(),
            message: "zu klein".into(),
            hint: "at least 4m".into(),
            cause: FaultCause::NodeRemoved,
            subject: "web".into(),
            object: None,
        };
        assert_eq!(status_to_fault(&fault_to_status(&fault)), fault);
    }
}

#[test]
fn a_foreign_status_keeps_its_message() {
    let fault = status_to_fault(&Status::not_found("service x not found"));
    assert_eq!((fault.code, fault.message.as_str()), (ErrorCode::NotFound, "service x not found"));
}

#[test]
fn a_message_never_decides_the_cause() {
    let message = "Permission denied: node x was removed from swarm";
    let code = ErrorCode::PermissionDenied;
    let status = fault_to_status(&Fault::new(code, message));
    assert_eq!(status_to_fault(&status).cause, FaultCause::Other);
}

#[test]
fn a_lost_connection_is_recognized_whatever_its_message() {
    let lost = Status::from_error(Box::new(std::io::Error::other("reworded")));
    assert_eq!(status_to_fault(&lost).cause, FaultCause::ConnectionLost);

    let imitation = fault_to_status(&Fault::new(ErrorCode::Internal, "transport error"));
    assert_eq!(status_to_fault(&imitation).cause, FaultCause::Other);
}
