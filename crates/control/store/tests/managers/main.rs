//! Managers that replicate over real connections, some as processes of their own.
//!
//! Owns: the list of tests by subject. Does not know: the store's inside; only what is public.
//! Invariant: one program for all of them, as each would compile the whole of Raft for itself.

#![allow(clippy::unwrap_used)]

mod cluster;
mod disk_full;
mod processes;
mod restart;
mod standing;
mod strangers;
mod support;
