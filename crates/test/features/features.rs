//! Lets all development builds share their compiled dependencies.
//!
//! Cargo enables only the features that the selected packages need, so `--package store` alone
//! would compile tokio and everything above it again. Selecting this package too enables the
//! features of the whole workspace, and builds nothing more. `cargo xtask tidy` checks that none is
//! missing.
//!
//! Release builds must not select it, because it turns on tokio's `test-util`.

fn main() {}
