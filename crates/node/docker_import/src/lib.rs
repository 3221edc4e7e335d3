//! A node's part of `shoal swarm import`: reads from the Docker daemon on the same host, and copies
//! volumes between its directories and Shoal's.
//!
//! All paths come from that daemon, never from a request.

mod directories;
mod dockerd;
mod inventory;
mod transfer;
mod volumes;

pub use dockerd::save_image;
pub use inventory::{find_anonymous_data, observe_containers, observe_inventory, read_secret};
pub use transfer::is_being_imported;
pub use volumes::VolumeImporter;

use types::{ErrorCode, Fault};

fn failed(message: impl Into<String>) -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, message)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    let result = interfaces::run_blocking(work).await;
    result.map_err(|_| Fault::new(ErrorCode::Internal, "the operation was interrupted"))?
}
