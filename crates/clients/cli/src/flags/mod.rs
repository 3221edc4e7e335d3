//! Parses the values of command-line flags and turns them into API requests.
//!
//! [`spec`] builds service specs and [`create`] builds standalone containers. The other modules
//! hold the value grammars that both use.

pub(crate) mod create;
pub(crate) mod external_ca;
pub(crate) mod label_names;
pub(crate) mod mounts;
pub(crate) mod networking;
pub(crate) mod secrets;
pub(crate) mod spec;
pub(crate) mod values;
