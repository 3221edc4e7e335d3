//! `stack rollback`: asks the managers to undo the last deploy or to restore an earlier one, and
//! waits for the services.

use docker_api::object::{RollbackEffect, ServiceChanges, StackRollback, StackRollbackPreview};
use types::delivery::WaitIntent;

use super::record;
use super::wait::{AwaitedService, wait};
use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::commands::{now, print_line};
use crate::error::CliError;
use crate::output::board::{Progress, ProgressBoard};
use crate::output::printable;

#[derive(clap::Args, Debug)]
pub(crate) struct Rollback {
    #[command(flatten)]
    waiting: Waiting,
    /// Return to this deploy from `shoal stack history`
    #[arg(long, value_name = "NUMBER")]
    to: Option<u64>,
    /// Return to that deploy even if it failed
    #[arg(long, requires = "to")]
    force: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Change nothing unless the stack is still at this version, from `--dry-run`
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Stack name
    stack: String,
}

impl Rollback {
    fn query(&self) -> String {
        let to = self.to.map(|number| format!("to={number}"));
        let version = self.if_version.map(|version| format!("version={version}"));
        let force = self.force.then(|| "force=1".to_owned());
        Vec::from_iter([to, version, force].into_iter().flatten()).join("&")
    }
}

pub(super) async fn run(daemon: &mut Daemon, args: &Rollback) -> Result<(), CliError> {
    if args.dry_run {
        return preview(daemon, args).await;
    }

    let board =
        ProgressBoard::new(if args.waiting.quiet { Progress::Quiet } else { Progress::Auto });
    let since = now();
    let stack = &args.stack;
    let steps: Vec<StackRollback> = match args.query().as_str() {
        "" => daemon.post(&record::path(stack, "/rollback"), &()).await?,
        query => daemon.post(&record::path(stack, &format!("/restore?{query}")), &()).await?,
    };

    let mut results = Vec::new();
    if steps.iter().all(|step| !step.changed) {
        board.done(&format!("stack {stack}"), "Nothing to change");
    }
    for StackRollback { name, version, changed, effect, .. } in steps {
        if effect == Some(RollbackEffect::Removed) {
            board.done(&format!("service {name}"), "Removed, and its data stays");
            continue;
        }
        let Some(version) = version else {
            if args.to.is_none() {
                board.warn(&format!(
                    "service {name} was created by the last deploy, and keeps running"
                ));
            }
            continue;
        };
        let result = match changed {
            true if effect == Some(RollbackEffect::Created) => "Created again".to_owned(),
            true => format!("Rolled back to version {version}"),
            false => format!("Already back at version {version}"),
        };
        board.done(&format!("service {name}"), &result);
        results.push(AwaitedService::new(name, result, since, WaitIntent::Rollback));
    }

    if let Ok(Some(stack)) = record::find(daemon, &args.stack).await {
        record::warn_of_expiry(&board, &stack);
        if args.to.is_none()
            && let Ok(Some(files)) = record::files(daemon, &args.stack, false).await
            && files.is_modified
        {
            board.warn(
                "the stack may still differ from its earlier files: to undo the rest too, deploy \
                 these files",
            );
        }
    }
    if args.waiting.detach {
        return Ok(());
    }
    wait(daemon, &board, results, &args.waiting).await.map_err(|failure| failure.error)
}

async fn preview(daemon: &mut Daemon, args: &Rollback) -> Result<(), CliError> {
    let stack = &args.stack;
    let path = record::path(stack, &format!("/rollback?{}", args.query()));
    let preview = daemon.get(&path).await?;
    let StackRollbackPreview { version, to, has_failed, services, warnings } = preview;

    warnings.iter().for_each(|warning| eprintln!("WARNING: {}", printable(warning)));
    if has_failed {
        eprintln!("WARNING: this returns to a deploy that failed");
    }
    if services.is_empty() {
        print_line("No service would change.")?;
    }
    for ServiceChanges { name, changes } in &services {
        print_line(format!("~ service {name}"))?;
        changes.iter().try_for_each(|change| print_line(format!("    {}", printable(change))))?;
    }

    let to = to.map(|number| format!(" --to {number}")).unwrap_or_default();
    let force = if has_failed { " --force" } else { "" };
    print_line(format!(
        "To apply this, run: shoal stack rollback --if-version {version}{to}{force} {stack}"
    ))
}
