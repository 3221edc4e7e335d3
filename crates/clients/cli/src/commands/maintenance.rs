//! `shoal swarm upgrade` and `shoal node reboot`: show the plan, ask, and drive the run.

mod packages;
mod session;

use std::collections::BTreeSet;
use std::path::PathBuf;

use base::Millis;
use docker_api::object::{Info, UnlockKey};
use maintenance::{Job, Plan, RunRequest};
use types::{labels, parse_duration};

use self::packages::PackageFiles;
use self::session::Session;
use super::{confirm, node, print_line};
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::printable;

#[derive(clap::Args, Debug)]
pub(crate) struct Upgrade {
    #[command(flatten)]
    options: RunOptions,
    /// The release's .tar.gz, .deb or .rpm files: one for each architecture and format in use
    #[arg(value_name = "FILE", required_unless_present = "abort", conflicts_with = "abort")]
    files: Vec<PathBuf>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Reboot {
    /// Reboot all nodes
    #[arg(short, long, conflicts_with_all = ["nodes", "abort"])]
    all: bool,
    /// Only reboot the hosts whose operating system asks for it
    #[arg(long, conflicts_with = "abort")]
    if_required: bool,
    #[command(flatten)]
    options: RunOptions,
    /// Node names or IDs, or `self` for this node
    #[arg(value_name = "NODE", required_unless_present_any = ["all", "abort"],
          conflicts_with = "abort")]
    nodes: Vec<String>,
}

#[derive(clap::Args, Debug)]
struct RunOptions {
    /// Give up an unfinished run instead of resuming it
    #[arg(long, conflicts_with = "dry_run")]
    abort: bool,
    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Number of workers to restart at once; managers always go one at a time
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=32))]
    parallel: u16,
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    /// Stop if one step takes longer than this, print the reason and exit with code 124
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = parse_duration)]
    wait_timeout: Millis,
}

pub(super) async fn upgrade(daemon: &mut Daemon, args: &Upgrade) -> Result<(), CliError> {
    let files = packages::read(&args.files)?;
    let job = Job::Upgrade(files.keys().cloned().collect());
    run(daemon, &args.options, &job, &files).await
}

pub(super) async fn reboot(daemon: &mut Daemon, args: &Reboot) -> Result<(), CliError> {
    let mut nodes = BTreeSet::new();
    if !args.all {
        for name in &args.nodes {
            nodes.insert(find_node_id(daemon, name).await?);
        }
    }
    let job = Job::Reboot { nodes, if_required: args.if_required };
    run(daemon, &args.options, &job, &PackageFiles::new()).await
}

/// A run that names a removed node can't be resumed.
async fn find_node_id(daemon: &mut Daemon, name: &str) -> Result<String, CliError> {
    let error = match node::find(daemon, name).await {
        Err(error) if error.is_not_found() => error,
        result => return result.map(|node| node.id),
    };

    let path = format!("/configs/{}", labels::MAINTENANCE_CONFIG);
    let record = daemon.get::<serde_json::Value>(&path).await.unwrap_or_default();
    if record["Spec"]["Labels"][labels::MAINTENANCE] != "reboot" {
        return Err(error);
    }
    Err(error.hint("if it was removed during its reboot, run `shoal node reboot --abort`"))
}

async fn run(
    daemon: &mut Daemon,
    options: &RunOptions,
    job: &Job,
    files: &PackageFiles,
) -> Result<(), CliError> {
    let kind = job.kind();
    let last = match job.is_reboot() && daemon.remote_name().is_none() {
        true => daemon.get::<Info>("/info").await?.swarm.node_id,
        false => String::new(),
    };
    let mut session = Session::new(daemon, options, job);
    if options.abort {
        let left = printable(&session.end().await?.join(", "));
        if !left.is_empty() {
            eprintln!("WARNING: temporary files may remain on {left}: repeat this command later.");
        }
        return print_line(format!("No {kind} is in progress any more."));
    }

    let request = RunRequest::Plan { job: job.clone(), last: last.clone() };
    let plan: Plan = session.request(&request).await?;
    for line in &plan.lines {
        print_line(printable(line))?;
    }
    for warning in &plan.warnings {
        eprintln!("WARNING: {}", printable(warning));
    }
    if options.dry_run || plan.remaining == 0 && !plan.has_unfinished_run {
        if plan.skipped.is_empty() {
            return Ok(());
        }
        return Err(CliError::failed(printable(&plan.skipped.join("; "))));
    }

    let question = format!("This will {kind} {} of {} nodes.", plan.remaining, plan.lines.len());
    if plan.remaining > 0 && !options.force && !confirm(&question)? {
        return Err(CliError::failed(format!("the {kind} was cancelled")));
    }
    if plan.needs_unlock_key {
        session.unlock_key = Some(read_unlock_key(session.daemon).await?);
    }

    for (package, content) in files {
        for upload in plan.uploads.iter().filter(|it| it.sha256 == package.sha256) {
            session.upload(upload, content).await?;
        }
    }
    session.drive(last).await?;
    print_line(format!("The {kind} is complete."))
}

/// The cluster could supply the key. Asking for it proves that the user can unlock a manager if the
/// command is interrupted.
async fn read_unlock_key(daemon: &mut Daemon) -> Result<UnlockKey, CliError> {
    let given = super::login::read_secret("Enter unlock key: ")?;
    let current: UnlockKey = daemon.get("/swarm/unlockkey").await?;
    if given.trim() != current.unlock_key {
        return Err(CliError::failed("autolock is on, and the unlock key is missing or wrong")
            .hint("enter it at the prompt, or pass it on standard input"));
    }
    Ok(current)
}
