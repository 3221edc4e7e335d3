//! The link between a node's agent, which receives the cluster's image records, and its image
//! sharing, which fetches the images that tasks need.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use types::{ImageKey, ImageName, SharedImage};

use crate::runtime::{ContainerBackend, PullItem, RegistryAuth, RuntimeError};

/// Resolves a task's image reference on this node, and fetches it from a registry or a peer.
/// Returns the reference that the image has on this node.
pub type ImageProvider = Arc<
    dyn Fn(String, Option<RegistryAuth>) -> BoxFuture<'static, Result<String, RuntimeError>>
        + Send
        + Sync,
>;

/// Channels between the agent and the node's image sharing.
pub struct ImageLinks {
    /// `None` until a manager has sent it.
    pub table: watch::Sender<Option<SharedImages>>,
    pub provider: ImageProvider,
    /// This node's platform, which selects among the variants of an image.
    pub platform: types::Platform,
}

/// This node's copy of the cluster's image records.
#[derive(Clone, Debug, Default)]
pub struct SharedImages {
    pub epoch: u64,
    /// The keys are the managers'. The records have the IDs of this node's variants.
    pub records: BTreeMap<ImageKey, SharedImage>,
}

impl SharedImages {
    /// Returns the record that gives this name to the local image with this ID. Several
    /// multi-platform images can share a variant, in which case the current one comes first.
    #[must_use]
    pub fn find(&self, (name, id): &ImageKey) -> Option<&SharedImage> {
        let later = self.records.range((name.clone(), String::new())..).map(|(_, image)| image);
        later
            .take_while(|image| image.name == *name)
            .filter(|image| image.has_image(id))
            .max_by_key(|image| image.is_current)
    }

    /// Returns the records that include the image with this ID.
    pub fn with_image<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a SharedImage> {
        self.records.values().filter(move |image| image.has_image(id))
    }

    /// If several records have a pinned ID, a manager's comes first.
    #[must_use]
    pub fn resolve(&self, reference: &ImageName) -> Option<&SharedImage> {
        let repository = reference.repository();
        let later =
            self.records.range((repository.clone(), String::new())..).map(|(_, image)| image);
        later
            .take_while(|image| image.name.starts_with(&repository))
            .filter(|image| image.matches_reference(reference))
            .min_by_key(|image| image.is_from_worker())
    }
}

/// Pulls an image from its registry.
///
/// # Errors
/// The registry's, or the disk's.
pub async fn pull(
    runtime: &impl ContainerBackend,
    reference: &str,
    login: Option<RegistryAuth>,
) -> Result<(), RuntimeError> {
    let mut pull = runtime.pull_image(reference, login);
    while let Some(item) = pull.next().await {
        if let PullItem::Done(_) = item? {
            return Ok(());
        }
    }
    Err(RuntimeError::ImageMissing { reference: reference.to_owned(), detail: String::new() })
}
