//! Reads images from OCI layouts on the client, for `oci-layout://` contexts and local caches.

use buildkit::BuildError;
use dockerfile::{BaseImage, ImagePlatform, ImageRequest};
use futures::TryStreamExt;
use runtime::platform;
use serde_json::Value;

use crate::cache_exchange::CacheSource;
use crate::{Build, Result};

const DOCUMENT_BYTES_MAX: usize = 8 << 20;
/// How many indexes may lie above a manifest.
const DEPTH_MAX: usize = 4;

/// An image's configuration, and where its layers are.
type ClientImage = (BaseImage, CacheSource<'static>);

impl Build<'_> {
    /// Returns `None` unless the reference has the form `oci-layout://STORE[:TAG]@DIGEST`.
    pub(crate) async fn layout_image(self, request: &ImageRequest) -> Result<Option<ClientImage>> {
        let ImageRequest { reference, platform } = request;
        let Some(location) = reference.strip_prefix("oci-layout://") else { return Ok(None) };
        let (name, digest) =
            location.split_once('@').ok_or_else(|| format!("{reference} has no digest"))?;
        let store = format!("oci:{}", name.split(':').next().unwrap_or_default());

        let mut document = self.read_document(&store, Some(digest)).await?;
        for _ in 0..DEPTH_MAX {
            let Some(entries) = document["manifests"].as_array() else { break };
            let entry = choose(entries, platform);
            let entry = entry.ok_or_else(|| format!("the OCI layout has no {platform} image"))?;
            document = self.read_document(&store, entry["digest"].as_str()).await?;
        }
        self.read_client_image(store, &document).await.map(Some)
    }

    pub(crate) async fn read_client_image(
        self,
        store: String,
        manifest: &Value,
    ) -> Result<ClientImage> {
        let id = manifest["config"]["digest"].as_str();
        let document = self.read_document(&store, id).await?;
        let config = BaseImage { id: id.unwrap_or_default().to_owned(), document };

        let layers = manifest["layers"].as_array().into_iter().flatten();
        let blobs = layers.filter_map(|layer| layer["digest"].as_str().map(str::to_owned));
        Ok((config, CacheSource::Client(store, blobs.collect())))
    }

    pub(crate) async fn read_document(self, store: &str, digest: Option<&str>) -> Result<Value> {
        let digest = digest.ok_or_else(|| BuildError::new("the OCI layout has no image"))?;
        let mut chunks = self.job.session()?.read_blob(store, digest).await?;
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.try_next().await? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > DOCUMENT_BYTES_MAX {
                return Err(format!("{digest} is larger than {DOCUMENT_BYTES_MAX} bytes").into());
            }
        }

        // A configuration's digest becomes part of cache keys, which other builds share.
        if buildkit::digest(&bytes) != digest {
            return Err(format!("{digest} in the OCI layout is damaged").into());
        }
        serde_json::from_slice(&bytes).map_err(BuildError::new)
    }
}

/// Returns the entry of an index that is for this platform, or else one that names no platform.
fn choose<'a>(entries: &'a [Value], wanted: &ImagePlatform) -> Option<&'a Value> {
    let named = Vec::from_iter(entries.iter().map(|entry| (entry, entry["platform"].to_string())));
    let found = platform::choose(&named, wanted, |(_, platform)| platform).map(|(entry, _)| *entry);
    found.or_else(|| entries.iter().find(|entry| entry["platform"].is_null()))
}
