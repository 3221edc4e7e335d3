//! The daemon's API server: the Unix socket, the TLS port, caller identification, the route table
//! with its handlers, and the legacy gRPC API.
//!
//! Every request goes through `server`, whichever listener it arrived on.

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
