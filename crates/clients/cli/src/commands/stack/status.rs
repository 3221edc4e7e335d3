//! `stack status`: the managers' verdict on each service of a stack, its problems, and its state in
//! Git if it follows a repository.

use docker_api::object::{self, FollowStatus, Problem};
use serde::Serialize;
use serde_json::json;
use types::Diagnosis;
use types::delivery::ProgressState;

use super::{nothing_in, record};
use crate::client::Daemon;
use crate::commands::status::list_items;
use crate::commands::{print, print_line, print_one};
use crate::error::CliError;
use crate::output::{align, printable};

#[derive(clap::Args, Debug)]
pub(crate) struct Status {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Only print the age recipient that the files of a stack from Git must be encrypted for
    #[arg(long, conflicts_with = "format")]
    recipient: bool,
    /// Stack name
    stack: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct StackStatus {
    #[serde(flatten)]
    git: Option<FollowStatus>,
    name: String,
    health: object::StackHealth,
    expires: String,
    expires_at_ms: Option<u64>,
    services: Vec<ServiceHealth>,
    problems: Vec<Problem>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceHealth {
    name: String,
    state: ProgressState,
    ready: u64,
    wanted: u64,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    diagnosis: Option<Diagnosis>,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Status) -> Result<(), CliError> {
    if args.recipient {
        let git: FollowStatus = daemon.get(&record::path(&args.stack, "/follow")).await?;
        let secret = &git.settings.age_secret;
        let missing = || CliError::failed(format!("secret {secret} is missing, or has no age key"));
        return print_line(git.recipients.first().ok_or_else(missing)?);
    }

    let status = observe(daemon, &args.stack).await?;
    match &args.format {
        Some(format) => print_one(format, &json!(status)),
        None => print(&describe(status)),
    }
}

async fn observe(daemon: &mut Daemon, stack: &str) -> Result<StackStatus, CliError> {
    let found = daemon.get(&record::path(stack, "/status")).await;
    let object::StackStatus { health, services, problems } = match found {
        Err(error) if error.is_not_found() => return Err(nothing_in(stack)),
        found => found?,
    };
    let services = services.into_iter().map(|progress| {
        let is_done = progress.state == ProgressState::Done;
        ServiceHealth {
            name: progress.name,
            state: progress.state,
            ready: progress.ready,
            wanted: progress.wanted,
            message: progress.note.or((!is_done).then_some(progress.message)).unwrap_or_default(),
            diagnosis: progress.diagnosis,
        }
    });

    let stored = record::find(daemon, stack).await?.unwrap_or_default();
    Ok(StackStatus {
        git: stored.git,
        name: stack.to_owned(),
        health,
        expires_at_ms: base::time::parse_rfc3339_ns(&stored.expires).map(|ns| ns / 1_000_000),
        expires: stored.expires,
        services: services.collect(),
        problems,
    })
}

fn describe(status: StackStatus) -> String {
    let mut fields = status.git.map(git_fields).unwrap_or_default();
    fields.extend([("Expires:", status.expires), ("Health:", status.health.name().to_owned())]);
    let fields = fields.iter().filter(|(_, value)| !value.is_empty());
    let fields = String::from_iter(fields.map(|(label, value)| format!("{label:<12}{value}\n")));

    // The problems come first, because only their diagnoses always quote the log.
    let has_problem =
        |name: &str| status.problems.iter().any(|it| it.object == name && it.diagnosis.is_some());
    let others = status.services.iter().filter(|service| !has_problem(&service.name));
    let others = others.filter_map(|service| service.diagnosis.clone());
    let items = list_items(status.problems.iter().map(Problem::to_diagnosis).chain(others));
    let mut parts = Vec::from_iter(items.into_iter().map(|item| item + "\n"));
    parts.push(fields);

    if !status.services.is_empty() {
        let rows = status.services.iter().map(|service| {
            let ServiceHealth { name, state, ready, wanted, message, diagnosis } = service;
            let state = if *state == ProgressState::Done { "ready" } else { state.description() };
            let reason = if diagnosis.is_some() { "see above" } else { message };
            format!("{name}\t{ready}/{wanted}\t{state}\t{}", printable(reason))
        });
        let head = "SERVICE\tTASKS\tSTATE\tREASON".to_owned();
        parts.push(align(&Vec::from_iter([head].into_iter().chain(rows))));
    }
    parts.join("\n")
}

fn git_fields(git: FollowStatus) -> Vec<(&'static str, String)> {
    let drift: Vec<_> = git.drift.iter().map(|(name, how)| format!("{name} {how}")).collect();
    vec![
        ("Repository:", git.settings.url),
        ("State:", git.state.name().to_owned()),
        ("Commit:", git.commit),
        ("Waiting:", git.waiting.join("; ")),
        ("Warnings:", git.warnings.join("; ")),
        ("Drift:", drift.join(", ")),
        ("Recipient:", git.recipients.join(", ")),
        ("Rejected:", git.rejected_commit),
        ("Error:", git.error),
    ]
}
