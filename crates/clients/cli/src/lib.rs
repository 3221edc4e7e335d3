//! The `shoal` command line: every command with its options, output and exit codes.
//!
//! The CLI reference is generated from these clap definitions. Every accepted flag has an effect,
//! and any other is rejected by name.

mod args;
mod build;
mod client;
mod commands;
mod complete;
mod compose_files;
mod credentials;
mod decryption;
mod detach_keys;
mod error;
mod examples;
mod flags;
mod help_groups;
mod hints;
mod interrupt;
mod object_kind;
mod output;
mod polling;
mod records;
pub mod reference;
mod service_progress;
mod supplied_inputs;
mod syntax;
mod wait;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::FromArgMatches;
use clap_complete::CompleteEnv;

pub use args::daemon::{DaemonArgs, Encryption, LogFormat};
pub use args::doctor::{DoctorArgs, DoctorFormat};
pub use error::{CliError, ExitKind};
pub use hints::closest_name;

use crate::hints::CommandLine;

/// Parsed command line: the daemon, or a client of one.
pub enum Invocation {
    /// `shoal daemon`: the binary wires and runs it.
    Daemon(Box<DaemonArgs>),
    /// `shoal doctor`, which the binary runs too.
    Doctor(Box<DoctorArgs>),
    /// Everything else: a client of a daemon.
    Client(Box<Client>),
}

/// A command for a daemon's socket; [`Client::run`] performs it.
pub struct Client {
    options: args::Global,
    command: args::Command,
    /// The command line as it was typed, for hints.
    words: Vec<OsString>,
}

/// Version and commit of this build, for `shoal version`.
#[derive(Clone, Copy, Debug)]
pub struct BuildInfo {
    pub version: &'static str,
    pub commit: &'static str,
}

/// Set by the completion scripts when they ask what may come next.
const COMPLETE_VAR: &str = "SHOAL_COMPLETE";

/// Parses the process's arguments. For `--help` (0) or invalid arguments (125), prints the text and
/// returns the exit code.
///
/// # Errors
/// The exit code when they ask for help (0) or are wrong (125); the text has been printed.
pub fn parse(build: BuildInfo) -> Result<Invocation, ExitCode> {
    // Ends the process when it is the shell that asks.
    CompleteEnv::with_factory(move || command(build)).var(COMPLETE_VAR).complete();
    let words: Vec<OsString> = std::env::args_os().collect();
    match parse_args(build, &words) {
        Ok(args::Args { command: args::Command::Daemon(daemon), .. }) => {
            Ok(Invocation::Daemon(daemon))
        }
        Ok(args::Args { command: args::Command::Doctor(mut doctor), options }) => {
            doctor.host = (options.host != args::DEFAULT_HOST).then_some(options.host);
            Ok(Invocation::Doctor(doctor))
        }
        Ok(args) => {
            let client = Client { options: args.options, command: args.command, words };
            Ok(Invocation::Client(Box::new(client)))
        }
        Err(mut error) => {
            let exit = if error.use_stderr() { ExitKind::Usage } else { ExitKind::Success };
            let line = error.use_stderr().then(|| CommandLine::new(command(build), &words));
            let hint = line.and_then(|line| hints::usage::hint(&mut error, &line));
            // Printing fails if the terminal is gone.
            drop(error.print());
            hint.iter().for_each(|hint| eprintln!("hint: {hint}"));
            Err(exit.code())
        }
    }
}

/// Returns the options in a process's command line, if it is a daemon's.
#[must_use]
pub fn parse_daemon_args(build: BuildInfo, words: &[OsString]) -> Option<DaemonArgs> {
    match parse_args(build, words).ok()?.command {
        args::Command::Daemon(daemon) => Some(*daemon),
        _ => None,
    }
}

