//! `shoal swarm import`: moves services from the Docker Swarm on the same hosts, and back.
//!
//! The crate `swarm_import` makes the decisions, and these modules carry them out.

mod cleanup;
mod clusters;
mod handover;
mod journal;
mod migration;
mod plan;
mod prepare;
mod resume;
mod trial;
mod way_back;

use std::collections::BTreeMap;
use std::io::Read;

use base::Millis;
use swarm_import::{Goal, Phase, Side};
use types::SensitiveBytes;

use self::clusters::Clusters;
use self::journal::Journal;
use self::migration::Migration;
use crate::client::Daemon;
use crate::commands::{confirm, print_line};
use crate::error::CliError;
use crate::flags::values::parse_duration;

#[derive(clap::Args, Debug)]
pub(crate) struct Import {
    /// Move this stack or service to Shoal, along with the services that it is connected to
    #[arg(long, value_name = "NAME", group = "action")]
    apply: Option<String>,
    /// Move this stack or service back to Swarm, with its current data
    #[arg(long, value_name = "NAME", group = "action")]
    back: Option<String>,
    /// Remove the moved services from Swarm, but keep Docker's volumes
    #[arg(long, value_name = "NAME", group = "action")]
    finish: Option<String>,
    /// Print the plan as JSON
    #[arg(long, value_parser = ["json"], group = "action")]
    format: Option<String>,
    /// Read a secret from a file instead of a running task
    #[arg(long, value_name = "NAME=FILE")]
    secret: Vec<String>,
    /// Send your registry credentials to the nodes
    #[arg(long)]
    with_registry_auth: bool,
    /// Accept that the files in anonymous volumes are lost
    #[arg(long)]
    drop_anonymous_volumes: bool,
    /// How long to wait for the services to stop or to become healthy
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    wait_timeout: Millis,
    /// Don't ask for confirmation
    #[arg(short, long)]
    force: bool,
}

impl Import {
    async fn login(&self, reference: &str) -> Result<Option<http::HeaderValue>, CliError> {
        match self.with_registry_auth {
            true => crate::commands::image::login(reference).await,
            false => Ok(None),
        }
    }
}

/// The secrets that the user supplies, by name.
type SuppliedSecrets = BTreeMap<String, SensitiveBytes>;

pub(super) async fn run(daemon: &Daemon, args: &Import) -> Result<(), CliError> {
    let secrets: SuppliedSecrets =
        args.secret.iter().map(String::as_str).map(read_secret).collect::<Result<_, _>>()?;
    let clusters = Clusters::connect(daemon).await?;
    let (goal, name) = match (&args.apply, &args.back, &args.finish) {
        (Some(name), _, _) => (Goal::Apply, name),
        (_, Some(name), _) => (Goal::Back, name),
        (_, _, Some(name)) => (Goal::Finish, name),
        _ => return plan::show(&clusters, args, &secrets).await,
    };

    let journals = Journal::list(&clusters).await?;
    if let Some(journal) = journals.into_iter().find(|it| it.record.contains(name)) {
        if !args.force && !confirm(&warning(goal, name))? {
            return Ok(());
        }
        // A move back that is nearly complete has to end before a new import can begin.
        let starts_over = goal == Goal::Apply && journal.phase == Phase::Discarding;
        Migration::new(&clusters, args, &secrets, journal).run(goal).await?;
        if !starts_over {
            return Ok(());
        }
    } else if goal != Goal::Apply {
        return report_without_import(&clusters, goal, name).await;
    }

    let record = plan::select(&clusters, args, &secrets, name).await?;
    if !args.force && !confirm(&warning(goal, name))? {
        return Ok(());
    }
    let journal = Journal::create(&clusters, &record).await?;
    Migration::new(&clusters, args, &secrets, journal).run(goal).await
}

fn warning(goal: Goal, name: &str) -> String {
    match goal {
        Goal::Apply => format!("This stops {name} in Swarm and starts it in Shoal."),
        Goal::Back => format!("This stops {name} in Shoal and starts it in Swarm."),
        Goal::Finish => {
            format!("This removes {name} from Swarm. You can't move it back afterward.")
        }
    }
}

/// Succeeds if the goal has been reached already, so that a command can be repeated.
async fn report_without_import(
    clusters: &Clusters,
    goal: Goal,
    name: &str,
) -> Result<(), CliError> {
    let side = if goal == Goal::Back { Side::Swarm } else { Side::Shoal };
    if clusters.has(side, name).await? && !clusters.has(side.other(), name).await? {
        return print_line(format!("{name} is already in {} only", side.name()));
    }
    Err(CliError::failed(format!("no import of {name} is in progress"))
        .hint("run `shoal swarm import` to see the plan"))
}

fn read_secret(flag: &str) -> Result<(String, SensitiveBytes), CliError> {
    let (name, path) =
        flag.split_once('=').ok_or_else(|| CliError::usage("--secret", "use NAME=FILE"))?;
    let mut content = SensitiveBytes::default();
    std::fs::File::open(path)
        .and_then(|file| file.take(SECRET_READ_BYTES_MAX).read_to_end(&mut content.0))
        .map_err(|error| {
            CliError::usage("--secret", format!("cannot read the file for {name}: {error}"))
        })?;
    Ok((name.to_owned(), content))
}

/// This is more than a secret may have, so the daemon rejects a file that was cut short.
const SECRET_READ_BYTES_MAX: u64 = 2 << 20;
