//! Dispatches to the commands, and holds the helpers they share. Each command's module has its
//! options, requests and output.
//!
//! When a command is given several names, it tries them all and prints the errors at the end.

pub(crate) mod alert;
pub(crate) mod audit;
pub(crate) mod auth;
mod batch;
pub(crate) mod build;
pub(crate) mod builder;
mod cluster_disk;
pub(crate) mod compose;
pub(crate) mod container;
pub(crate) mod copy;
mod disk_details;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod explain;
pub(crate) mod help;
pub(crate) mod image;
pub(crate) mod inspect;
pub(crate) mod login;
mod maintenance;
pub(crate) mod network;
mod network_check;
pub(crate) mod node;
mod node_add;
mod node_drain;
mod one_off;
mod pin_image;
pub(crate) mod plugin;
pub(crate) mod port_forward;
pub(crate) mod preview;
pub(crate) mod secret_and_config;
pub(crate) mod service;
mod service_change;
mod service_data;
mod service_history;
pub(crate) mod service_logs;
mod service_remove;
mod service_stats;
pub(crate) mod stack;
pub(crate) mod status;
pub(crate) mod swarm;
pub(crate) mod system;
pub(crate) mod system_disk;
pub(crate) mod task;
mod terminal;
#[cfg(test)]
mod tests;
pub(crate) mod token;
pub(crate) mod top_and_stats;
pub(crate) mod ui;
pub(crate) mod volume;
mod wait_for_nodes;
pub(crate) mod web;
mod web_blocked;
mod web_keys;
mod web_logs;
mod web_migration;

use std::io::{self, BufRead, IsTerminal, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use base::Timestamp;
use serde_json::Value as Json;

use self::image::registry::{push, search};
use crate::BuildInfo;
use crate::args::{Command, Filters, InspectFormat};
use crate::client::{self, Host, ListFilters};
use crate::commands::system_disk::System;
use crate::error::CliError;
use crate::output::Template;

/// `url` is the host as the user has written it.
pub(crate) async fn run(
    build: BuildInfo,
    host: &Host,
    url: String,
    command: Command,
) -> Result<(), CliError> {
    let connect = || client::connect(host);
    let on_image = async |command| image::run(&mut connect().await?, command).await;
    match command {
        Command::Daemon(_) => Err(CliError::failed("`shoal daemon` is not a client command")),
        Command::Doctor(_) => Err(CliError::failed("`shoal doctor` is not a client command")),
        Command::Help(args) => help::run(build, &args),
        Command::Completion(args) => system::completion(args.shell),
        Command::System(System::DialStdio) => system::dial(host),
        Command::Compose(command) => compose::run(host, *command).await,
        Command::Ui(args) => ui::run(host.clone(), url, &args).await,
        Command::PortForward(args) => port_forward::run(host, &args).await,
        Command::Stack(command) => stack::run(host, command).await,
        Command::Container(command) => container::run(host, command).await,
        Command::Common(command) => container::run(host, container::Command::Common(command)).await,
        Command::Ps(args) => container::run(host, container::Command::Ls(args)).await,
        Command::Logout(args) => login::logout(args.registry.as_deref()).await,
        Command::Version(args) => system::version(build, host, args.format.as_deref()).await,
        Command::System(System::Df(args)) => system_disk::df(&mut connect().await?, &args).await,
        Command::System(System::Prune(args)) => {
            system_disk::prune(&mut connect().await?, &args).await
        }
        Command::System(System::Stop) => system_disk::stop(&mut connect().await?).await,
        Command::Build(args) => build::run(&mut connect().await?, *args).await,
        Command::Builder(command) => builder::run(&mut connect().await?, command).await,
        Command::Import(args) => image::import::run(&mut connect().await?, &args).await,
        Command::Inspect(args) => inspect::run(&mut connect().await?, &args).await,
        Command::Explain(args) => explain::run(&mut connect().await?, &args).await,
        Command::Status(args) => status::run(&mut connect().await?, &args).await,
        Command::Plugin(command) => plugin::run(&mut connect().await?, command).await,
        Command::Alert(command) => alert::run(&mut connect().await?, command).await,
        Command::Web(command) => web::run(&mut connect().await?, command).await,
        Command::Auth(command) => auth::run(host, command).await,
        Command::Audit(args) => audit::run(&mut connect().await?, &args).await,
        Command::Token(command) => token::run(&mut connect().await?, command).await,
        Command::Events(args) | Command::System(System::Events(args)) => {
            events::run(&mut connect().await?, &args).await
        }
        Command::Login(args) => login::run(&mut connect().await?, args).await,
        Command::Push(args) => push(&mut connect().await?, &args).await,
        Command::Search(args) => search(&mut connect().await?, &args).await,
        Command::Swarm(command) => swarm::run(&mut connect().await?, *command).await,
        Command::Node(node::Command::Add(args)) if args.init => node_add::run(None, &args).await,
        Command::Node(command) => node::run(&mut connect().await?, command).await,
        Command::Service(command) => service::run(&mut connect().await?, command).await,
        Command::Secret(command) => {
            secret_and_config::run(&mut connect().await?, "secret", command).await
        }
        Command::Config(command) => {
            secret_and_config::run(&mut connect().await?, "config", command).await
        }
        Command::Volume(command) => volume::run(&mut connect().await?, command).await,
        Command::Image(command) => on_image(command).await,
        Command::Images(args) => on_image(image::Command::Ls(args)).await,
        Command::Pull(args) => on_image(image::Command::Pull(args)).await,
        Command::Rmi(args) => on_image(image::Command::Rm(args)).await,
        Command::Tag(args) => on_image(image::Command::Tag(args)).await,
        Command::Save(args) => on_image(image::Command::Save(args)).await,
        Command::Load(args) => on_image(image::Command::Load(args)).await,
        Command::History(args) => on_image(image::Command::History(args)).await,
        Command::Network(command) => network::run(&mut connect().await?, command).await,
        Command::Info(args) | Command::System(System::Info(args)) => {
            system::info(&mut connect().await?, build, args.format.as_deref()).await
        }
    }
}

/// Now, for texts such as `3 minutes ago`.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

fn print(text: &str) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(())
}

