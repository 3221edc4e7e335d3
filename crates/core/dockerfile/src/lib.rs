//! Parses Dockerfiles and turns them into build plans.
//!
//! This covers syntax, variables, build checks, ignore patterns, and the image's config and
//! history. It does no I/O: the planner asks the caller for the base images it needs. Results and
//! messages match BuildKit's, as recorded in `tests/compat/builds/dockerfiles`.

mod budget;
mod chmod;
mod error;
mod expand;
mod flags;
mod glob;
mod ignore;
mod instruction;
mod lines;
mod lint;
mod mount;
mod parser;
pub mod plan;
mod planner;
mod platform;
mod remote;
pub mod report;
mod scope;
mod setting;

pub use budget::PlanningBudget;
pub use chmod::Chmod;
pub use error::{DockerfileError, LineRange};
pub use glob::{Glob, has_wildcard};
pub use ignore::{IgnorePatterns, parse_ignore_file};
pub use lint::{LintRule, LintWarning, Linter};
pub use parser::{Dockerfile, FILE_BYTES_MAX};
pub use planner::{
    BaseImage, ImageRequest, PlanInputs, PlanOutcome, PlannerOptions, StageSelection, plan_build,
};
pub use platform::ImagePlatform;
pub use remote::{GitSource, is_url, redacted, split_login};
pub use scope::apply_changes;
