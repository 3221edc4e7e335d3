//! Reads and writes the blobs of an OCI layout on the client, for local caches and `tar=false`.

use std::io;
use std::path::Path;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::grpc::{self, metadata};
use crate::proto::{Empty, ReadContentRequest, ReadContentResponse, WriteContentRequest};
use crate::{BuildError, ClientSession, files, method};

/// The ID under which a client offers the directory of an output with `tar=false`.
pub const OUTPUT_STORE: &str = "export";
/// The key in a build's response that describes the manifest of the exported image.
pub const IMAGE_DESCRIPTOR_KEY: &str = "containerimage.descriptor";
/// The same for the manifest of a local cache.
pub const CACHE_DESCRIPTOR_KEY: &str = "cache.manifest";

const WRITE: i32 = 1;
pub(crate) const COMMIT: i32 = 2;

impl ClientSession {
    /// Streams a blob from the client's store with this ID.
    pub async fn read_blob(
        &self,
        store: &str,
        digest: &str,
    ) -> Result<BoxStream<'static, io::Result<Bytes>>, BuildError> {
        let headers = metadata(&[(method::STORE, &[store.to_owned()])])?;
        let request = futures::stream::iter([ReadContentRequest { digest: digest.to_owned() }]);
        let chunks = self.channel.stream(method::READ_CONTENT, headers, request.boxed()).await?;
        let chunks = chunks.map_ok(|chunk: ReadContentResponse| chunk.data);
        Ok(chunks.map_err(|status| io::Error::other(status.message().to_owned())).boxed())
    }

    /// Copies all blobs of a layout into the client's store with this ID.
    pub async fn write_blobs(&self, store: &str, layout: &Path) -> Result<(), BuildError> {
        let mut blobs = tokio::fs::read_dir(layout.join("blobs/sha256")).await?;
        while let Some(blob) = blobs.next_entry().await? {
            let digest = format!("sha256:{}", blob.file_name().display());
            match self.write_blob(store, &digest, &blob.path()).await {
                Err(status) if status.code() != Code::AlreadyExists => return Err(status.into()),
                _ => {}
            }
        }
        Ok(())
    }

    async fn write_blob(&self, store: &str, digest: &str, path: &Path) -> Result<(), Status> {
        let file = tokio::fs::File::open(path).await?;
        let first = WriteContentRequest {
            action: WRITE,
            reference: format!("shoal-{}", crate::random_id()),
            total: file.metadata().await?.len().cast_signed(),
            expected: digest.to_owned(),
            ..WriteContentRequest::default()
        };
        let (requests, outgoing) = mpsc::channel(files::PACKETS_MAX);
        let sent = async move {
            let mut next = first;
            let mut chunks = grpc::read_data(file);
            while let Some(chunk) = chunks.try_next().await? {
                let length = chunk.data.len() as i64;
                // If the client stops reading, its response says why.
                if requests
                    .send(WriteContentRequest { data: chunk.data, ..next.clone() })
                    .await
                    .is_err()
                {
                    return Ok(());
                }
                next.offset += length;
            }
            let _ = requests.send(WriteContentRequest { action: COMMIT, ..next }).await;
            Ok::<_, Status>(())
        };
        let responded = async {
            let headers = metadata(&[(method::STORE, &[store.to_owned()])])?;
            let requests = ReceiverStream::new(outgoing).boxed();
            let call = self.channel.stream::<_, Empty>(method::WRITE_CONTENT, headers, requests);
            call.await?.trailers().await
        };
        futures::try_join!(sent, responded).map(drop)
    }
}
