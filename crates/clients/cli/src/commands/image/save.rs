//! `shoal image save`. An existing file is only replaced by a complete archive.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use docker_api::Body;
use http::Method;

use crate::client::{Daemon, next_chunk, query, request};
use crate::commands::image::Save;
use crate::error::CliError;

pub(super) async fn run(daemon: &mut Daemon, args: &Save) -> Result<(), CliError> {
    let names = args.images.iter().map(|name| ("names", Some(name.as_str())));
    let platforms = args.platform.iter().map(|platform| ("platform", Some(platform.as_str())));
    let path = format!("/images/get?{}", query(names.chain(platforms)));
    download(daemon, &path, args.output.as_deref()).await
}

/// Writes the archive at `path` to a file, or to the standard output.
pub(crate) async fn download(
    daemon: &mut Daemon,
    path: &str,
    output: Option<&Path>,
) -> Result<(), CliError> {
    if output.is_none() && io::stdout().is_terminal() {
        let message =
            "cowardly refusing to save to a terminal: specify a file or redirect the output";
        return Err(CliError::usage("--output", message));
    }
    let response = daemon.send(request(Method::GET, path, Body::default())?).await?;
    let mut body = response.into_body();
    let Some(file) = output else {
        return copy(&mut body, &mut io::stdout().lock(), Path::new("standard output")).await;
    };
    // Devices and pipes are written to directly, since they can't be replaced by a rename.
    if file.metadata().is_ok_and(|meta| !meta.is_file() && !meta.is_dir()) {
        let mut out =
            File::options().write(true).open(file).map_err(|error| write_error(file, &error))?;
        return copy(&mut body, &mut out, file).await;
    }
    let failed = |error: io::Error| write_error(file, &error);
    let dir = file.parent().unwrap_or(file);
    let part = tempfile::Builder::new().permissions(Permissions::from_mode(0o666)).tempfile_in(dir);
    let mut part = part.map_err(failed)?;
    copy(&mut body, &mut part, file).await?;
    part.persist(file).map(drop).map_err(|error| failed(error.into()))
}

async fn copy(body: &mut Body, out: &mut dyn Write, name: &Path) -> Result<(), CliError> {
    while let Some(piece) = next_chunk(body).await? {
        out.write_all(&piece).map_err(|error| write_error(name, &error))?;
    }
    out.flush().map_err(|error| write_error(name, &error))
}

fn write_error(file: &Path, error: &io::Error) -> CliError {
    CliError::failed(format!("--output: cannot write {}: {error}", file.display()))
}
