//! The errors for a network, address or port that another object has or still uses.

use types::{ErrorCode, Fault};

use crate::ApplyError;

pub(crate) fn network_in_use(message: String) -> ApplyError {
    let hint = "first disconnect its services and containers, with `shoal service update \
                --network-rm` or `shoal network disconnect`";
    conflict_with_hint("", message, hint)
}

pub(crate) fn conflict(field: &str, message: String) -> ApplyError {
    conflict_with_hint(field, message, "")
}

pub(super) fn conflict_with_hint(field: &str, message: String, hint: &str) -> ApplyError {
    let fault = Fault { code: ErrorCode::Conflict, ..Fault::invalid(field, message) };
    ApplyError::Invalid(fault.hint(hint))
}
