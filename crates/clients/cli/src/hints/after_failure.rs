//! Hints for a command that has failed, from the command line and from what the daemon knows.
//!
//! They are added in one place, so every command gets them. A hint that the error already has is
//! more specific, and stays.

use std::time::Duration;

use docker_api::object::Info;
use types::ErrorCode;

use super::CommandLine;
use super::command_line::find_option;
use super::usage::{compose_file_hint, is_compose_file};
use crate::client::{self, Daemon, Host};
use crate::error::CliError;
use crate::object_kind::ObjectKind;

/// The user is waiting for the error, which is worth more than its hint.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn with_hint(mut error: CliError, host: &Host, line: &CommandLine) -> CliError {
    name_the_option(&mut error, line);
    if let Some(hint) = from_arguments(line) {
        return error.hint(hint);
    }
    if !error.hint.is_empty() {
        return error;
    }

    let looked_up = tokio::time::timeout(LOOKUP_TIMEOUT, from_daemon(&error, host, line)).await;
    let general = || error.missing.as_ref().map(|missing| missing.general_hint(line));
    let hint = looked_up.unwrap_or_else(|_| general()).or_else(|| for_token(&error, host));
    error.hint(hint.unwrap_or_default())
}

/// The daemon only knows the label in which an option such as `--http` is stored.
fn name_the_option(error: &mut CliError, line: &CommandLine) {
    let Some((_, name)) = error.field.split_once("shoal.") else { return };
    let option = find_option(line.command(), &format!("--{name}"));
    if option.is_some_and(|option| line.value(option.get_id().as_str()).is_some())
        && let Some(problem) = error.message.strip_prefix(&error.field)
    {
        error.message = format!("--{name}{problem}");
    }
}

/// For mistakes that the daemon can't see, because it doesn't get the command line.
fn from_arguments(line: &CommandLine) -> Option<String> {
    let file = line.value("stack").filter(|name| is_compose_file(name))?;
    let lacks_file = find_option(line.command(), "--compose-file").is_some()
        && line.value("compose_file").is_none();
    lacks_file.then(|| compose_file_hint(&line.path(), file))
}

async fn from_daemon(error: &CliError, host: &Host, line: &CommandLine) -> Option<String> {
    if let Some(missing) = &error.missing {
        return match connect(host).await {
            Some(mut daemon) => missing.hint(&mut daemon, line).await,
            None => Some(missing.general_hint(line)),
        };
    }
    match error.code? {
        ErrorCode::NotAManager => for_worker(&mut connect(host).await?, line).await,
        ErrorCode::Conflict if line.verb() == "create" => for_taken_name(host, line).await,
        _ => None,
    }
}

/// Returns `None` for ssh, which could ask for a passphrase again.
async fn connect(host: &Host) -> Option<Daemon> {
    match host {
        Host::Ssh { .. } => None,
        _ => client::connect(host).await.ok(),
    }
}

async fn for_worker(daemon: &mut Daemon, line: &CommandLine) -> Option<String> {
    let Info { swarm, warnings, .. } = daemon.get::<Info>("/info").await.ok()?;
    let manager = swarm.remote_managers?.into_iter().next().filter(|_| !swarm.control_available)?;
    // A node without a session only remembers who was a manager.
    if swarm.local_node_state != "active" {
        let mut warnings = warnings.iter().filter_map(|it| it.strip_prefix("WARNING: "));
        let outage = warnings.find(|it| it.starts_with(docker_api::object::DISCONNECTED));
        return Some(outage.unwrap_or("this node is still connecting to the managers").to_owned());
    }

    let host = manager.addr.rsplit_once(':').map_or(manager.addr.as_str(), |(host, _)| host);
    let command = line.names.join(" ");
    Some(format!("{host} is a manager: run it there, or use `shoal -H ssh://{host} {command}`"))
}

async fn for_taken_name(host: &Host, line: &CommandLine) -> Option<String> {
    let kinds = [ObjectKind::Service, ObjectKind::Secret, ObjectKind::Config];
    let kind = kinds.into_iter().find(|kind| line.names[0] == kind.command())?;
    let name = line.value("name")?;
    let names = kind.names(&mut connect(host).await?).await?;

    let group = kind.command();
    let is_taken = names.iter().any(|it| it == name);
    is_taken.then(|| format!("choose another name, or change {name} with `shoal {group} update`"))
}

fn for_token(error: &CliError, host: &Host) -> Option<String> {
    let hint = match error.code.filter(|_| host.uses_token())? {
        ErrorCode::Unauthenticated if error.message.contains("ID token") => return None,
        ErrorCode::Unauthenticated if crate::client::given_token().is_none() => {
            "if your session has ended, run `shoal auth login`, or start the job again"
        }
        ErrorCode::PermissionDenied if crate::client::given_token().is_none() => {
            "an administrator can see your grants with `shoal auth session ls`"
        }
        ErrorCode::Unauthenticated => {
            "check SHOAL_TOKEN, or get a new token by running `shoal token create` on a manager"
        }
        ErrorCode::PermissionDenied => {
            "on a manager, `shoal token ls` shows each token's role and stacks, and `shoal token \
             create` creates one that allows more"
        }
        _ => return None,
    };
    Some(hint.to_owned())
}
