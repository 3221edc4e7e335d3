//! `shoal diff`, `export` and `commit`. An archive is never written to a terminal.

use std::path::PathBuf;

use docker_api::object::Created;
use serde::Deserialize;

use super::path_of;
use crate::args::ReportFormat;
use crate::client::{Daemon, query};
use crate::commands::image::import::NewImage;
use crate::commands::image::save::download;
use crate::commands::{print_line, print_one};
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Diff {
    #[command(flatten)]
    format: ReportFormat,
    /// Container name or ID
    #[arg(value_name = "CONTAINER")]
    container: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Export {
    /// Write to this file instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Container name or ID
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Commit {
    /// Author of the image
    #[arg(short, long, value_name = "NAME")]
    author: Option<String>,
    /// Do not pause the container during the commit
    #[arg(long)]
    no_pause: bool,
    // Docker's earlier spelling.
    /// Pause the container during the commit (the default)
    #[arg(short, long, hide = true, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", conflicts_with = "no_pause")]
    pause: Option<bool>,
    /// Container name or ID
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
    #[command(flatten)]
    image: NewImage,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Change {
    path: String,
    kind: usize,
}

pub(super) async fn diff(daemon: &mut Daemon, args: &Diff) -> Result<(), CliError> {
    let changes: Vec<Change> = daemon.get(&format!("{}/changes", path_of(&args.container))).await?;
    changes.iter().try_for_each(|Change { path, kind }| {
        let kind = ["C", "A", "D"].get(*kind).unwrap_or(&"?");
        match &args.format.format {
            Some(format) => print_one(format, &serde_json::json!({ "Kind": kind, "Path": path })),
            None => print_line(format!("{kind} {path}")),
        }
    })
}

pub(crate) async fn export(daemon: &mut Daemon, args: &Export) -> Result<(), CliError> {
    download(daemon, &format!("{}/export", path_of(&args.container)), args.output.as_deref()).await
}

pub(crate) async fn commit(daemon: &mut Daemon, args: &Commit) -> Result<(), CliError> {
    let pause = args.pause.unwrap_or(!args.no_pause);
    let own = query([("container", Some(&*args.container)), ("author", args.author.as_deref())]);
    let path = format!("/commit?pause={pause}&{own}&{}", args.image.query("comment")?);
    print_line(daemon.post::<Created>(&path, &()).await?.id)
}
