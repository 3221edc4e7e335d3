//! Converts the HTTP proxy's reports of failed requests.

use base::Millis;
use types::ServiceId;
use types::web::FailedRequests;

use crate::{id_bytes, v1};

impl From<&FailedRequests> for v1::FailedRequests {
    fn from(failed: &FailedRequests) -> Self {
        Self {
            service: id_bytes(failed.service.0),
            count: failed.count,
            first_age_ms: failed.first_age.0,
            last_age_ms: failed.last_age.0,
            status: failed.status.map(u32::from),
        }
    }
}

/// Reads a bounded number of a node's reports, and skips the invalid ones.
#[must_use]
pub fn failed_requests(reported: Vec<v1::FailedRequests>) -> Vec<FailedRequests> {
    let parse = |failed: v1::FailedRequests| {
        Some(FailedRequests {
            service: ServiceId::from_bytes(&failed.service)?,
            count: failed.count,
            first_age: Millis(failed.first_age_ms),
            last_age: Millis(failed.last_age_ms),
            status: failed.status.map(u16::try_from).transpose().ok()?,
        })
    };
    reported.into_iter().take(FailedRequests::REPORTED_MAX).filter_map(parse).collect()
}
