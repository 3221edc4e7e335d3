//! Handlers of the managers.
//!
//! Owns: docker's JSON for the cluster's objects. Does not know: which manager answers.
//! Invariant: a handler reads the state that it is given, and changes it by the typed calls of
//! [`manager::Turn`].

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
