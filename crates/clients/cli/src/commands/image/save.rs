//! `shoal image save`. An existing file is only replaced by a complete archive.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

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
    let part = temp_path(file);
    let saved = match File::create(&part) {
        Ok(mut out) => copy(&mut body, &mut out, file).await,
        Err(error) => Err(write_error(file, &error)),
    };
    let saved =
        saved.and_then(|()| fs::rename(&part, file).map_err(|error| write_error(file, &error)));
    if saved.is_err() {
        let _ = fs::remove_file(&part);
    }
    saved
}

async fn copy(body: &mut Body, out: &mut dyn Write, name: &Path) -> Result<(), CliError> {
    while let Some(piece) = next_chunk(body).await? {
        out.write_all(&piece).map_err(|error| write_error(name, &error))?;
    }
    out.flush().map_err(|error| write_error(name, &error))
}

fn temp_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(format!(".{}.part", std::process::id()));
    name.into()
}

fn write_error(file: &Path, error: &io::Error) -> CliError {
    CliError::failed(format!("--output: cannot write {}: {error}", file.display()))
}
