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
fn only_an_older_managers_message_decides_the_cause() {
    let message = "Permission denied: node x was removed from swarm";
    let code = ErrorCode::PermissionDenied;
    let mut status = fault_to_status(&Fault::new(code, message));
    assert_eq!(status_to_fault(&status).cause, FaultCause::Other);

    let older =
        wire::v1::Error { code: code as i32, message: message.into(), ..Default::default() };
    let details = MetadataValue::from_bytes(&older.encode_to_vec());
    status.metadata_mut().insert_bin("shoal-error-bin", details);
    assert_eq!(status_to_fault(&status).cause, FaultCause::NodeRemoved);
}

#[test]
fn a_lost_connection_is_recognized_whatever_its_message() {
    let lost = Status::from_error(Box::new(std::io::Error::other("reworded")));
    assert_eq!(status_to_fault(&lost).cause, FaultCause::ConnectionLost);

    let imitation = fault_to_status(&Fault::new(ErrorCode::Internal, "transport error"));
    assert_eq!(status_to_fault(&imitation).cause, FaultCause::Other);
}