fn parse_args(build: BuildInfo, words: &[OsString]) -> Result<args::Args, clap::Error> {
    // Help and completions take most of a short command's time, and a valid one needs neither.
    if let Ok(matches) = syntax::for_line(words).try_get_matches_from(words) {
        return args::Args::from_arg_matches(&matches);
    }

    // Values of flags are tried second, so that help and errors show flags without them.
    let matches = command(build).try_get_matches_from(words).or_else(|error| {
        with_flag_values(command(build)).try_get_matches_from(words).map_err(|_| error)
    })?;
    args::Args::from_arg_matches(&matches)
}

/// Accepts `--rm=true` and `-t=false`, as scripts for Docker write them.
fn with_flag_values(command: clap::Command) -> clap::Command {
    let allow = |arg: clap::Arg| match arg.get_action() {
        clap::ArgAction::SetTrue => arg.num_args(0..=1).require_equals(true),
        _ => arg,
    };
    flags::values::with_switch_words(command.mut_args(allow)).mut_subcommands(with_flag_values)
}

/// The definitions of all commands, with their help and completions.
#[must_use]
pub fn command(build: BuildInfo) -> clap::Command {
    let command = examples::with_examples(syntax::all().version(build.version), "shoal");
    complete::with_names(help_groups::with_groups(command, "shoal"), "shoal")
}

impl Client {
    /// Runs the command and returns the exit code.
    pub fn run(self, build: BuildInfo) -> ExitCode {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let result = match runtime {
            Ok(runtime) => supplied_inputs::read_if(self.options.supplied_inputs)
                .and_then(|()| runtime.block_on(self.perform(build))),
            Err(source) => Err(CliError::failed(format!("cannot start: {source}"))),
        };
        match result {
            Ok(()) => ExitKind::Success.code(),
            Err(error) => {
                error.print();
                error.write_cause_file();
                error.exit.code()
            }
        }
    }

    async fn perform(self, build: BuildInfo) -> Result<(), CliError> {
        let host = client::Host::parse(&self.options.host)?;
        match commands::run(build, &host, self.options.host, self.command).await {
            // An error without a message only carries an exit code.
            Err(error) if !error.message.is_empty() => {
                let line = CommandLine::new(syntax::all(), &self.words);
                Err(hints::after_failure::with_hint(error, &host, &line).await)
            }
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_number_is_refused_by_the_name_of_its_flag() {
        let build = BuildInfo { version: "0", commit: "0" };
        for (line, flag) in [
            ("shoal service create --replicas -1 web", "--replicas"),
            ("shoal service update --restart-delay -1 web", "--restart-delay"),
            ("shoal swarm init --data-path-port -1", "--data-path-port"),
            ("shoal service logs --tail -1 web", ""),
        ] {
            let parsed = command(build).try_get_matches_from(line.split_whitespace());
            match (parsed, flag) {
                (Err(error), flag) => {
                    let text = error.to_string();
                    assert!(!flag.is_empty() && text.contains(flag), "{line}: {text}");
                }
                (Ok(_), flag) => assert!(flag.is_empty(), "{line}"),
            }
        }
    }

    fn find_missing_help(command: &clap::Command, path: &str, missing: &mut Vec<String>) {
        let arguments = command.get_arguments().filter(|arg| arg.get_help().is_none());
        missing.extend(arguments.map(|arg| format!("{path}: {}", arg.get_id())));
        missing.extend(command.get_about().is_none().then(|| path.to_owned()));
        for child in command.get_subcommands() {
            find_missing_help(child, &format!("{path} {}", child.get_name()), missing);
        }
    }

    #[test]
    fn every_command_and_argument_has_help() {
        let mut missing = Vec::new();
        find_missing_help(&command(BuildInfo { version: "0", commit: "0" }), "shoal", &mut missing);
        assert!(missing.is_empty(), "no help for {missing:#?}");
    }

    #[test]
    fn flags_take_true_and_false() {
        let words = ["shoal", "run", "--rm=true", "-it=false", "x"].map(OsString::from);
        let parsed = parse_args(BuildInfo { version: "0", commit: "0" }, &words).unwrap().command;
        let args::Command::Common(commands::container::Common::Run(run)) = parsed else {
            panic!("not a run")
        };
        assert!(run.create.rm && run.streams().stdin && !run.streams().tty);
    }
}
