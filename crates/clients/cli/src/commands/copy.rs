//! `shoal cp`: copies files between a container and this host, with Docker's naming rules.
//!
//! An archive from a container can't write outside the path that was named.

pub(super) mod archive;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use docker_api::{Body, percent_encode};
use http::{Method, Response, header};
use serde::Deserialize;
use tokio::sync::mpsc;

use super::print_line;
use crate::client::{Daemon, next_chunk, request};
use crate::error::CliError;
use crate::interrupt::interruptible;

#[derive(clap::Args, Debug)]
pub(crate) struct Copy {
    /// Make the container's user the owner of files copied into it
    #[arg(short, long)]
    pub(crate) archive: bool,
    /// Follow a symbolic link in the source path
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
    /// Accepted for compatibility with Docker; Shoal shows no progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Source: CONTAINER:PATH, a local path, or - to read a tar archive from standard input
    #[arg(value_name = "FROM")]
    pub(crate) from: String,
    /// Destination: CONTAINER:PATH, a local path, or - to write a tar archive to standard output
    #[arg(value_name = "TO")]
    pub(crate) to: String,
}

/// One side of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Side {
    Local(String),
    /// Standard input or output, as an archive.
    Stream,
    Container {
        name: String,
        path: String,
    },
}

impl Side {
    /// As Docker: a colon after the first `/` or `.` belongs to a path of this host.
    fn parse(text: &str) -> Self {
        match text.split_once(':') {
            _ if text == "-" => Self::Stream,
            Some((name, path)) if !name.is_empty() && !name.starts_with(['/', '.']) => {
                Self::Container { name: name.to_owned(), path: path.to_owned() }
            }
            _ => Self::Local(text.to_owned()),
        }
    }
}

pub(super) async fn run(daemon: &mut Daemon, args: &Copy) -> Result<(), CliError> {
    match (Side::parse(&args.from), Side::parse(&args.to)) {
        (Side::Container { name, path }, to @ (Side::Local(_) | Side::Stream)) => {
            let path = match args.follow_link {
                true => resolve_link(daemon, &name, path).await?,
                false => path,
            };
            let query = format!(
                "/containers/{}/archive?path={}",
                percent_encode(&name),
                percent_encode(&path)
            );
            let response = daemon.send(request(Method::GET, &query, Body::default())?).await?;
            match to {
                Side::Local(to) => {
                    receive(response, &path, &to).await?;
                    print_line(format!("Successfully copied {name}:{path} to {to}"))
                }
                _ => write_to_stdout(response).await,
            }
        }
        (from @ (Side::Local(_) | Side::Stream), Side::Container { name, path }) => {
            let (dir, top) = match &from {
                Side::Local(from) => destination(daemon, &name, &path, Path::new(from)).await?,
                _ => (path.clone(), None),
            };
            let owner = if args.archive { "&copyUIDGID=1" } else { "" };
            let query = format!(
                "/containers/{}/archive?noOverwriteDirNonDir=1&path={}{owner}",
                percent_encode(&name),
                percent_encode(&dir)
            );
            let body = match &from {
                Side::Local(from) => packed(PathBuf::from(from), top, args.follow_link),
                _ => from_thread(|out| io::copy(&mut io::stdin().lock(), out).map(drop)),
            };
            let mut request = request(Method::PUT, &query, body)?;
            let kind = http::HeaderValue::from_static("application/x-tar");
            request.headers_mut().insert(header::CONTENT_TYPE, kind);
            daemon.send(request).await?;
            match from {
                Side::Local(from) => {
                    print_line(format!("Successfully copied {from} to {name}:{path}"))
                }
                _ => Ok(()),
            }
        }
        (Side::Container { .. }, Side::Container { .. }) => {
            Err(CliError::usage("TO", "copying between containers is not supported"))
        }
        _ => Err(CliError::usage("FROM", "one of the two paths must have the form CONTAINER:PATH")),
    }
}

/// File mode and link target of a path in a container, from the response header.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PathStat {
    mode: u32,
    link_target: String,
}

impl PathStat {
    fn is_dir(&self) -> bool {
        self.mode & 1 << 31 != 0
    }
}

async fn stat_path(
    daemon: &mut Daemon,
    name: &str,
    path: &str,
) -> Result<Option<PathStat>, CliError> {
    let query =
        format!("/containers/{}/archive?path={}", percent_encode(name), percent_encode(path));
    let response = match daemon.send(request(Method::HEAD, &query, Body::default())?).await {
        Err(error) if error.is_not_found() => return Ok(None),
        Ok(response) => response,
        // A response to HEAD has no body, so only GET can say why.
        Err(error) => {
            let explained = daemon.send(request(Method::GET, &query, Body::default())?).await;
            return Err(explained.err().unwrap_or(error));
        }
    };
    let output = response.headers().get("x-docker-container-path-stat");
    let output = output.and_then(|output| STANDARD.decode(output.as_bytes()).ok());
    let found = output.and_then(|output| serde_json::from_slice(&output).ok());
    Ok(Some(found.ok_or_else(|| {
        CliError::invalid_response(&"the response has no information about the path")
    })?))
}

/// The path that a link leads to.
async fn resolve_link(daemon: &mut Daemon, name: &str, path: String) -> Result<String, CliError> {
    let mut path = path;
    for _ in 0..LINKS_MAX {
        let target = stat_path(daemon, name, &path).await?.unwrap_or_default().link_target;
        if target.is_empty() {
            return Ok(path);
        }
        path = beside(&path, &target);
    }
    Err(CliError::failed(format!("{name}:{path}: too many levels of symbolic links")))
}

