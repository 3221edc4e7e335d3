//! Mounts layer stacks and runs commands on them, for the image builder.
//!
//! The files that a step writes become a new layer through [`images::ImageStore::stack_upper`].

mod step;
mod throwaway;

use std::fs;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;

use futures::future::BoxFuture;
pub use images::extract::{is_archive, unpack_archive};
pub use images::{Layer, Scratch, Snapshot, pack_directory};
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{blocking, io_failed};
use shim::launch::{Launch, More};
use shim::view::View;

pub use self::step::{StepConfig, StepEnd, StepSource};
use crate::ContainerRuntime;
use crate::create::make_layer;

/// A layer stack that is mounted for this process only, with an empty writable layer on top.
#[derive(Debug)]
pub struct Workspace {
    view: View,
    dir: Scratch,
    lower: Snapshot,
}

impl Workspace {
    /// The path is valid while the workspace exists. The caller must resolve symlinks below it
    /// safely.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        format!("/proc/self/fd/{}/.", self.view.root.as_fd().as_raw_fd()).into()
    }
}

impl ContainerRuntime {
    pub fn mount(&self, lower: Snapshot) -> BoxFuture<'_, Result<Workspace, RuntimeError>> {
        Box::pin(async move {
            let (dir, images) = (self.inner.images.scratch()?, self.inner.images.clone());
            blocking(STEP, move || {
                let (step, empty) = (io_failed(STEP, dir.path()), dir.path().join("empty"));
                make_layer(dir.path(), &<_>::default(), &<_>::default())?;
                fs::create_dir(&empty).map_err(&step)?;
                let launch = Launch {
                    layers_dir: images.layers_dir(),
                    layers: [
                        images.layer_links(&lower.names())?,
                        vec![empty.display().to_string()],
                    ]
                    .concat(),
                    more: More { volatile: true, ..More::default() },
                    ..Launch::default()
                };
                Ok(Workspace {
                    view: View::of_layers(dir.path(), &launch).map_err(step)?,
                    dir,
                    lower,
                })
            })
            .await
        })
    }

    /// Turns the files written in a workspace into a layer on top of `base`. `base` must be the
    /// workspace's own stack, unless that is empty.
    pub fn seal(
        &self,
        workspace: Workspace,
        base: Snapshot,
    ) -> BoxFuture<'_, Result<Snapshot, RuntimeError>> {
        Box::pin(async move {
            let (kept, images) = (self.inner.images.keep_layers().await, self.inner.images.clone());
            blocking(STEP, move || {
                let (_kept, Workspace { view, dir, lower }) = (kept, workspace);
                drop(view);
                images.stack_upper(dir.path(), &lower, &base)
            })
            .await
        })
    }
}

const STEP: &str = "make a layer";
