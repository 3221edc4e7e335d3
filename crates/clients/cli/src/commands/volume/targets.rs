//! `shoal volume target`: the named targets for volume backups.

use clap::Subcommand;
use docker_api::object::BackupTargetObject;
use docker_api::percent_encode;
use serde_json::json;

use crate::args::ListFormat;
use crate::client::Daemon;
use crate::commands::batch::{self, IfMissing};
use crate::commands::print_line;
use crate::error::CliError;
use crate::output::{ListLayout, Row, row_of};

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a backup target, or replace all settings of an existing one
    ///
    /// A service uses it with the volume label shoal.backup=target://NAME. Each stack gets its own
    /// repository below the location, and its deploy role can take and restore those backups.
    Set {
        /// Name of the target
        name: String,
        /// An existing /DIRECTORY on each node, or s3://BUCKET/PREFIX
        location: String,
        /// Secret with the S3 credentials
        #[arg(long, value_name = "SECRET")]
        secret: Option<String>,
        /// Let this stack use the target, or a pattern such as 'pr-*'; can be repeated
        #[arg(long)]
        stack: Vec<String>,
    },
    /// List backup targets
    #[command(visible_alias = "list")]
    Ls(ListFormat),
    /// Remove backup targets, but not their backups
    #[command(visible_alias = "remove")]
    Rm {
        /// Target names
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

const ALL: &str = "/shoal/backup-targets";

const TARGETS: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Location}}\t{{.Secret}}\t{{.Stacks}}",
    headers: &[
        ("Name", "NAME"),
        ("Location", "LOCATION"),
        ("Secret", "SECRET"),
        ("Stacks", "STACKS"),
    ],
    id: "Name",
};

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    let path = |name: &str| format!("{ALL}/{}", percent_encode(name));
    match command {
        Command::Set { name, location, secret, stack } => {
            let secret = secret.unwrap_or_default();
            let stacks = stack.into_iter().collect();
            let target = BackupTargetObject { name, location, secret, stacks };
            daemon.post::<()>(&path(&target.name), &target).await?;
            print_line(target.name)
        }
        Command::Ls(format) => {
            let targets: Vec<BackupTargetObject> = daemon.get(ALL).await?;
            TARGETS.print(&format, &Vec::from_iter(targets.into_iter().map(row)))
        }
        Command::Rm { names } => batch::remove_all(daemon, &names, IfMissing::Fail, &path).await,
    }
}

fn row(target: BackupTargetObject) -> Row {
    row_of(json!({
        "Name": target.name,
        "Location": target.location,
        "Secret": target.secret,
        "Stacks": Vec::from_iter(target.stacks).join(","),
    }))
}
