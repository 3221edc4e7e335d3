//! The API: everything that a node answers, to clients and to managers.
//!
//! Owns: the daemon's socket and the port for clients with a certificate, callers and their
//! rights, the table of routes with its handlers, and the gRPC of the first release.
//! Does not know: how a membership, a service, a container or a network changes.
//! Invariant: each request takes the same way, whichever door it came by; `server` is that way.

mod attached;
mod caller;
mod cluster;
mod connections;
mod first_release;
mod listener;
mod router;
mod routes;
mod server;

pub use connections::Port;
pub use listener::{KeptSocket, bind, keep};
pub use server::Server;
