//! Handlers for the cluster's objects, which run on a manager.
//!
//! A handler reads the snapshot that it is given, and makes changes through [`manager::Turn`].

mod absent;
pub(crate) mod check;
pub(crate) mod containers;
pub(crate) mod data_files;
pub(crate) mod explain;
pub(crate) mod logs;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod restore;
pub(crate) mod services;
pub(crate) mod settings;
pub(crate) mod show;
pub(crate) mod tasks;
pub(crate) mod volumes;
