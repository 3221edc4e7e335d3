//! `volume inspect` and `volume rm`, which reach the volumes of other nodes through a manager.
//!
//! A name means this node's volume if there is one, as in Docker. `rm --force` never leaves this
//! node without `--node`, because scripts run it without knowing whether the volume exists.

use docker_api::object::VolumeOutcome;
use docker_api::percent_encode;
use serde_json::Value as Json;
use types::ErrorCode;

use super::cluster::{self, ALL, CurrentNode};
use super::{Inspect, Rm};
use crate::client::Daemon;
use crate::commands::{Failures, print_inspected, print_line};
use crate::error::CliError;

pub(super) async fn inspect(daemon: &mut Daemon, args: &Inspect) -> Result<(), CliError> {
    let mut failures = Failures::default();
    let mut found = Vec::new();
    for name in &args.names {
        found.extend(failures.collect(fetch(daemon, name, &args.node).await));
    }
    print_inspected(&args.format, &found)?;
    failures.finish()
}

async fn fetch(daemon: &mut Daemon, name: &str, node: &CurrentNode) -> Result<Json, CliError> {
    if node.is_given() {
        return daemon.get_raw(&cluster_path(name, node)).await;
    }
    match daemon.get_raw(&local_path(name)).await {
        Err(missing) if missing.is_not_found() => {
            daemon.get_raw(&cluster_path(name, node)).await.map_err(|it| relevant(it, missing))
        }
        local => local,
    }
}

pub(super) async fn rm(daemon: &mut Daemon, args: &Rm) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in &args.names {
        match remove(daemon, name, args).await {
            Ok(()) => print_line(name)?,
            Err(error) if args.force && error.is_not_found() => {}
            Err(error) => failures.0.push(error),
        }
    }
    failures.finish()
}

async fn remove(daemon: &mut Daemon, name: &str, args: &Rm) -> Result<(), CliError> {
    let Rm { force, node, .. } = args;
    let remote = format!("{}?force={force}", cluster_path(name, node));
    if node.is_given() {
        eprintln!("{}", daemon.delete::<VolumeOutcome>(&remote).await?.message);
        return Ok(());
    }

    if *force && daemon.get_raw(&local_path(name)).await.is_err_and(|it| it.is_not_found()) {
        for node in cluster::nodes_with(daemon, name).await {
            eprintln!("WARNING: {name} on {node} stays: to remove it, add --node {node}");
        }
    }
    match daemon.delete::<()>(&format!("{}?force={force}", local_path(name))).await {
        Err(missing) if missing.is_not_found() && !force => {
            let removed = daemon.delete::<VolumeOutcome>(&remote).await;
            eprintln!("{}", removed.map_err(|it| relevant(it, missing))?.message);
            Ok(())
        }
        local => local,
    }
}

/// Keeps Docker's "no such volume" unless the managers know of one.
fn relevant(from_managers: CliError, missing: CliError) -> CliError {
    match from_managers.code {
        Some(ErrorCode::NotFound | ErrorCode::NotAManager) => missing,
        _ => from_managers,
    }
}

fn local_path(name: &str) -> String {
    format!("/volumes/{}", percent_encode(name))
}

fn cluster_path(name: &str, node: &CurrentNode) -> String {
    format!("{ALL}/{}", percent_encode(&node.qualify(name)))
}
