//! `shoal exec`: runs a command in a container, and exits with its exit code.

use std::io::IsTerminal;
use std::path::PathBuf;

use docker_api::object::Created;
use docker_api::percent_encode;
use serde::Deserialize;
use serde_json::json;

use super::terminal::{Session, exit_with, terminal_size};
use crate::client::Daemon;
use crate::detach_keys::DetachKeys;
use crate::error::CliError;
use crate::flags::create::Streams;
use crate::flags::spec::environment;

#[derive(clap::Args, Debug)]
pub(crate) struct Exec {
    /// Run the command in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Key sequence that detaches and leaves the process running
    #[arg(long, value_name = "KEYS", default_value = DetachKeys::DEFAULT)]
    pub(crate) detach_keys: DetachKeys,
    /// Set an environment variable; NAME alone takes the value from your environment
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub(crate) env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
    /// Keep standard input open and attach it
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Give the command all capabilities
    #[arg(long)]
    pub(crate) privileged: bool,
    /// Allocate a pseudo-terminal
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// User and group to run as: NAME|UID[:GROUP|GID]
    #[arg(short, long, value_name = "USER", default_value = "", hide_default_value = true)]
    pub(crate) user: String,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    pub(crate) workdir: String,
    /// A container, a task such as web.1, or a service that has one task
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
    /// Command to run, and its arguments
    #[arg(value_name = "COMMAND", required = true, num_args = 1.., trailing_var_arg = true)]
    #[arg(allow_hyphen_values = true)]
    pub(crate) command: Vec<String>,
}

pub(super) async fn exec(daemon: &mut Daemon, args: &Exec) -> Result<(), CliError> {
    if args.tty && args.interactive && !std::io::stdin().is_terminal() {
        return Err(CliError::usage("--tty", "standard input is not a terminal"));
    }
    let mut env = Vec::new();
    for path in &args.env_file {
        environment::merge(&mut env, environment::read(path)?);
    }
    environment::merge(&mut env, args.env.iter().filter_map(|item| environment::resolve(item)));
    let window = args.tty.then(terminal_size).flatten().map(|(rows, columns)| [rows, columns]);
    let wanted = json!({
        "AttachStdin": args.interactive && !args.detach, "AttachStdout": !args.detach,
        "AttachStderr": !args.detach, "Tty": args.tty, "Cmd": args.command, "Env": env,
        "User": args.user, "WorkingDir": args.workdir, "Privileged": args.privileged,
        "DetachKeys": args.detach_keys.text(), "ConsoleSize": window,
    });
    let path = format!("/containers/{}/exec", percent_encode(&args.container));
    let created: Created = daemon.post(&path, &wanted).await?;
    let path = format!("/exec/{}", created.id);
    let start = json!({ "Detach": args.detach, "Tty": args.tty, "ConsoleSize": window });
    if args.detach {
        return daemon.post(&format!("{path}/start"), &start).await;
    }
    let (_, taken) = daemon.hijack(&format!("{path}/start"), Some(&start)).await?;
    let streams = Streams { stdin: args.interactive, stdout: true, stderr: true, tty: args.tty };
    let session = Session::new(&path, streams, &args.detach_keys, &[]);
    let unknown = |error: CliError| error.hint("the command has started, and may still be running");
    session.run(daemon, taken, async { Ok(0) }).await?;
    let ended: ExecStatus = daemon.get(&format!("{path}/json")).await.map_err(unknown)?;
    // Detaching leaves the command running.
    exit_with(ended.exit_code.unwrap_or_default())
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExecStatus {
    exit_code: Option<i32>,
}
