//! Clusters of real daemons on test hosts, driven as users drive them.
//!
//! Owns: the list of tests by subject. Does not know: the code of the daemon.
//! Invariant: each test makes its own hosts, so that they run side by side.

#![allow(clippy::unwrap_used)]

mod all_killed;
mod any_request;
mod authority;
mod bad_input;
mod build_command;
mod builds;
mod callers;
mod certificates;
mod command_line;
mod compose;
mod conditions;
mod damaged_files;
mod disk_full;
mod docker;
mod encryption;
mod first_release;
mod hostile;
mod inside;
mod jobs;
mod leader;
mod leader_hangs;
mod locked;
mod logs;
mod lost_majority;
mod lost_tasks;
mod membership;
mod metrics;
mod mounted_socket;
mod names;
mod network;
mod network_life;
mod network_security;
mod networks;
mod node_commands;
mod node_networks;
mod page;
mod paths;
mod plug;
mod push;
mod registry;
mod restore;
mod rolling;
mod run_command;
mod scale;
mod service;
mod shared_images;
mod ssh;
mod standalone;
mod standalone_networks;
mod storm;
mod tls;
mod unknown_image;
mod volume_backups;
mod volume_data;
mod volume_failover;
mod volume_places;
mod volume_sync;
mod waits;
mod worker_cut_off;
mod worker_images;
