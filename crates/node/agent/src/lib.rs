//! The agent, which runs on every node: it keeps a session with the managers, and one loop per
//! task.
//!
//! Assignments are stored before they are acted on. A daemon that was killed continues where it
//! stopped, even while no manager is reachable.

mod container;
mod data_files;
mod db;
mod dial;
mod images;
mod listening;
mod logs;
mod run;
mod session;
mod task;
mod volumes;

pub use db::networks::NetworkDb;
pub use db::{DbError, TaskDb};
pub use dial::GrpcDialer;
pub use images::{ImageLinks, ImageProvider, SharedImages, pull};
pub use logs::LogUplink;
pub use run::{Agent, AgentHandle, Call, NodeOrders, Options, PathLinks};
pub use volumes::VolumeEnds;
