//! Fuzz targets for everything that parses untrusted input, with seeds for each.
//!
//! A target must return whatever bytes it is given, so a panic is a bug in the code that it calls.
//! `tests/corpus.rs` runs the targets on mutated seeds, and `fuzz/` runs them under a fuzzer.

mod access_rules;
mod ca;
mod encrypted;
mod seeds;
mod targets;
mod web;
mod web_stream;

pub use seeds::seeds;
pub use targets::{TARGETS, Target, target};
