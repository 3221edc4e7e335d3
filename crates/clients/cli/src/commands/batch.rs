//! The loops behind `inspect` and `rm`, which take several names.
//!
//! Every name is tried, and the errors are reported at the end.

use docker_api::percent_encode;
use serde_json::Value as Json;

use super::{Failures, print_inspected, print_line};
use crate::args::InspectFormat;
use crate::client::Daemon;
use crate::error::CliError;

/// Builds an API path from a name that is already URL-escaped.
type PathOf<'a> = &'a dyn Fn(&str) -> String;

/// Fetches the named objects. Returns those that were found, and the errors of the others.
pub(super) async fn fetch_all(
    daemon: &mut Daemon,
    names: &[String],
    path: PathOf<'_>,
) -> (Vec<Json>, Failures) {
    let mut failures = Failures::default();
    let mut found = Vec::new();
    for name in names {
        found.extend(failures.collect(daemon.get_raw(&path(&percent_encode(name))).await));
    }
    (found, failures)
}

/// Fetches the named objects and prints them as `--format` asks.
pub(super) async fn inspect_all(
    daemon: &mut Daemon,
    names: &[String],
    format: &InspectFormat,
    path: PathOf<'_>,
) -> Result<(), CliError> {
    let (found, failures) = fetch_all(daemon, names, path).await;
    print_inspected(format, &found)?;
    failures.finish()
}

/// What [`remove_all`] does about an object that doesn't exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfMissing {
    Fail,
    Skip,
}

/// Deletes the named objects, and prints the name of each one that was removed.
pub(super) async fn remove_all(
    daemon: &mut Daemon,
    names: &[String],
    if_missing: IfMissing,
    path: PathOf<'_>,
) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in names {
        match daemon.delete::<()>(&path(&percent_encode(name))).await {
            Ok(()) => print_line(name)?,
            Err(error) if if_missing == IfMissing::Skip && error.is_not_found() => {}
            Err(error) => failures.0.push(error),
        }
    }
    failures.finish()
}
