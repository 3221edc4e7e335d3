//! An empty replacement for `chrono-tz`.
//!
//! openraft's `display-more` depends on `chrono-tz` but never calls it, and the real crate needs
//! about ten more to build its tables. If a later version does call it, the build fails here:
//! remove this crate from `[patch.crates-io]`.
