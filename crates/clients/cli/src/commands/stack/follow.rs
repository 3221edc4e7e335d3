//! `stack follow`, `sync` and `unfollow`, for stacks that the leader deploys from Git.

use std::path::PathBuf;

use base::Millis;
use docker_api::object::{FollowStatus, SyncState};
use http::Method;
use serde_json::json;
use types::git_follow::FollowSettings;

use super::record::{self, path};
use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::error::CliError;
use crate::flags::spec::environment::read_text;
use crate::output::board::{Progress, ProgressBoard};
use crate::polling::Poller;

/// Longer than the leader allows for a running deploy and the requested one.
const WAIT_MAX: Millis = Millis::from_secs(13 * 3_600);

#[derive(clap::Args, Debug)]
pub(crate) struct Follow {
    /// How often to check the repository
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    #[arg(value_parser = types::parse_duration)]
    every: Millis,
    /// Compose file in the repository's directory; if repeated, later files override earlier ones
    #[arg(short = 'c', long, value_name = "FILE")]
    compose_file: Vec<String>,
    /// Enable the services in this profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Secret with USER:PASSWORD or a token for HTTPS, or with a private key for SSH
    #[arg(long, value_name = "SECRET")]
    git_secret: Option<String>,
    /// File with the SSH server's host keys, as ssh-keyscan prints them
    #[arg(long, value_name = "FILE")]
    known_hosts: Option<PathBuf>,
    /// Secret with a Docker config.json that has the logins for private registries
    #[arg(long, value_name = "SECRET")]
    registry_secret: Option<String>,
    /// Secret with the age key for encrypted files [default: generate STACK-age-key]
    #[arg(long, value_name = "SECRET")]
    age_secret: Option<String>,
    /// What commits may do; with admin, anyone who can push has root access to every node
    #[arg(long, default_value = "deploy", value_parser = ["deploy", "admin"])]
    role: String,
    /// Remove services that are no longer in the Compose files
    #[arg(long)]
    prune: bool,
    /// Build the images of services that have a `build` section; needs --role admin
    #[arg(long)]
    build: bool,
    #[command(flatten)]
    sync: SyncOptions,
    /// Repository, optionally followed by #BRANCH or #BRANCH:DIRECTORY
    url: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct SyncOptions {
    #[command(flatten)]
    waiting: Waiting,
    /// Stack name
    stack: String,
}

pub(super) async fn follow(daemon: &mut Daemon, args: Follow) -> Result<(), CliError> {
    let known_hosts =
        args.known_hosts.map(|path| read_text("--known-hosts", path.as_ref())).transpose()?;
    let settings = FollowSettings {
        url: args.url,
        period_ms: args.every.0,
        files: args.compose_file,
        profiles: args.profile,
        git_secret: args.git_secret.unwrap_or_default(),
        registry_secret: args.registry_secret.unwrap_or_default(),
        age_secret: args.age_secret.unwrap_or_default(),
        known_hosts: known_hosts.unwrap_or_default(),
        is_admin: args.role == "admin",
        prunes: args.prune,
        builds: args.build,
    };

    let before = record::find(daemon, &args.sync.stack).await?;
    let status = daemon.post(&path(&args.sync.stack, "/follow"), &settings).await?;
    if let Some(stack) = before.filter(|it| !it.expires.is_empty()) {
        eprintln!("WARNING: stack {} now follows Git, and no longer expires", stack.name);
    }
    wait(daemon, &args.sync, status).await
}

pub(super) async fn sync(daemon: &mut Daemon, args: &SyncOptions) -> Result<(), CliError> {
    let status = daemon.post(&path(&args.stack, "/sync"), &json!({})).await?;
    wait(daemon, args, status).await
}

pub(super) async fn unfollow(daemon: &mut Daemon, stack: &str) -> Result<(), CliError> {
    daemon.execute(Method::POST, &path(stack, "/unfollow")).await
}

async fn wait(
    daemon: &mut Daemon,
    SyncOptions { waiting, stack }: &SyncOptions,
    mut status: FollowStatus,
) -> Result<(), CliError> {
    let board = ProgressBoard::new(if waiting.quiet { Progress::Quiet } else { Progress::Auto });
    if let Ok(Some(stored)) = record::find(daemon, stack).await {
        record::warn_of_expiry(&board, &stored);
    }
    if waiting.detach {
        return Ok(());
    }

    let line = format!("stack {stack}");
    let poller = Poller::new(Some(waiting.wait_timeout.unwrap_or(WAIT_MAX)));
    let request = status.requested;

    // If the next deploy has already begun, it has replaced this one's result.
    while status.completed < request || status.state == SyncState::Syncing {
        if poller.exceeded().is_some() {
            return Err(CliError::timed_out(format!("{line} is still syncing")));
        }
        board.working(&line, "Syncing");
        poller.pause().await;
        status = poller.get(daemon, &path(stack, "/follow")).await?;
    }

    if status.state != SyncState::Synced {
        board.failed(&line, "Failed");
        let hint =
            format!("the stack still follows its repository; see `shoal stack status {stack}`");
        return Err(CliError::failed(format!("cannot sync {line}: {}", status.error)).hint(hint));
    }
    board.done(&line, &format!("Synced to {:.12}", status.commit));
    status.warnings.iter().chain(&status.waiting).for_each(|text| board.warn(text));
    Ok(())
}
