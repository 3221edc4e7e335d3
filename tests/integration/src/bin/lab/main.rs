//! The `lab` command, which gives scripts and people the hosts that the cluster tests use.
//!
//! `lab run` creates a lab and names its directory in `LAB_DIR`. The other commands find it there.

mod hosts;
mod run;

use std::convert::Infallible;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    match dispatch(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lab: {error:#}");
            ExitCode::from(LAB_FAILED)
        }
    }
}

fn dispatch(arguments: &[&str]) -> Result<()> {
    match arguments {
        [] | ["help" | "-h" | "--help", ..] | [_, "-h" | "--help", ..] => {
            print!("{}", include_str!("help.txt"));
            Ok(())
        }
        ["run", rest @ ..] => std::process::exit(run::run(&run::Options::parse(rest)?)?),
        ["isolate", "--cpu-time", program, rest @ ..] => {
            integration::isolate_and_print_cpu_time(&std::env::temp_dir())?;
            match exec(Command::new(program).args(rest))? {}
        }
        ["isolate", program, rest @ ..] => {
            integration::isolate(&std::env::temp_dir())?;
            match exec(Command::new(program).args(rest))? {}
        }
        ["exec", host, command @ ..] if !command.is_empty() => {
            match exec(hosts::command_on(host)?.args(command))? {}
        }
        ["dockerd", host, options @ ..] => {
            match exec(hosts::find(host)?.dockerd()?.args(options))? {}
        }
        ["start", host, options @ ..] => hosts::start(host, options),
        ["kill", host] => hosts::kill(host),
        ["cut", host] => hosts::find(host)?.cut(),
        ["reconnect", host] => hosts::find(host)?.reconnect(),
        ["slow", host, up, down] => hosts::find(host)?.limit_link(up, down),
        ["fast", host] => hosts::find(host)?.unlimit_link(),
        ["add"] => hosts::add(),
        _ => bail!("invalid command `{}`; see `lab --help`", arguments.join(" ")),
    }
}

fn exec(command: &mut Command) -> Result<Infallible> {
    let error = command.exec();
    Err(error).with_context(|| format!("cannot run {}", command.get_program().display()))
}

/// As with `docker run`, this status tells the lab's own failure from that of the command.
const LAB_FAILED: u8 = 125;
