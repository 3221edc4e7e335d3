//! The web page of a cluster, served on the administrator's own machine.
//!
//! Owns: the page's files (`page/`), the guard before them, and the screens of shells.
//! Does not know: how the daemon is reached, or what a command does.
//! Invariant: the page changes the cluster only by running the command that it shows.

mod commands;
mod daemon;
mod files;
mod guard;
mod screen;
mod server;
mod shells;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use commands::Program;
pub use daemon::Dialer;
pub use server::{Options, Server};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unavailable(error: impl std::error::Error + 'static) -> types::Fault {
    types::Fault::new(types::ErrorCode::Unavailable, base::chain(&error).to_string())
}
