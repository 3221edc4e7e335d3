//! Recognizes the requests of one `docker stack deploy`, which sends its services one by one.
//!
//! Docker's CLI lists the stack's services, and then sends each service of its files on the same
//! connection. The list's response has the index of the state that it shows, and the connection
//! adds that to its later requests. So the leader can tell which services this deploy has sent, and
//! keeps nothing in memory.

use std::sync::Arc;

use docker_api::{ApiRequest, Body, is_docker_cli};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use parking_lot::Mutex;

const HEADER: HeaderName = HeaderName::from_static("shoal-stack-listed");

/// When a connection has last listed a stack. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct StackListing(Arc<Mutex<Option<HeaderValue>>>);

impl StackListing {
    pub(crate) fn add_to(&self, request: &mut Request<Body>) {
        let headers = request.headers_mut();
        headers.remove(HEADER);
        headers.extend(self.0.lock().clone().map(|index| (HEADER, index)));
    }

    pub(crate) fn take_from(&self, response: &mut Response<Body>) {
        if let Some(index) = response.headers_mut().remove(HEADER) {
            *self.0.lock() = Some(index);
        }
    }
}

/// Marks the response to a list of one stack's services, if it may be the start of a deploy.
pub(crate) fn mark_listing(request: &ApiRequest, index: u64, response: &mut Response<Body>) {
    if is_docker_cli(request.headers()) {
        response.headers_mut().insert(HEADER, index.into());
    }
}

/// The index at which the request's deploy began, if it belongs to one.
pub(crate) fn start_of(headers: &HeaderMap) -> Option<u64> {
    headers.get(HEADER)?.to_str().ok()?.parse().ok()
}
