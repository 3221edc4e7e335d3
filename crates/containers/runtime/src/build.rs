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
pub use images::{BuildLayer, LayerStack, ScratchDir, pack_directory};
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{blocking, io_failed};
use shim::launch::{LaunchExtras, LaunchRecord};
use shim::view::FilesystemView;

pub use self::step::{BuildStepConfig, BuildStepOutcome, BuildStepSource};
use crate::ContainerRuntime;
use crate::create::create_writable_layer;
use crate::layer_copies::fill_upper;

/// A layer stack that is mounted for this process only, with an empty writable layer on top.
#[derive(Debug)]
pub struct Workspace {
    view: FilesystemView,
    dir: ScratchDir,
    lower: LayerStack,
    launch: LaunchRecord,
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
    pub fn mount_workspace(
        &self,
        lower: LayerStack,
    ) -> BoxFuture<'_, Result<Workspace, RuntimeError>> {
        Box::pin(async move {
            let dir = self.inner.images.scratch()?;
            let images = self.inner.images.clone();
            let storage_mode = self.inner.storage_mode;
            blocking(STEP, move || {
                let step = io_failed(STEP, dir.path());
                let empty = dir.path().join("empty");
                create_writable_layer(dir.path(), &<_>::default(), &<_>::default())?;
                fs::create_dir(&empty).map_err(&step)?;
                let launch = LaunchRecord {
                    layers_dir: images.layers_dir(),
                    layers: [
                        images.layer_links(&lower.names())?,
                        vec![empty.display().to_string()],
                    ]
                    .concat(),
                    more: LaunchExtras { volatile: true, ..LaunchExtras::default() },
                    ..LaunchRecord::default()
                };

                storage_mode.copy_layers(&launch, dir.path(), dir.path())?;
                Ok(Workspace {
                    view: FilesystemView::of_layers(dir.path(), &launch).map_err(step)?,
                    dir,
                    lower,
                    launch,
                })
            })
            .await
        })
    }

    /// Turns the files written in a workspace into a layer on top of `base`. `base` must be the
    /// workspace's own stack, unless that is empty.
    pub fn commit_workspace(
        &self,
        workspace: Workspace,
        base: LayerStack,
    ) -> BoxFuture<'_, Result<LayerStack, RuntimeError>> {
        Box::pin(async move {
            let kept = self.inner.images.pause_gc().await;
            let images = self.inner.images.clone();
            blocking(STEP, move || {
                let _kept = kept;
                let Workspace { view, dir, lower, launch } = workspace;
                drop(view);
                fill_upper(dir.path(), &launch).map_err(io_failed(STEP, dir.path()))?;
                Ok(images.stack_upper(dir.path(), &lower, &base)?)
            })
            .await
        })
    }
}

const STEP: &str = "cannot create a layer";