fn beside(path: &str, target: &str) -> String {
    let dir = Path::new(path).parent().unwrap_or(Path::new("/"));
    dir.join(target).display().to_string()
}

/// The directory in the container that receives the copy, and its name there. The name is `None`
/// when only a directory's contents are copied.
async fn destination(
    daemon: &mut Daemon,
    name: &str,
    path: &str,
    from: &Path,
) -> Result<(String, Option<PathBuf>), CliError> {
    let meta = std::fs::metadata(from)
        .map_err(|error| CliError::usage("FROM", format!("{}: {error}", from.display())))?;
    let whole = from.file_name().map(PathBuf::from);
    let whole = if means_contents_only(&from.to_string_lossy()) { None } else { whole };
    let path = resolve_link(daemon, name, path.to_owned()).await?;
    match stat_path(daemon, name, &path).await? {
        Some(found) if found.is_dir() => Ok((path, whole)),
        Some(_) if meta.is_dir() => {
            Err(CliError::usage("TO", format!("cannot copy a directory to the file {path}")))
        }
        None if path.ends_with('/') && !meta.is_dir() => {
            Err(CliError::usage("TO", format!("no such directory in the container: {path}")))
        }
        _ => {
            let to = Path::new(&path);
            let dir = to.parent().map(|dir| dir.display().to_string());
            let dir = dir.filter(|dir| !dir.is_empty()).unwrap_or_else(|| "/".into());
            Ok((dir, to.file_name().map(PathBuf::from)))
        }
    }
}

/// `true` for `dir/.`, Docker's notation for a directory's contents.
fn means_contents_only(path: &str) -> bool {
    path == "." || path.ends_with("/.")
}

/// An archive of `from`, whose top has the name `top`.
fn packed(from: PathBuf, top: Option<PathBuf>, follow: bool) -> Body {
    let top = top.unwrap_or_else(|| PathBuf::from("."));
    from_thread(move |out| match follow {
        true => archive::pack_following_links(&from, &top, out),
        false => archive::pack(&from, &top, out),
    })
}

/// Runs `write` in a thread, and returns its output as a request body.
pub(super) fn from_thread(
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> Body {
    let (sender, receiver) = mpsc::channel::<io::Result<Bytes>>(CHUNKS_MAX);
    std::thread::spawn(move || {
        let mut out = io::BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(sender.clone()));
        if let Err(error) = write(&mut out).and_then(|()| out.flush()) {
            // The daemon must not take half an archive for a whole one.
            let _ = sender.blocking_send(Err(error));
        }
    });
    let pieces = tokio_stream::wrappers::ReceiverStream::new(receiver);
    docker_api::stream("application/x-tar", pieces).into_body()
}

struct ChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes an archive to the standard output as it comes.
async fn write_to_stdout(response: Response<Body>) -> Result<(), CliError> {
    let mut body = response.into_body();
    let mut out = io::stdout();
    while let Some(piece) = next_chunk(&mut body).await? {
        out.write_all(&piece)?;
    }
    Ok(out.flush()?)
}

/// Unpacks the archive of `path` at `to`.
async fn receive(response: Response<Body>, path: &str, to: &str) -> Result<(), CliError> {
    let to = Path::new(to);
    let into_dir = to.is_dir();
    let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    if !into_dir && !parent.is_dir() {
        return Err(CliError::usage("TO", format!("{}: no such directory", to.display())));
    }
    // In a directory the copy keeps its name; else it gets the one that was written.
    let (dir, top) = match into_dir {
        true if means_contents_only(path) => (to, None),
        true => (to, Path::new(path).file_name()),
        false => (parent, to.file_name()),
    };
    let dir = dir.to_owned();
    let top = PathBuf::from(top.unwrap_or_default());
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let unpacked = tokio::task::spawn_blocking(move || {
        archive::unpack(ChannelReader { receiver, piece: Bytes::new() }, &dir, &top)
    });
    let mut body = response.into_body();
    let download = async move {
        while let Some(piece) = next_chunk(&mut body).await? {
            if sender.send(piece).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    let downloaded = interruptible(download, "files that were copied completely stay").await;

    // Exiting before the thread has ended could leave its temporary file behind.
    let unpacked = unpacked.await.map_err(|error| CliError::failed(error.to_string()))?;
    downloaded?;
    unpacked.map_err(|error| CliError::failed(format!("cannot write {}: {error}", to.display())))
}

/// Lets a thread read a response body.
struct ChannelReader {
    receiver: mpsc::Receiver<Bytes>,
    piece: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.receiver.blocking_recv() {
                Some(piece) => self.piece = piece,
                None => return Ok(0),
            }
        }
        let count = self.piece.len().min(buffer.len());
        buffer[..count].copy_from_slice(&self.piece.split_to(count));
        Ok(count)
    }
}

const CHUNKS_MAX: usize = 8;
const CHUNK_BYTES: usize = 64 * 1024;
const LINKS_MAX: u32 = 40;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_are_told_apart_as_docker_does() {
        let container =
            |name: &str, path: &str| Side::Container { name: name.into(), path: path.into() };
        assert_eq!(Side::parse("web.1:/etc"), container("web.1", "/etc"));
        assert_eq!(Side::parse("./a:b"), Side::Local("./a:b".into()));
        assert_eq!(Side::parse("/a:b"), Side::Local("/a:b".into()));
        assert_eq!(Side::parse("file"), Side::Local("file".into()));
        assert_eq!(Side::parse("-"), Side::Stream);
    }
}
