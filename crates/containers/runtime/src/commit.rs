//! Creates an image from a container, as `docker commit` does.

use std::sync::Arc;

use futures::future::BoxFuture;
use images::copies::FileContent;
use images::{ImageDraft, NewImage};
use interfaces::runtime::{ImageRecord, RuntimeError};
use interfaces::runtime_errors::blocking;

use crate::ContainerRuntime;

impl ContainerRuntime {
    /// Creates an image from the container's image and its writable layer, without its volumes.
    pub fn commit<'a>(
        &'a self,
        id: &'a str,
        new: NewImage,
    ) -> BoxFuture<'a, Result<ImageRecord, RuntimeError>> {
        Box::pin(async move {
            let draft = ImageDraft::new(new)?;
            let (container, layer_lock) = self.inner.lock_layer(id).await?;
            let kept = self.inner.images.pause_gc().await;
            let view = self.open_layer(&container, FileContent::Data).await?;
            let inner = Arc::clone(&self.inner);
            let image = blocking("cannot create the image", move || {
                // Locals are dropped in reverse order, so the view is gone before a start can mount
                // the layer again.
                let _layer_lock = layer_lock;
                let view = view;
                let record = &container.record;
                let layers = inner.image_layers(record)?;
                let command = &record.shown.command;
                Ok(inner.images.commit_layer(
                    &kept,
                    draft,
                    &record.image_id,
                    layers,
                    command,
                    view.root,
                )?)
            })
            .await;
            self.inner.images.request_gc();
            image
        })
    }
}
