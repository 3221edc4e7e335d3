//! `shoal audit`: the cluster's audit trail.

use base::Timestamp;
use docker_api::object::AuditResponse;
use serde_json::json;
use types::audit::{AuditClass, AuditRecord};

use super::now;
use super::service_logs::parse_time;
use crate::args::ListFormat;
use crate::client::{Daemon, query};
use crate::error::CliError;
use crate::output::{ListLayout, Row, printable, row_of};

#[derive(clap::Args, Debug)]
pub(crate) struct Audit {
    /// Show records since this time, such as 2h or 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show records up to this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Only show callers whose name contains this text
    #[arg(long, value_name = "TEXT")]
    caller: Option<String>,
    /// Only show this stack and its objects
    #[arg(long, value_name = "NAME")]
    stack: Option<String>,
    /// Only show the objects with this name, including a service's containers
    #[arg(long, value_name = "NAME")]
    object: Option<String>,
    /// Number of records to show from the end, at most 100000
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1_000)]
    tail: usize,
    #[command(flatten)]
    format: ListFormat,
}

const RECORDS: ListLayout = ListLayout {
    table: "{{.Time}}\t{{.Caller}}\t{{.Action}}\t{{.Type}}\t{{.Object}}\t{{.Detail}}",
    headers: &[
        ("ID", "ID"),
        ("Time", "TIME"),
        ("Class", "CLASS"),
        ("Caller", "CALLER"),
        ("Client", "CLIENT"),
        ("Action", "ACTION"),
        ("Type", "TYPE"),
        ("Object", "OBJECT"),
        ("Stack", "STACK"),
        ("Detail", "DETAIL"),
    ],
    id: "ID",
};

pub(super) async fn run(daemon: &mut Daemon, args: &Audit) -> Result<(), CliError> {
    let time = |name: &str, text: &Option<String>| {
        let parsed = text.as_deref().map(|text| parse_time(name, text, now())).transpose();
        parsed.map(|time| time.map(|Timestamp(ms)| ms.to_string()))
    };
    let since = time("since", &args.since)?;
    let until = time("until", &args.until)?;
    let query = query([
        ("since", since.as_deref()),
        ("until", until.as_deref()),
        ("caller", args.caller.as_deref()),
        ("stack", args.stack.as_deref()),
        ("object", args.object.as_deref()),
        ("tail", Some(&args.tail.to_string())),
    ]);
    let AuditResponse { records, has_more, warnings } =
        daemon.get(&format!("/shoal/audit?{query}")).await?;

    RECORDS.print(&args.format, &Vec::from_iter(records.into_iter().map(row)))?;
    if has_more {
        eprintln!("Earlier records match too: raise --tail, or set --until.");
    }
    warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    Ok(())
}

/// A stranger chooses the text of a refusal, so it must not control the terminal.
fn row(record: AuditRecord) -> Row {
    let refused = if record.class == AuditClass::Refusal { "refused " } else { "" };
    row_of(json!({
        "ID": record.id,
        "Time": record.time.to_string(),
        "Class": record.class,
        "Caller": printable(&record.caller),
        "Client": record.client,
        "Action": printable(&format!("{refused}{}", record.action)),
        "Type": record.r#type,
        "Object": printable(&record.object),
        "Stack": printable(&record.stack),
        "Detail": printable(&record.detail),
    }))
}
