//! Faults as gRPC statuses.

use tonic::Status;
use types::{ErrorCode, Fault};
use wire::{fault_to_status, status_to_fault};

#[test]
fn a_fault_round_trips() {
    for code in ErrorCode::ALL {
        let fault = Fault {
            code,
            field: "--limit-memory".into(),
            message: "zu klein".into(),
            hint: "at least 4m".into(),
        };
        assert_eq!(status_to_fault(&fault_to_status(&fault)), fault);
    }
}

#[test]
fn a_foreign_status_keeps_its_message() {
    let fault = status_to_fault(&Status::not_found("service x not found"));
    assert_eq!((fault.code, fault.message.as_str()), (ErrorCode::NotFound, "service x not found"));
}
