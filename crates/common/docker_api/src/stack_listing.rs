//! Recognizes the requests of one `docker stack deploy`, which sends its services one by one.
//!
//! Docker's CLI lists the stack's services, and then sends each service of its files on the same
//! connection. The list's response has the index of the state that it shows, and the connection
//! adds that to its later requests. So the leader can tell which services this deploy has sent, and
//! keeps nothing in memory.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;

use crate::is_docker_cli;

const HEADER: HeaderName = HeaderName::from_static("shoal-stack-listed");

/// When a client's connection has last listed a stack. The daemon keeps one for each connection,
/// and so does the proxy for clients with a token. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct StackListing(Arc<Mutex<Option<HeaderValue>>>);

impl StackListing {
    pub fn add_to(&self, request: &mut HeaderMap) {
        request.remove(HEADER);
        request.extend(self.0.lock().clone().map(|index| (HEADER, index)));
    }

    pub fn take_from(&self, response: &mut HeaderMap) {
        if let Some(index) = response.remove(HEADER) {
            *self.0.lock() = Some(index);
        }
    }

    /// Marks the response to a list of one stack's services, if it may be the start of a deploy.
    pub fn mark(request: &HeaderMap, index: u64, response: &mut HeaderMap) {
        if is_docker_cli(request) {
            response.insert(HEADER, index.into());
        }
    }

    /// The index at which the request's deploy began, if it belongs to one.
    #[must_use]
    pub fn start_of(request: &HeaderMap) -> Option<u64> {
        request.get(HEADER)?.to_str().ok()?.parse().ok()
    }
}
