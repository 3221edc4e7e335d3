//! Streams a container's log, and follows it while the container runs.

use std::sync::Arc;

use interfaces::runtime::{BoxStream, LogLine, LogOptions, RuntimeError};
use interfaces::runtime_errors::{blocking, io_failed};
use shim::files;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::LogSource;
use crate::reader::{FOLLOW_PERIOD, LogReader};

/// Returns the container's log lines. With `options.follow`, the stream ends with the container.
pub fn read(
    container: Arc<dyn LogSource>,
    options: LogOptions,
) -> BoxStream<Result<LogLine, RuntimeError>> {
    let (sender, receiver) = mpsc::channel(STREAM_ITEMS_MAX);
    tokio::spawn(async move {
        if let Err(error) = send_logs(&*container, options, &sender).await {
            let _ = sender.send(Err(error)).await;
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

async fn send_logs(
    container: &dyn LogSource,
    options: LogOptions,
    sender: &mpsc::Sender<Result<LogLine, RuntimeError>>,
) -> Result<(), RuntimeError> {
    let follow = options.follow;
    let path = container.dir().join(files::LOG);
    let open_path = path.clone();
    let mut reader = blocking("cannot open the log", move || {
        LogReader::open(&open_path, options).map_err(io_failed("cannot open the log", &open_path))
    })
    .await?;
    loop {
        // Check this before reading, so that output written just before the exit is still read.
        let ended = container.is_finished();
        let step = io_failed("cannot read the log", &path);
        let (back, batch) = blocking("cannot read the log", move || {
            let batch = reader.next_batch().map_err(step)?;
            Ok((reader, batch))
        })
        .await?;
        reader = back;
        let idle = batch.is_empty();
        for line in batch {
            if sender.send(Ok(line)).await.is_err() {
                return Ok(());
            }
        }
        if reader.has_ended() || idle && (!follow || ended) {
            return Ok(());
        }
        if idle {
            tokio::select! {
                biased;
                () = sender.closed() => return Ok(()),
                () = container.ended() => {}
                () = tokio::time::sleep(FOLLOW_PERIOD) => {}
            }
        }
    }
}

/// How many lines may wait for a slow reader.
const STREAM_ITEMS_MAX: usize = 256;
