//! `shoal build`: runs a build, writes its ID and metadata files, and pushes the image.
//!
//! After a failure, none of those files still names an earlier build's image.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::image::registry;
use super::{print, print_line, terminal};
use crate::build::{self, BuildDisplay, Request};
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::board::Progress;

#[derive(clap::Args, Debug)]
pub(crate) struct Build {
    #[command(flatten)]
    request: Request,
    /// Push each of the image's tags after building
    #[arg(long, requires = "tag")]
    push: bool,
    /// Write the image's ID to this file
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// Write the image's ID and names to this file, as JSON
    #[arg(long, value_name = "FILE")]
    metadata_file: Option<PathBuf>,
    /// Progress output style
    #[arg(long, value_name = "KIND", default_value = "auto")]
    #[arg(env = "BUILDKIT_PROGRESS", hide_env_values = true)]
    progress: Progress,
    /// Only print the image's ID
    #[arg(short, long)]
    quiet: bool,
    /// Accepted for compatibility; intermediate containers are always removed
    #[arg(long, alias = "force-rm", hide = true, overrides_with = "rm")]
    rm: bool,
    /// Accepted only if false; provenance attestations are not supported
    #[arg(long, hide = true, value_parser = no_attestation)]
    provenance: Option<bool>,
    /// Accepted only if false; SBOM attestations are not supported
    #[arg(long, hide = true, value_parser = no_attestation)]
    sbom: Option<bool>,
}

fn no_attestation(text: &str) -> Result<bool, &'static str> {
    (text == "false").then_some(false).ok_or("attestations are not supported")
}

pub(super) async fn run(daemon: &mut Daemon, mut args: Build) -> Result<(), CliError> {
    args.request.load |= args.push;
    let write = |option: &str, path: &Option<PathBuf>, text: &str| {
        let Some(path) = path else { return Ok(()) };
        let failed = |reason| CliError::failed(format!("{option}: {}: {reason}", path.display()));
        std::fs::write(path, text).map_err(failed)
    };
    write("--iidfile", &args.iidfile, "")?;
    write("--metadata-file", &args.metadata_file, "")?;
    let display = BuildDisplay::new(if args.quiet { Progress::Quiet } else { args.progress });
    let response = build::run_build(daemon, &args.request, (&display, "")).await?;
    drop(display);
    if args.request.call_method().is_some() {
        return print_call_result(&response);
    }
    let id = response.get("containerimage.config.digest");
    if id.is_none() && args.iidfile.is_some() {
        return Err(CliError::usage("--iidfile", "this --output does not produce an image"));
    }
    for tag in args.request.tag.iter().filter(|_| args.push) {
        let is_quiet = args.quiet || args.request.writes_to_stdout();
        let digests = registry::upload(daemon, tag, is_quiet).await?;
        digests.iter().filter(|_| !is_quiet).try_for_each(print_line)?;
    }
    write("--iidfile", &args.iidfile, id.map_or("", String::as_str))?;
    write(
        "--metadata-file",
        &args.metadata_file,
        &super::to_pretty_json(&serde_json::json!(response)),
    )?;
    id.filter(|_| args.quiet && !args.request.writes_to_stdout()).map_or(Ok(()), print_line)
}

/// Prints the result of `--check` or `--call`, and exits with its code.
pub(super) fn print_call_result(response: &BTreeMap<String, String>) -> Result<(), CliError> {
    let code = response.get("result.statuscode").and_then(|code| code.parse().ok());
    match response.get("result.txt").map_or("", String::as_str) {
        "" if code == Some(0) => print_line("Check complete, no warnings found.")?,
        text => print(text)?,
    }
    terminal::exit_with(code.unwrap_or(0))
}
