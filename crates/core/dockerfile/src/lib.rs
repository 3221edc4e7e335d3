//! Parses Dockerfiles and turns them into build plans.
//!
//! This covers syntax, variables, build checks, ignore patterns, and the image's config and
//! history. It does no I/O: the planner asks the caller for the base images it needs. Results and
//! messages match BuildKit's, as recorded in `tests/builds/dockerfiles`.

mod budget;
mod check;
mod error;
mod expand;
mod file;
mod flags;
mod glob;
mod ignore;
mod instruction;
mod lines;
mod mode;
mod mount;
pub mod plan;
mod planner;
mod platform;
mod remote;
pub mod report;
mod scope;
mod setting;

pub use budget::Budget;
pub use check::{Checks, Rule, Warning};
pub use error::{Error, Lines};
pub use file::{Dockerfile, FILE_BYTES_MAX};
pub use glob::{Glob, has_wildcard};
pub use ignore::{Patterns, parse_ignore_file};
pub use mode::Mode;
pub use planner::{BaseImage, Decision, Facts, ImageRequest, Options, Stages, decide};
pub use platform::Platform;
pub use remote::{GitSource, is_url, redacted, split_login};
pub use scope::apply_changes;
