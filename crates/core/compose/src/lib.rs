//! Loads Compose files into a [`Project`], and translates it into containers or services.
//!
//! The caller provides the files and the environment, so this crate does no I/O. The resolved model
//! and its hashes equal those of `docker compose` 5.5, so both tools can manage the same project.
//! Every value remembers its position in a file, for error messages.

mod build;
mod canonical;
pub mod container;
pub mod csi;
mod defaults;
pub mod dotenv;
mod emit;
mod error;
pub mod fields;
mod inputs;
mod interpolate;
mod load;
mod locate;
mod merge;
mod node;
mod pre_start;
mod project;
mod render;
mod sharing;
mod short_syntax;
pub mod stack;
mod stack_compat;
pub mod swarm;
mod templates;
mod translate;
mod validate;
mod yaml;

pub use base::path;
pub use error::{ComposeError, Location};
pub use inputs::{ProjectInputs, ReusableInputs};
pub use interpolate::Variable;
pub use load::{
    LoadOptions, NAME_VARIABLE, PROFILES_VARIABLE, ReadFile, environment, load, project_name,
};
pub use node::{YamlNode, YamlValue};
pub use project::{DeployTarget, Project};
pub use render::hash;
pub use short_syntax::split_words;
pub use templates::QuotedValues;
pub use translate::ulimits;
pub use translate::variables;

/// Variables by name.
pub type Environment = std::collections::BTreeMap<String, String>;
