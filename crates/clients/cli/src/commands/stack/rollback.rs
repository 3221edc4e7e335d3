//! `stack rollback`: asks the managers to undo the last deploy, and waits for the services.

use docker_api::object::StackRollback;
use docker_api::percent_encode;
use types::delivery::WaitIntent;

use super::record;
use super::wait::{AwaitedService, wait};
use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::commands::now;
use crate::error::CliError;
use crate::output::board::{Progress, ProgressBoard};

#[derive(clap::Args, Debug)]
pub(crate) struct Rollback {
    #[command(flatten)]
    waiting: Waiting,
    /// Stack name
    stack: String,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Rollback) -> Result<(), CliError> {
    let board =
        ProgressBoard::new(if args.waiting.quiet { Progress::Quiet } else { Progress::Auto });
    let since = now();
    let path = format!("/shoal/stacks/{}/rollback", percent_encode(&args.stack));
    let steps: Vec<StackRollback> = daemon.post(&path, &()).await?;
    let mut results = Vec::new();
    for StackRollback { name, version, changed, .. } in steps {
        let line = format!("service {name}");
        let result = match version {
            Some(version) if changed => format!("Rolled back to version {version}"),
            Some(version) => format!("Already back at version {version}"),
            None => {
                board.warn(&format!("{line} was created by the last deploy, and keeps running"));
                continue;
            }
        };
        board.done(&line, &result);
        results.push(AwaitedService::new(name, result, since, WaitIntent::Rollback));
    }

    if let Ok(Some(stack)) = record::find(daemon, &args.stack).await {
        record::warn_of_expiry(&board, &stack);
        if let Ok(Some(files)) = record::files(daemon, &args.stack, false).await
            && files.is_modified
        {
            board.warn(
                "the stack may differ from its earlier files, because manual changes can remain \
                 and removed services aren't restored: to undo those too, deploy these files",
            );
        }
    }
    if args.waiting.detach {
        return Ok(());
    }
    wait(daemon, &board, results, &args.waiting).await
}
