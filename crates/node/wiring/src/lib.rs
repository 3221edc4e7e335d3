//! The manager and the agent of a node, each put together from its concrete pieces.
//!
//! Owns: starting them, ending them, and a manager's keys on its disk.
//! Does not know: when a node is which. Invariant: when one is stopped, nothing of it goes on.
//!
//! Public functions return boxed futures. The body of an `async fn` is compiled where it is
//! awaited: behind a box the code of manager and agent is compiled here, once, and not again for
//! every crate above and its tests.

mod agent_part;
mod keys;
mod manager_part;

pub use crate::agent_part::{AgentOptions, agent};
pub use crate::keys::ManagerKeys;
pub use crate::manager_part::{ManagerPart, Parts, reform, seed};
