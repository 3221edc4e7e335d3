//! `shoal token`: bearer tokens for the API.

use base::Millis;
use docker_api::object::{TokenRequest, TokenSummary};
use serde_json::{Value as Json, json};

use super::batch::{self, IfMissing};
use super::{now, print_line};
use crate::args::ListFormat;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::{ListLayout, Row, row_of};

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a token and print it; it cannot be shown again
    Create(Create),
    /// List tokens
    #[command(visible_alias = "list")]
    Ls(ListFormat),
    /// Revoke tokens
    #[command(visible_alias = "remove")]
    Rm {
        /// Token names
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct Create {
    /// Name of the token, which appears in the log and in the history of services
    name: String,
    /// What the token may do
    #[arg(long, value_parser = ["view", "deploy", "admin"])]
    role: String,
    /// Limit the token to this stack; can be repeated, and is required for deploy
    #[arg(long)]
    stack: Vec<String>,
    /// Limit a deploy token's services to this host name, such as *.blog.example.com; can be
    /// repeated
    #[arg(long, value_name = "NAME")]
    http: Vec<String>,
    /// How long the token is valid, such as 12h or 365d
    #[arg(long, value_name = "DURATION", default_value = "90d", value_parser = parse_lifetime)]
    expires: Millis,
}

const TOKENS: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Role}}\t{{.Stacks}}\t{{.CreatedBy}}\t{{.Expires}}",
    headers: &[
        ("Name", "NAME"),
        ("Role", "ROLE"),
        ("Stacks", "STACKS"),
        ("Hosts", "HOSTS"),
        ("CreatedBy", "CREATED BY"),
        ("Expires", "EXPIRES"),
    ],
    id: "Name",
};

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Create(Create { name, role, stack, http, expires }) => {
            let request =
                TokenRequest { name, role, stacks: stack, hosts: http, lifetime_ms: expires.0 };
            let created: Json = daemon.post("/shoal/tokens/create", &request).await?;
            let token = created["Token"].as_str();
            print_line(token.ok_or_else(|| CliError::failed("the daemon's response has no token"))?)
        }
        Command::Ls(format) => {
            let tokens: Vec<TokenSummary> = daemon.get("/shoal/tokens").await?;
            TOKENS.print(&format, &tokens.iter().map(row).collect::<Vec<_>>())
        }
        Command::Rm { names } => {
            let path = |name: &str| format!("/shoal/tokens/{name}");
            batch::remove_all(daemon, &names, IfMissing::Fail, &path).await
        }
    }
}

fn parse_lifetime(text: &str) -> Result<Millis, String> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u64>().ok()) {
        Some(days) => Ok(Millis(days.saturating_mul(DAY_MS))),
        None => types::parse_duration(text),
    }
}

fn row(token: &TokenSummary) -> Row {
    let state = if token.expires_at <= now() { " (expired)" } else { "" };
    row_of(json!({
        "Name": token.name,
        "Role": token.role,
        "Stacks": if token.stacks.is_empty() { "all".to_owned() } else { token.stacks.join(",") },
        "Hosts": token.hosts.join(","),
        "CreatedBy": token.created_by,
        "Expires": format!("{}{state}", token.expires_at),
    }))
}
