//! Parser and planner, without a daemon. `tests/compat/builds` compares whole images with
//! BuildKit's.

#![allow(clippy::unwrap_used)]

mod changes;
mod patterns;
mod plans;
