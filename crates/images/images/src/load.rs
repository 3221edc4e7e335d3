//! Receives the archive of `image load` and imports its images.
//!
//! The archive is written to a temporary file first, because its manifest may come last.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use interfaces::runtime::{BoxStream, PullItem};
use streams::Watched;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::disk_space::SpaceBudget;
use crate::error::{ImageError, blocking, io_failed, refused};
use crate::gc::{pause_gc, request_gc};
use crate::platform::ImagePlatform;
use crate::{ImageStore, Inner, STREAM_ITEMS_MAX, archive};

impl ImageStore {
    /// Loads an archive. The stream yields progress, and then a record for each image or an error.
    /// With `platforms`, only those variants are loaded.
    pub fn load_image(
        &self,
        stream: BoxStream<std::io::Result<Bytes>>,
        platforms: Vec<ImagePlatform>,
    ) -> BoxStream<Result<PullItem, ImageError>> {
        let (sender, receiver) = mpsc::channel(STREAM_ITEMS_MAX);
        let inner = Arc::clone(&self.inner);
        tokio::spawn(async move {
            if let Err(error) = load(&inner, stream, platforms, &sender).await {
                let _ = sender.send(Err(error)).await;
            }
            request_gc(&inner);
        });
        Box::pin(ReceiverStream::new(receiver))
    }
}

async fn load(
    inner: &Arc<Inner>,
    mut stream: BoxStream<std::io::Result<Bytes>>,
    platforms: Vec<ImagePlatform>,
    sender: &mpsc::Sender<Result<PullItem, ImageError>>,
) -> Result<(), ImageError> {
    let _kept = pause_gc(inner).await;
    let dir = inner.disk.ingest_path()?;
    let path = dir.join("archive");
    let step = io_failed("cannot receive the archive", &path);
    let received = async {
        let mut file = tokio::fs::File::create(&path).await.map_err(&step)?;
        let mut space = SpaceBudget::new(&dir);
        let mut chunks = Watched::new(&mut stream, IDLE_TIMEOUT);
        let stalled = |_| refused("cannot receive the archive", "the sender stopped sending");
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(stalled)?.map_err(&step)?;
            space.reserve(chunk.len() as u64).map_err(&step)?;
            file.write_all(&chunk).await.map_err(&step)?;
        }
        file.flush().await.map_err(&step)
    };
    let loaded = match received.await {
        Ok(()) => {
            let store = Arc::clone(&inner.disk);
            let progress = sender.clone();
            blocking("cannot load the archive", move || {
                archive::load(&store, &path, &platforms, &mut |item| {
                    // A slow reader may miss progress updates, but not the final result.
                    let _ = progress.try_send(Ok(PullItem::Progress(item)));
                })
            })
            .await
        }
        Err(error) => Err(error),
    };
    inner.disk.discard(&dir);
    for image in loaded? {
        let _ = sender.send(Ok(PullItem::Done(image.to_record()))).await;
    }
    Ok(())
}

/// How long the sender may pause between two chunks.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
