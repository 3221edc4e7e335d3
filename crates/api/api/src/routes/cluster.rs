//! Handlers for the cluster's objects, which run on a manager.
//!
//! A handler reads the snapshot that it is given, and makes changes through
//! [`manager::ClusterRequest`].

pub(crate) mod alerts;
pub(crate) mod backup_targets;
pub(crate) mod cluster_backup;
pub(crate) mod containers;
pub(crate) mod csi_volumes;
mod delivery;
pub(crate) mod explain;
pub(crate) mod git_follows;
pub(crate) mod history;
pub(crate) mod imports;
pub(crate) mod logs;
pub(crate) mod maintenance;
pub(crate) mod network_check;
pub(crate) mod networks;
pub(crate) mod node_disks;
pub(crate) mod nodes;
pub(crate) mod objects;
pub(crate) mod overview;
pub(crate) mod plugins;
pub(crate) mod preview;
pub(crate) mod progress;
pub(crate) mod remote_volumes;
pub(crate) mod secrets_and_configs;
pub(crate) mod services;
pub(crate) mod settings;
#[cfg(debug_assertions)]
pub(crate) mod settled;
pub(crate) mod sign_in;
pub(crate) mod sites;
pub(crate) mod stack_health;
pub(crate) mod stacks;
pub(crate) mod tasks;
pub(crate) mod tokens;
pub(crate) mod unknown_tasks;
mod unsupported;
mod update_settings;
pub(crate) mod volumes;
pub(crate) mod web;
pub(crate) mod web_logs;
