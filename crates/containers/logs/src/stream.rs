//! Streams a container's log, and follows it while the container runs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use interfaces::runtime::{BoxStream, LogLine, LogOptions, RuntimeError};
use interfaces::runtime_errors::{blocking, io_failed};
use shim::files;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::LogSource;
use crate::reader::{LogReader, Writer};

/// How many lines may wait for a slow reader.
const STREAM_ITEMS_MAX: usize = 256;
/// How often a followed log is polled.
const FOLLOW_PERIOD: Duration = Duration::from_millis(50);
const READING: &str = "cannot read the log";

/// Returns the container's log lines. With `options.follow`, the stream ends with the container.
pub fn read(
    container: Arc<dyn LogSource>,
    options: LogOptions,
) -> BoxStream<Result<LogLine, RuntimeError>> {
    read_files(container.dir().join(files::LOG), Some(container), options)
}

/// Without a container, nothing writes to the files any more.
pub(crate) fn read_files(
    path: PathBuf,
    container: Option<Arc<dyn LogSource>>,
    options: LogOptions,
) -> BoxStream<Result<LogLine, RuntimeError>> {
    let (sender, receiver) = mpsc::channel(STREAM_ITEMS_MAX);
    tokio::spawn(async move {
        if let Err(error) = send_logs(path, container.as_deref(), options, &sender).await {
            let _ = sender.send(Err(error)).await;
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

pub(crate) async fn open(path: PathBuf, options: LogOptions) -> Result<LogReader, RuntimeError> {
    blocking(READING, move || LogReader::open(&path, &options).map_err(io_failed(READING, &path)))
        .await
}

async fn send_logs(
    path: PathBuf,
    container: Option<&dyn LogSource>,
    options: LogOptions,
    sender: &mpsc::Sender<Result<LogLine, RuntimeError>>,
) -> Result<(), RuntimeError> {
    let follow = options.follow;
    let mut reader = Some(open(path.clone(), options).await?);
    while let Some(mut current) = reader.take() {
        // Check this before reading, so that output written just before the exit is still read.
        let running = container.filter(|container| !container.is_finished());
        let writer = if running.is_some() { Writer::Running } else { Writer::Gone };
        let next = move || {
            let mut batch = current.next_batch()?;
            if current.has_ended() || batch.is_empty() && (!follow || writer == Writer::Gone) {
                batch.extend(current.finish(writer)?);
                return Ok((None, batch));
            }
            Ok((Some(current), batch))
        };
        let step = io_failed(READING, &path);
        let batch;
        (reader, batch) = blocking(READING, move || next().map_err(step)).await?;

        let awaited = running.filter(|_| batch.is_empty() && reader.is_some());
        for line in batch {
            if sender.send(Ok(line)).await.is_err() {
                return Ok(());
            }
        }
        if let Some(container) = awaited {
            tokio::select! {
                biased;
                () = sender.closed() => return Ok(()),
                () = container.ended() => {}
                () = tokio::time::sleep(FOLLOW_PERIOD) => {}
            }
        }
    }
    Ok(())
}
