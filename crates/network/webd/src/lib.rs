//! webd, the HTTP proxy that serves services by host name on ports 80 and 443.
//!
//! It is a separate process, so it keeps serving while the daemon restarts. It accepts connections
//! on sockets from the host's network namespace, and connects to tasks from the routing mesh's.
//! It runs without privileges, keeps its keys only in memory, and serves whatever the daemon last
//! told it. [`WebSupervisor`] is the daemon's side.

// These macros panic if the write fails. Use `process_setup::log_line!`.
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod backend;
mod body;
mod client_address;
mod connection;
mod desired;
mod failures;
mod forward;
mod h2c;
mod head_scanner;
mod launch;
mod limits;
#[cfg(test)]
mod load_tests;
mod log_record;
mod lookup;
mod meter;
mod middleware;
mod passthrough;
mod passwords;
pub mod path;
mod process;
mod protocol;
mod proxy;
pub mod proxy_protocol;
pub mod request;
mod request_log;
mod route;
mod routed;
mod rule;
mod stats;
mod supervisor;
mod table;
pub mod target_escaper;
mod tls;
mod use_watch;
mod uses;
mod waking;

pub use process::run_if_webd;
pub use protocol::ProxyUpdate;
pub use proxy::Proxy;
pub use stats::{LATENCY_BOUNDS_MS, NameStats};
pub use supervisor::{HostState, WebOptions, WebSupervisor, api_socket};
pub use uses::AwakeGuard;
