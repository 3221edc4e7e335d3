//! Logs requests whose token was rejected.
//!
//! Anyone on the internet can send these, so the number and length of the lines are limited. Each
//! client has its own share, so that one scanner can't hide the others.

use std::time::{Duration, Instant};

use docker_api::Body;
use http::Request;
use types::audit::AuditRecord;
use types::{CallerTransport, Fault};

use crate::caller::client_address;
use crate::server::ApiServer;

const WINDOW: Duration = Duration::from_secs(60);
const LINES_PER_WINDOW_MAX: usize = 100;
const LINES_PER_CLIENT_MAX: usize = 20;
const CALL_BYTES_MAX: usize = 200;

pub(crate) fn record_rejection(server: &ApiServer, request: &Request<Body>, fault: &Fault) {
    let client = client_address(request.headers());
    let admitted = server.audit_budgets().anonymous.lock().admit(&client, Instant::now());
    let Some(skipped) = admitted else { return };

    // The query is left out, because it can contain secrets.
    let mut call = format!("{} {}", request.method(), request.uri().path());
    call.truncate(call.floor_char_boundary(CALL_BYTES_MAX));
    let via = CallerTransport::Token.name();
    let result = fault.to_string();
    tracing::warn!(via, call, result, client, skipped, "token rejected");

    let detail = fault.message.clone();
    let record = AuditRecord { client, action: call, detail, ..AuditRecord::default() };
    crate::audit::record_refusal(server, record, skipped);
}

#[derive(Default)]
pub(crate) struct LineBudget {
    /// The time and client of each line in the last [`WINDOW`].
    recent: Vec<(Instant, String)>,
    skipped: u64,
}

impl LineBudget {
    /// If a line may be written, returns how many were skipped since the previous one.
    pub(crate) fn admit(&mut self, client: &str, now: Instant) -> Option<u64> {
        self.recent.retain(|(written, _)| now < *written + WINDOW);
        let own = self.recent.iter().filter(|(_, other)| other == client).count();
        if own >= LINES_PER_CLIENT_MAX || self.recent.len() >= LINES_PER_WINDOW_MAX {
            self.skipped += 1;
            return None;
        }

        self.recent.push((now, client.to_owned()));
        Some(std::mem::take(&mut self.skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_tokens_cannot_flood_the_log() {
        let mut budget = LineBudget::default();
        let now = Instant::now();
        assert_eq!((0..1_000).filter_map(|_| budget.admit("scanner", now)).count(), 20);
        assert_eq!(budget.admit("other", now), Some(980));

        let many = (0..1_000).filter_map(|number| budget.admit(&number.to_string(), now));
        assert_eq!(many.count(), 79);
        assert_eq!(budget.admit("scanner", now + WINDOW), Some(921));
    }
}
