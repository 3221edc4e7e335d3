//! The interface between a manager's API server and the shared dashboard.
//!
//! The dashboard stays a client of the API: it can only reach the cluster with a user's token.

use std::sync::Arc;

use futures::future::BoxFuture;
use http::{Request, Response};
use types::{Caller, Fault};

use crate::{Body, HttpConnection};

/// The dashboard's path at the API's host name.
pub const ROOT: &str = "/ui";

/// Answers the requests below [`ROOT`].
pub type DashboardHandler =
    dyn Fn(Arc<dyn DashboardHost>, Request<Body>) -> ResponseFuture + Send + Sync;
pub type ResponseFuture = BoxFuture<'static, Response<Body>>;
pub type OutputSink = Arc<dyn Fn(&[u8]) + Send + Sync>;

/// A command for the CLI.
pub struct CliRun {
    pub args: Vec<String>,
    pub stdin: Vec<u8>,
    /// The sinks receive the output as it is written.
    pub stdout: OutputSink,
    pub stderr: OutputSink,
}

/// The manager that has received a request. It logs every write with that client's address.
pub trait DashboardHost: Send + Sync {
    /// The manager's Raft ID.
    fn manager(&self) -> u64;

    /// Fails for every token while the dashboard is off.
    fn authenticate(&self, token: String) -> BoxFuture<'static, Result<Caller, Fault>>;

    /// Finishes once the token can no longer be authenticated.
    fn until_invalid(&self, token: String) -> BoxFuture<'static, Fault>;

    /// Opens a connection to the API on which every request uses the token.
    fn connect(&self, token: String) -> BoxFuture<'static, Result<HttpConnection, String>>;

    /// Runs the CLI confined for as long as the token is valid, and returns its exit code.
    fn run(&self, token: String, run: CliRun) -> BoxFuture<'static, Result<i32, Fault>>;

    /// Passes a request to another manager's dashboard. Returns `None` if that doesn't respond.
    fn forward(
        &self,
        manager: u64,
        request: Request<Body>,
    ) -> BoxFuture<'static, Option<Response<Body>>>;
}
