//! Monitors the data path while it is in use: probes peers, notices packets from unknown senders,
//! and derives node conditions.
//!
//! None of these checks changes the data path.

pub(crate) mod conditions;
pub(crate) mod echo;
pub(crate) mod paths;
pub(crate) mod responder;
pub(crate) mod survey;
pub(crate) mod unknown_senders;
