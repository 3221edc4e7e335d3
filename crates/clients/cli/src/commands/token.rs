//! `shoal token`: bearer tokens for the API.

use base::Millis;
use docker_api::object::{CreatedToken, Grant, TokenRequest, TokenSummary};
use serde_json::json;
use types::stack::StackQuota;

use super::batch::{self, IfMissing};
use super::{now, print_line};
use types::limits::TOKEN_LIFETIME_UNLIMITED;

use crate::args::ListFormat;
use crate::client::Daemon;
use crate::error::CliError;
use crate::flags::values::{parse_bytes, parse_cpus, parse_lifetime};
use crate::output::{ListLayout, Row, row_of};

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
    #[arg(long, value_parser = ROLES, required_unless_present = "grant")]
    role: Option<String>,
    /// Limit the token to this stack, or to a pattern such as 'pr-*'; can be repeated, and is
    /// required for deploy
    #[arg(long, requires = "role")]
    stack: Vec<String>,
    /// Add a role on some stacks, such as deploy:staging or view:shop,blog, or `view` for all
    /// stacks; can be repeated
    #[arg(long, value_name = "ROLE[:STACKS]", value_parser = parse_grant)]
    grant: Vec<Grant>,
    /// Limit a deploy token's services to this host name, such as *.blog.example.com; can be
    /// repeated
    #[arg(long, value_name = "NAME")]
    http: Vec<String>,
    /// How long the token is valid, such as 12h or 365d, or `off` for no limit
    #[arg(long, value_name = "DURATION", default_value = "90d", value_parser = parse_lifetime)]
    expires: Millis,
    /// Maximum number of tasks in all of a deploy token's stacks together
    #[arg(long, value_name = "N")]
    max_tasks: Option<u64>,
    /// Maximum sum of these tasks' memory limits, such as 4g
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    max_memory: Option<u64>,
    /// Maximum sum of these tasks' CPU limits, such as 2.5
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    max_cpu: Option<u64>,
    /// Reject a deploy token's services unless they have the container label shoal.userns=auto
    #[arg(long)]
    require_userns: bool,
}

const ROLES: [&str; 3] = ["view", "deploy", "admin"];

const TOKENS: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Role}}\t{{.Stacks}}\t{{.CreatedBy}}\t{{.Expires}}",
    headers: &[
        ("Name", "NAME"),
        ("Role", "ROLE"),
        ("Stacks", "STACKS"),
        ("Hosts", "HOSTS"),
        ("MaxTasks", "MAX TASKS"),
        ("MaxMemory", "MAX MEMORY"),
        ("MaxCPU", "MAX CPU"),
        ("RequiresUserns", "REQUIRES USERNS"),
        ("CreatedBy", "CREATED BY"),
        ("Expires", "EXPIRES"),
    ],
    id: "Name",
};

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Create(args) => {
            let quota = quota(&args)?;
            let Create { name, role, stack, grant, http, expires, .. } = args;
            let request = TokenRequest {
                name,
                role: role.unwrap_or_default(),
                stacks: stack,
                grants: grant,
                hosts: http,
                lifetime_ms: expires.0,
                quota,
            };
            let CreatedToken { token } = daemon.post("/shoal/tokens/create", &request).await?;
            print_line(token)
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

pub(super) fn parse_grant(text: &str) -> Result<Grant, String> {
    let (role, stacks) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
    if !ROLES.contains(&role) {
        return Err("start with view, deploy or admin, as in deploy:staging".to_owned());
    }
    // An empty name stays, so that `view:$UNSET` is refused instead of covering all stacks.
    let stacks = stacks.into_iter().flat_map(|list| list.split(',')).map(|it| it.trim().to_owned());
    Ok(Grant { role: role.to_owned(), stacks: stacks.collect() })
}

fn quota(args: &Create) -> Result<StackQuota, CliError> {
    let cap = |flag: &str, value: Option<u64>| match value {
        Some(0) => Err(CliError::usage(flag, "use a value above 0, or omit it for no limit")),
        _ => Ok(value.unwrap_or(0)),
    };
    Ok(StackQuota {
        tasks: cap("--max-tasks", args.max_tasks)?,
        memory_bytes: cap("--max-memory", args.max_memory)?,
        cpu_nanos: cap("--max-cpu", args.max_cpu)?,
        requires_userns: args.require_userns,
    })
}

fn row(token: &TokenSummary) -> Row {
    let expires = match token.expires_at {
        at if at.since(token.created_at) == TOKEN_LIFETIME_UNLIMITED => "never".to_owned(),
        at if at <= now() => format!("{at} (expired)"),
        at => at.to_string(),
    };
    let highest = Grant { role: token.role.clone(), stacks: token.stacks.clone() };
    let grants = [&highest].into_iter().chain(token.grants.iter().skip(1));
    let (roles, stacks): (Vec<&str>, Vec<String>) = grants
        .map(|Grant { role, stacks }| {
            (role.as_str(), if stacks.is_empty() { "all".to_owned() } else { stacks.join(",") })
        })
        .unzip();
    row_of(json!({
        "Name": token.name,
        "Role": roles.join("; "),
        "Stacks": stacks.join("; "),
        "Hosts": token.hosts.join(","),
        "MaxTasks": token.quota.tasks.to_string(),
        "MaxMemory": token.quota.memory_bytes.to_string(),
        "MaxCPU": (token.quota.cpu_nanos as f64 / 1e9).to_string(),
        "RequiresUserns": token.quota.requires_userns.to_string(),
        "CreatedBy": token.created_by,
        "Expires": expires,
        "CreatedAtMs": token.created_at.0,
        "ExpiresAtMs": token.expires_at.0,
        "Quota": token.quota,
    }))
}
