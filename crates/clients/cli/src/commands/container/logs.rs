//! `shoal logs`: prints one container's output, byte for byte.

use std::io::Write;

use docker_api::{StdStream, StreamDemuxer, percent_encode};
use http::{HeaderValue, Method, header};

use crate::client::{Daemon, next_chunk, request};
use crate::commands::service_logs::{tail, time_param};
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Logs {
    /// Show the labels and environment variables selected by the log options
    #[arg(long)]
    pub(crate) details: bool,
    /// Keep streaming new log lines
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show logs since a timestamp (2026-01-31T12:00:00) or a relative time (10m)
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub(crate) since: String,
    /// Show logs before a timestamp or a relative time
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub(crate) until: String,
    /// Number of lines to show from the end of the log, or all
    #[arg(short = 'n', long, value_name = "N", default_value = "all")]
    pub(crate) tail: String,
    /// Show a timestamp on each line
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Container name or ID
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
}

/// If the name is a service rather than a container, points to the right command.
async fn hint_at_service_logs(daemon: &mut Daemon, name: &str, error: CliError) -> CliError {
    match daemon.get_raw(&format!("/services/{}", percent_encode(name))).await {
        Ok(_) => {
            error.hint(format!("run `shoal service logs {name}` to see the logs of all its tasks"))
        }
        Err(_) => error,
    }
}

pub(super) async fn logs(daemon: &mut Daemon, args: &Logs) -> Result<(), CliError> {
    tail(&args.tail)?;
    let path = format!(
        "/containers/{}/logs?stdout=1&stderr=1&details={}&follow={}&timestamps={}&tail={}{}{}",
        percent_encode(&args.container),
        args.details,
        args.follow,
        args.timestamps,
        args.tail,
        time_param("since", &args.since)?,
        time_param("until", &args.until)?,
    );
    let mut output = match Output::open(daemon, Method::GET, &path).await {
        Ok(output) => output,
        Err(error) => return Err(hint_at_service_logs(daemon, &args.container, error).await),
    };
    while let Some((stream, bytes)) = output.next().await? {
        let mut out = std::io::stdout();
        let mut err = std::io::stderr();
        let to: &mut dyn Write = if stream == StdStream::Stdout { &mut out } else { &mut err };
        to.write_all(&bytes)?;
        to.flush()?;
    }
    Ok(())
}

/// A container's output, in a response body.
pub(crate) struct Output {
    body: docker_api::Body,
    /// `None`: it is a terminal's, which has no frames.
    frames: Option<StreamDemuxer>,
}

impl Output {
    pub(crate) async fn open(
        daemon: &mut Daemon,
        method: Method,
        path: &str,
    ) -> Result<Self, CliError> {
        let mut requested = request(method, path, docker_api::Body::default())?;
        // Without it the daemon takes this for a client that reads frames only.
        requested.headers_mut().insert(header::ACCEPT, HeaderValue::from_static("*/*"));
        let response = daemon.send(requested).await?;
        let kind = response.headers().get(header::CONTENT_TYPE);
        let is_raw = kind.is_some_and(|kind| kind.as_bytes().ends_with(b"raw-stream"));
        Ok(Self { body: response.into_body(), frames: (!is_raw).then(StreamDemuxer::default) })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<(StdStream, bytes::Bytes)>, CliError> {
        let Some(frames) = &mut self.frames else {
            return Ok(next_chunk(&mut self.body).await?.map(|bytes| (StdStream::Stdout, bytes)));
        };
        loop {
            let broken = |_| CliError::invalid_response(&"the stream is not in the log format");
            if let Some(frame) = frames.next_frame().map_err(broken)? {
                return Ok(Some(frame));
            }
            let Some(bytes) = next_chunk(&mut self.body).await? else { return Ok(None) };
            frames.push(&bytes);
        }
    }
}
