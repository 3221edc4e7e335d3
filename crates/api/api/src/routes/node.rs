//! Handlers that run on the node which receives the request, and their shared helpers.

pub(crate) mod archive;
pub(crate) mod builds;
pub(crate) mod container_fs;
pub(crate) mod containers;
mod csi_volumes;
pub(crate) mod disk_usage;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod host_maintenance;
mod image_manifests;
pub(crate) mod image_sharing;
pub(crate) mod image_transfer;
pub(crate) mod images;
pub(crate) mod membership;
pub(crate) mod networks;
pub(crate) mod one_off;
pub(crate) mod plugins;
pub(crate) mod port_forward;
pub(crate) mod registry;
pub(crate) mod stats;
pub(crate) mod system;
pub(crate) mod top;
pub(crate) mod volumes;

use futures::future::BoxFuture;
use tracing::Instrument as _;
use types::{ErrorCode, Fault};

use crate::server::set_object_name;

/// Runs a change on its own task, so that it completes even if the client disconnects.
/// It starts at once, without being awaited.
pub(crate) fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, Fault>> + Send + 'static,
) -> impl Future<Output = Result<T, Fault>> {
    // Boxed, so that tokio's task machinery is compiled per result type, not per caller.
    let work: BoxFuture<'static, Result<T, Fault>> = Box::pin(work);
    let broken = |_| Fault::new(ErrorCode::Internal, "the operation was interrupted");
    let task = tokio::spawn(work.in_current_span());
    async move { task.await.map_err(broken)? }
}
