//! Opens a container's file system from outside, whether or not it is running, for `diff`, `export`
//! and `cp`.
//!
//! A running container is reached through its process's root. That root is used only if the process
//! still belongs to the container after it has been opened.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use images::chunks::stream_from_writer;
use images::copies::FileContent;
use images::diff;
use images::id_shift::IdShift;
use images::init_layer::LowerLayers;
use images::pack::{Subtree, write_subtree};
use interfaces::runtime::{BoxStream, RuntimeError};
use interfaces::runtime_errors::{blocking, io_failed, refused};
use shim::process::ProcessIdentity;
use shim::view::{Access, FilesystemView, ViewScope};

use crate::container::{Container, Phase};
use crate::copy::check_archivable;
use crate::layer_copies::{has_copy, read_launch, write_changes};
use crate::lifecycle::SHIM_EXIT_TIMEOUT;
use crate::record::ContainerRecord;
use crate::standalone::INIT_LAYER;
use crate::{ContainerRuntime, Inner};

impl ContainerRuntime {
    /// Returns the paths that differ from the image in sorted order, with 0 for changed, 1 for
    /// added and 2 for deleted.
    pub fn changes<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<Vec<(String, u8)>, RuntimeError>> {
        Box::pin(async move {
            let container = self.container(id)?;
            let inner = Arc::clone(&self.inner);
            let view = self.open_layer(&container, FileContent::Hole).await?;
            blocking(STEP, move || {
                // The closure must own the whole view, which keeps a computed layer alive.
                let view = view;
                let layers = inner.image_layers(&container.record)?;
                let mut changes =
                    LowerLayers::open(&inner.images, &layers, &container.dir.join(INIT_LAYER))
                        .and_then(|lower| diff::changes(&view.root, &lower))
                        .map_err(io_failed(STEP, &container.dir))?;
                if container.record.standalone().is_none() {
                    // A task's container has no init layer that provides these mount points.
                    changes.retain(|(path, _)| !MOUNT_POINTS.contains(&path.as_str()));
                    if !changes.iter().any(|(path, _)| path.starts_with("/etc/")) {
                        changes.retain(|(path, _)| path != "/etc");
                    }
                }
                Ok(changes)
            })
            .await
        })
    }

    /// Streams the container's root file system as a tar archive, without its mounts.
    pub fn export<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<BoxStream<io::Result<Bytes>>, RuntimeError>> {
        Box::pin(async move {
            let view = self.open_view(&self.container(id)?, ViewScope::Rootfs).await?;
            let subtree = Subtree { shift: IdShift(view.first_id), ..Subtree::whole(view.root) };
            let subtree = check_archivable("cannot export the container", subtree).await?;
            Ok(stream_from_writer(Box::new(move |out| write_subtree(subtree, out))))
        })
    }

    /// Returns the size of the container's writable layer. Unreadable parts count as zero.
    pub fn layer_size<'a>(&'a self, id: &'a str) -> BoxFuture<'a, u64> {
        Box::pin(async move {
            let Ok(container) = self.container(id) else { return 0 };
            let Ok(view) = self.open_layer(&container, FileContent::Hole).await else { return 0 };
            let measured = tokio::task::spawn_blocking(move || {
                let view = view;
                safefs::size(&safefs::fd_path(&view.root))
            });
            measured.await.unwrap_or_default()
        })
    }

    /// Opens the container's writable layer, or computes it from its plain copy.
    pub(crate) async fn open_layer(
        &self,
        container: &Arc<Container>,
        content: FileContent,
    ) -> Result<FilesystemView, RuntimeError> {
        if !has_copy(&container.dir) {
            return self.open_view(container, ViewScope::Layer).await;
        }

        let upper = self.inner.images.scratch()?;
        let dir = container.dir.clone();
        blocking(STEP, move || {
            let view = read_launch(&dir)
                .and_then(|launch| write_changes(&dir, &launch, upper.path(), content))
                .and_then(|()| FilesystemView::of_directory(upper.path()))
                .map_err(io_failed(STEP, &dir))?;
            Ok(view.holding(Box::new(upper)))
        })
        .await
    }

    /// To write, the caller must hold the container's layer lock.
    pub(crate) async fn open_view(
        &self,
        container: &Arc<Container>,
        scope: ViewScope,
    ) -> Result<FilesystemView, RuntimeError> {
        let settled = container.wait_for(|phase| *phase != Phase::Starting);
        let phase = tokio::time::timeout(START_TIMEOUT, settled).await;
        if let Phase::Running { pid, .. } = phase.map_err(|_| refused(STEP, "it is starting"))? {
            let this = Arc::clone(container);
            let opened = blocking(STEP, move || open_running(&this, scope, pid)).await;
            let ended =
                tokio::time::timeout(EXIT_REPORT_TIMEOUT, container.wait_for(Phase::has_ended));
            if opened.is_ok() || ended.await.is_err() {
                // The copy may outlast the container.
                let volumes = self.inner.plugin_volumes.adopt(&container.record.volume_names());
                return opened.map(|view| view.holding(Box::new(volumes)));
            }
        }
        let volumes = match scope {
            ViewScope::Mounts(_) => self.inner.mount_plugin_volumes(&container.record).await?,
            ViewScope::Layer | ViewScope::Rootfs => Vec::new(),
        };
        let container = Arc::clone(container);
        let inner = Arc::clone(&self.inner);
        blocking(STEP, move || {
            if let ViewScope::Mounts(access) = scope {
                inner.volumes.mount_named(&container.record.volumes)?;
                if access == Access::Write {
                    container.wait_for_shim(SHIM_EXIT_TIMEOUT)?;
                }
            }
            let view = FilesystemView::of_stopped(&container.dir, scope);
            Ok(view.map_err(io_failed(STEP, &container.dir))?.holding(Box::new(volumes)))
        })
        .await
    }
}

impl Inner {
    /// Returns the layers of a container's image, lowest first.
    pub(crate) fn image_layers(
        &self,
        record: &ContainerRecord,
    ) -> Result<Vec<String>, RuntimeError> {
        match record.standalone().and_then(|own| own.images.get(&record.image_id)) {
            Some(layers) => Ok(layers.clone()),
            None => Ok(self.images.get(&record.image_id)?.layers),
        }
    }
}

fn open_running(
    container: &Container,
    scope: ViewScope,
    pid: u32,
) -> Result<FilesystemView, RuntimeError> {
    if matches!(scope, ViewScope::Mounts(_)) && container.is_in_gvisor() {
        let problem = "its mounts are inside gVisor: use `exec` with tar, or stop it first";
        return Err(refused(STEP, problem));
    }

    let step = io_failed(STEP, &container.dir);
    let first = ProcessIdentity::observe(pid).map_err(&step)?;
    let view = FilesystemView::of_running(&container.dir, scope, pid).map_err(&step)?;
    match container.has_process(pid) && first.is_alive() {
        true => Ok(view),
        false => Err(refused(STEP, "it has just exited")),
    }
}

const STEP: &str = "cannot access the container's filesystem";
const MOUNT_POINTS: [&str; 6] =
    ["/dev", "/proc", "/sys", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf"];
const START_TIMEOUT: Duration = Duration::from_secs(50);
/// How long it may take from a container's exit until the shim reports it.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(5);
