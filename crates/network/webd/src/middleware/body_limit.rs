//! Limits the size of a request's body.

use std::sync::Arc;

use http::StatusCode;
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use tokio::time::timeout;

use super::{Passage, Verdict};
use crate::body::{BODY_PAUSE_MAX, RequestBody, TOO_SLOW};
use crate::request::Rejection;

pub(super) const TOO_LARGE: Rejection =
    (StatusCode::PAYLOAD_TOO_LARGE, "the request's body is too large");
/// Traefik checks a whole body before its next middleware runs. To bound memory, the rest of a
/// larger body is checked on its way to the task.
const READ_AHEAD_BYTES: u64 = 32 << 10;

impl Passage<'_> {
    pub(super) async fn limit_body(&mut self, limit: u64) -> Verdict {
        let route = self.request.route;
        let body = &mut self.request.body;
        if let Some(length) = body.size_hint().exact() {
            return if length > limit { Err(TOO_LARGE) } else { Ok(None) };
        }

        body.set_limit(limit, Arc::clone(self.is_too_large.get_or_insert_default()));
        if route.is_traefik() && !route.spec.options.is_h2c {
            let read = timeout(BODY_PAUSE_MAX, read_ahead(body, limit)).await;
            read.map_err(|_| TOO_SLOW)??;
        }
        Ok(None)
    }
}

async fn read_ahead(body: &mut RequestBody, limit: u64) -> Result<(), Rejection> {
    let incomplete = (StatusCode::BAD_REQUEST, "the request's body is incomplete");
    let mut start = Vec::new();
    while start.len() as u64 <= READ_AHEAD_BYTES {
        let Some(frame) = body.frame().await else { break };
        start.extend_from_slice(&frame.map_err(|_| incomplete)?.into_data().unwrap_or_default());
        if start.len() as u64 > limit {
            return Err(TOO_LARGE);
        }
    }

    body.put_back(start.into());
    Ok(())
}
