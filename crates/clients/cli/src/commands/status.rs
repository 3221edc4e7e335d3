//! `shoal status`: lists the cluster's current problems, and exits with 1 if there are any.

use std::collections::BTreeSet;

use docker_api::object::{Problem, ServiceProgress};
use serde_json::json;
use types::Diagnosis;
use types::delivery::ProgressState;

use super::{print_line, terminal};
use crate::args::ListFormat;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::{ListLayout, Row, printable, row_of};
use crate::service_progress::hint;

#[derive(clap::Args, Debug)]
pub(crate) struct Status {
    /// Output format: `table`, `json`, a Go template, or `table TEMPLATE`
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Print nothing, and only set the exit code
    #[arg(short, long, conflicts_with = "format")]
    quiet: bool,
}

const PROBLEMS: ListLayout = ListLayout {
    table: "{{.Kind}}\t{{.Object}}\t{{.Message}}",
    headers: &[
        ("Kind", "KIND"),
        ("ObjectType", "TYPE"),
        ("Object", "OBJECT"),
        ("ObjectID", "OBJECT ID"),
        ("Message", "MESSAGE"),
        ("Hint", "NEXT STEP"),
        ("Cause", "CAUSE"),
    ],
    id: "Object",
};

pub(super) async fn run(daemon: &mut Daemon, args: &Status) -> Result<(), CliError> {
    let problems: Vec<Problem> = daemon.get("/shoal/problems").await?;
    if args.format.is_some() {
        let rows: Vec<Row> = problems.iter().map(|problem| row_of(json!(problem))).collect();
        PROBLEMS.print(&ListFormat { format: args.format.clone(), quiet: false }, &rows)?;
    } else if !args.quiet {
        print_line(describe(&problems))?;
        // These are no problems, so scripts that read the output don't see them.
        let updates: Vec<ServiceProgress> = daemon.get("/shoal/progress").await.unwrap_or_default();
        updates.iter().filter_map(describe_update).for_each(|line| eprintln!("{line}"));
    }
    terminal::exit_with(i32::from(!problems.is_empty()))
}

fn describe(problems: &[Problem]) -> String {
    let items = list_items(problems.iter().map(Problem::to_diagnosis));
    let heading = match items.len() {
        0 => return "No problems.".to_owned(),
        1 => "1 problem:".to_owned(),
        count => format!("{count} problems:"),
    };
    format!("{heading}\n{}", items.join("\n"))
}

/// Lists each cause once, although a paused update and its crashing tasks are two problems.
pub(super) fn list_items(diagnoses: impl Iterator<Item = Diagnosis>) -> Vec<String> {
    let mut causes = BTreeSet::new();
    let distinct = diagnoses.filter(|diagnosis| causes.insert(diagnosis.cause.clone()));
    distinct.map(|it| format!("- {}\n  {}", printable(&it.cause), hint(&it))).collect()
}

fn describe_update(progress: &ServiceProgress) -> Option<String> {
    let ServiceProgress { name, state, message, .. } = progress;
    let text = match state {
        ProgressState::Done | ProgressState::Failed => return None,
        ProgressState::AwaitingPromotion => progress.note.clone()?,
        ProgressState::Working => format!("service {name} is being updated: {message}"),
        ProgressState::Blocked => format!("the update of service {name} is blocked: {message}"),
    };
    Some(format!("note: {}", printable(&text)))
}
