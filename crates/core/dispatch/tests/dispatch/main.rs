//! Tests of the dispatcher's decisions, in one binary so that it is linked only once.

#![allow(clippy::unwrap_used)] // test helpers unwrap outside of test functions

mod image_names;
mod network_check;
mod reachability;
