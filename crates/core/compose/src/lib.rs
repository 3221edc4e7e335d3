//! Loads Compose files into a [`Project`], and translates it into containers or services.
//!
//! The caller provides the files and the environment, so this crate does no I/O. The resolved model
//! and its hashes equal those of `docker compose` 5.5, so both tools can manage the same project.
//! Every value remembers its position in a file, for error messages.

mod build;
mod canonical;
mod check;
pub mod container;
mod defaults;
pub mod dotenv;
mod emit;
mod error;
pub mod fields;
mod interpolate;
mod load;
mod merge;
mod node;
mod project;
mod render;
mod short;
pub mod stack;
mod translate;
mod yaml;

pub use base::path;
pub use error::{Error, Location};
pub use load::{Options, ReadFile, environment, load};
pub use node::{Node, Value};
pub use project::{Project, Target};
pub use render::hash;
pub use short::split_words;
pub use translate::ulimits;
pub use translate::variables;

/// Variables by name.
pub type Environment = std::collections::BTreeMap<String, String>;