pub(crate) fn print_line(text: impl std::fmt::Display) -> Result<(), CliError> {
    print(&format!("{text}\n"))
}

fn print_warnings(response: &docker_api::object::Created) {
    response.warnings.iter().flatten().for_each(|warning| eprintln!("WARNING: {warning}"));
}

/// `inspect`: a list of objects as JSON, or each through a template.
fn print_inspected(format: &InspectFormat, objects: &[Json]) -> Result<(), CliError> {
    match format.format.as_deref() {
        None => print_line(to_pretty_json(&Json::Array(objects.to_vec()))),
        Some("json") => print_line(Json::Array(objects.to_vec())),
        Some(template) => {
            let template = Template::parse(template)?;
            objects.iter().try_for_each(|object| print_line(template.render(object)?))
        }
    }
}

/// Prints a single object, for `info` and `version`.
fn print_one(format: &str, object: &Json) -> Result<(), CliError> {
    if format == "json" {
        return print_line(object);
    }
    print_line(Template::parse(format)?.render(object)?)
}

/// Formats JSON with four spaces per level, like Docker.
fn to_pretty_json(value: &Json) -> String {
    let mut bytes = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut bytes, formatter);
    match serde::Serialize::serialize(value, &mut serializer) {
        Ok(()) => String::from_utf8(bytes).unwrap_or_else(|_| value.to_string()),
        Err(_) => value.to_string(),
    }
}

/// The errors for several names. All are printed, and the last one sets the exit code.
#[derive(Default)]
struct Failures(Vec<CliError>);

impl Failures {
    /// Stores an error for later, or returns the value.
    fn collect<T>(&mut self, result: Result<T, CliError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.0.push(error);
                None
            }
        }
    }

    fn finish(mut self) -> Result<(), CliError> {
        let last = self.0.pop();
        for error in &self.0 {
            error.print();
        }
        last.map_or(Ok(()), Err)
    }
}

/// Converts `--filter` flags. The daemon validates them.
fn list_filters(filters: &Filters) -> ListFilters {
    let mut wanted = ListFilters::default();
    filters.filters.iter().for_each(|(key, value)| wanted.add(key, value));
    wanted
}

/// The error of a filter that this list does not have.
fn unknown_filter(key: &str, known: &str) -> CliError {
    CliError::usage("--filter", format!("invalid filter '{key}'"))
        .hint(format!("valid filters: {known}"))
}

/// Asks for confirmation. Without a terminal, `--force` is required.
fn confirm(warning: &str) -> Result<bool, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::usage("--force", "required when there is no terminal to confirm on"));
    }
    prompt(warning, &mut io::stdin().lock())
}

/// Prompts on standard error. End of input is an error rather than a no.
fn prompt(warning: &str, input: &mut impl BufRead) -> Result<bool, CliError> {
    eprint!("{warning}\nAre you sure you want to continue? [y/N] ");
    let _ = io::stderr().flush();
    let mut response = String::new();
    match input.read_line(&mut response) {
        Ok(0) => Err(CliError::failed("no confirmation received: write y to standard input")),
        Ok(_) => Ok(matches!(response.trim().to_ascii_lowercase().as_str(), "y" | "yes")),
        Err(error) => Err(CliError::failed(format!("cannot read the input: {error}"))),
    }
}

#[cfg(test)]
mod answers {
    use super::*;

    #[test]
    fn only_a_yes_is_a_yes() {
        for (output, expected) in
            [("y\n", true), ("YES", true), ("\n", false), ("n\n", false), ("yes please\n", false)]
        {
            assert_eq!(prompt("WARNING!", &mut output.as_bytes()).unwrap(), expected, "{output}");
        }
        let error = prompt("WARNING!", &mut io::empty()).unwrap_err();
        assert!(error.message.starts_with("no confirmation received"), "{error}");
    }
}
