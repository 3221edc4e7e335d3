//! `shoal create` and `shoal run`, including pulling a missing image and the exit codes 125 to 127.
//!
//! Standard output carries only the container ID, or the container's own output.

use std::fs::File;
use std::io::{ErrorKind, Write};

use docker_api::object::Created;
use http::Method;
use serde_json::{Value as Json, json};
use types::FaultCause;

use super::attach::Foreground;
use super::path_of;
use crate::client::{Daemon, query};
use crate::commands::terminal::{ALL_SIGNALS, check_terminal, exit_with, terminal_size};
use crate::commands::{image, print_line, print_warnings};
use crate::detach_keys::DetachKeys;
use crate::error::{CliError, ExitKind};
use crate::flags::create::{CreateOptions, Pull, Streams};

#[derive(clap::Args, Debug)]
pub(crate) struct Run {
    /// Run the container in the background and print its ID
    #[arg(short, long, conflicts_with = "attach")]
    detach: bool,
    /// Key sequence that detaches and leaves the process running
    #[arg(long, value_name = "KEYS", default_value = DetachKeys::DEFAULT)]
    detach_keys: DetachKeys,
    /// Forward signals, such as Ctrl+C, to the process
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = true, default_missing_value = "true")]
    #[arg(action = clap::ArgAction::Set)]
    sig_proxy: bool,
    #[command(flatten)]
    pub(crate) create: CreateOptions,
}

impl Run {
    pub(crate) fn streams(&self) -> Streams {
        if self.detach { Streams::default() } else { self.create.streams() }
    }
}

pub(super) async fn create(daemon: &mut Daemon, args: &CreateOptions) -> Result<(), CliError> {
    print_line(create_container(daemon, args, args.streams()).await?)
}

pub(super) async fn run(daemon: &mut Daemon, args: &Run) -> Result<(), CliError> {
    let streams = args.streams();
    check_terminal(streams)?;
    let id = create_container(daemon, &args.create, streams).await.map_err(with_run_exit_code)?;
    let path = path_of(&id);
    if args.detach {
        let started = daemon.execute(Method::POST, &format!("{path}/start")).await;
        let printed = print_line(id);
        return started.map_err(with_run_exit_code).and(printed);
    }
    let signals = if args.sig_proxy { ALL_SIGNALS } else { &[] };
    let keys = &args.detach_keys;
    let auto_remove = args.create.rm;
    let foreground = Foreground { path: &path, streams, keys, signals, auto_remove };
    exit_with(foreground.start(daemon).await.map_err(with_run_exit_code)?)
}

/// Gives a failure of `run` an exit code that can't be mistaken for the container's.
pub(super) fn with_run_exit_code(error: CliError) -> CliError {
    // Docker applies its rule to every error from the daemon, whichever part it comes from.
    let cause = match error.cause {
        FaultCause::Other if error.code.is_some() => {
            types::foreign_text::file_error(&error.message)
        }
        cause => cause,
    };
    let exit = match cause {
        _ if error.exit == ExitKind::Success => ExitKind::Success,
        FaultCause::CommandNotFound | FaultCause::FileNotFound => ExitKind::Program(127),
        FaultCause::CommandNotExecutable | FaultCause::FileNotAccessible => ExitKind::Program(126),
        _ => ExitKind::Usage,
    };
    CliError { exit, ..error }
}

async fn create_container(
    daemon: &mut Daemon,
    args: &CreateOptions,
    streams: Streams,
) -> Result<String, CliError> {
    crate::hints::warn_of_late_option(&args.image_and_args);
    let mut body = args.body(streams)?;
    if let Some((rows, columns)) = terminal_size() {
        body["HostConfig"]["ConsoleSize"] = json!([rows, columns]);
    }
    let Some(path) = args.cidfile.as_deref().filter(|path| !path.is_empty()) else {
        return pull_and_create(daemon, args, &body).await;
    };
    let failed = |error: std::io::Error| match error.kind() {
        ErrorKind::AlreadyExists => CliError::failed(format!("--cidfile: {path} already exists"))
            .hint("make sure that its container is not running, then delete the file"),
        _ => CliError::failed(format!("--cidfile: cannot write {path}: {error}")),
    };
    // Made first: scripts use it as a lock.
    let mut file = File::create_new(path).map_err(failed)?;
    let created = pull_and_create(daemon, args, &body).await;
    match &created {
        Ok(id) => file.write_all(id.as_bytes()).map_err(failed)?,
        Err(_) => drop(std::fs::remove_file(path)),
    }
    created
}

async fn pull_and_create(
    daemon: &mut Daemon,
    args: &CreateOptions,
    body: &Json,
) -> Result<String, CliError> {
    let reference = image::tagged(args.image());
    let platform = args.platform.as_deref();
    let pull = async |daemon: &mut Daemon| {
        let output = image::fetch(daemon, &reference, platform, args.quiet).await?;
        output.iter().filter(|_| !args.quiet).for_each(|line| eprintln!("{line}"));
        Ok::<(), CliError>(())
    };
    if args.pull == Pull::Always {
        pull(daemon).await?;
    }
    let query = query([("name", args.name.as_deref()), ("platform", platform)]);
    let path = format!("/containers/create?{query}");
    let created: Created = match daemon.post(&path, body).await {
        Err(error) if args.pull == Pull::Missing && error.cause == FaultCause::ImageMissing => {
            if !args.quiet {
                eprintln!("Unable to find image '{reference}' locally");
            }
            pull(daemon).await?;
            daemon.post(&path, body).await?
        }
        created => created?,
    };
    print_warnings(&created);
    Ok(created.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_follows_the_cause_or_else_dockers_rule() {
        for (cause, exit) in [
            (FaultCause::CommandNotFound, ExitKind::Program(127)),
            (FaultCause::CommandNotExecutable, ExitKind::Program(126)),
            (FaultCause::DiskFull, ExitKind::Usage),
            (FaultCause::Other, ExitKind::Program(126)),
        ] {
            let fault = types::Fault::invalid("name", "permission denied").cause(cause);
            assert_eq!(with_run_exit_code(CliError::from_daemon(fault)).exit, exit);
        }
    }
}
