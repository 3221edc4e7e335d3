//! Compose files: text in, project out.
//!
//! Owns: the Compose specification, and its translation to containers and services.
//! Does not know: the file system, the environment, a daemon. The caller gives the first two.
//! Invariant: the resolved model and its hashes equal those of `docker compose` 5.5, so that both
//! tools manage one project. Every value knows its place in a file.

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
