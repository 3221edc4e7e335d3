//! The benchmarks, as functions that `main.rs` calls.
//!
//! They measure the product's own code with its default settings. Nothing is switched off to make
//! it faster.

pub mod api;
pub mod build;
mod checks;
mod client;
pub mod cluster;
pub mod containers;
mod cpu;
pub mod create;
pub mod deploy;
pub mod dns;
mod docker;
pub mod elections;
mod etcd;
mod figure;
pub mod idle;
pub mod logs;
mod memory;
pub mod network;
pub mod plug;
mod production;
pub mod pull;
pub mod raft;
pub mod reach;
pub mod recovery;
pub mod restore;
pub mod rollout;
pub mod run;
pub mod scheduler;
mod services;
pub mod sites;
pub mod takeover;
pub mod tunnel;
pub mod web;
pub mod writes;

pub use figure::Figure;
