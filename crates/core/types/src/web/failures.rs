//! What a node's proxy reports about a service whose requests fail, and when that is a problem.

use base::Millis;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ServiceId;

/// A run of failed requests to one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedRequests {
    #[serde(serialize_with = "write_id", deserialize_with = "read_id")]
    pub service: ServiceId,
    pub count: u32,
    /// The time since the first failure.
    pub first_age: Millis,
    pub last_age: Millis,
    /// The HTTP status of the last failure, or `None` if the client gave up waiting. It is below
    /// 500 if the response broke off.
    pub status: Option<u16>,
}

impl FailedRequests {
    /// The number of services that one heartbeat reports, which keeps it small.
    pub const REPORTED_MAX: usize = 64;

    /// Returns `true` if the failures are more than a restart or a stray error would cause.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        let span = Millis(self.first_age.0.saturating_sub(self.last_age.0));
        self.count >= PERSISTENT_COUNT && span >= PERSISTENT_SPAN
    }

    /// Combines the reports of two nodes, since a client may spread its requests over them.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            count: self.count.saturating_add(other.count),
            first_age: self.first_age.max(other.first_age),
            ..if self.last_age <= other.last_age { self } else { other }
        }
    }
}

fn write_id<S: Serializer>(id: &ServiceId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

fn read_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ServiceId, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
}

const PERSISTENT_COUNT: u32 = 3;
const PERSISTENT_SPAN: Millis = Millis::from_secs(10);
