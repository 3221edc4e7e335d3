//! The daemon's API server: the Unix socket, the TLS port, caller identification, the route table
//! with its handlers, and the legacy gRPC API.
//!
//! Every request goes through `server`, whichever listener it arrived on.

// These macros panic if the write fails. Use `process_setup::log_line!`.
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod attach;
mod audit;
mod caller;
mod confined;
mod connections;
mod dashboard;
mod deploy;
mod forward;
mod git_sync;
mod hsts;
mod router;
mod routes;
mod server;
mod socket;
mod token_access;
mod token_auth;
mod token_connection;
mod token_rejections;
mod viewer;
mod websocket;

pub use confined::confine_if_child;
pub use connections::TlsPort;
pub use server::{ApiServer, RemoteAccess};
pub use socket::{
    InheritedSocket, bind, bind_for_proxy, feed_systemd_watchdog, report_ready_to_systemd,
    store_with_systemd,
};
