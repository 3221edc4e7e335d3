//! The agent, which runs on every node: it keeps a session with the managers, and one loop per
//! task.
//!
//! Assignments are stored before they are acted on. A daemon that was killed continues where it
//! stopped, even while no manager is reachable.

mod connections;
mod container;
mod db;
mod dial;
mod heartbeat_schedule;
mod heartbeats;
mod images;
mod logs;
mod manager_choice;
mod readiness;
mod report_queue;
mod run;
mod secrets;
mod stored_map;
mod task;
mod volumes;

pub use db::{DbError, TaskDb};
pub use dial::GrpcDialer;
pub use heartbeat_schedule::HeartbeatSchedule;
pub use logs::LogUplink;
pub use manager_choice::{ManagerChoice, SEARCH_TIME_MAX};
pub use report_queue::ReportQueue;
pub use run::{Agent, AgentHandle, AgentOptions, ManagerCall, NodeDirectives};
pub use stored_map::{MapFile, MapOwner};
