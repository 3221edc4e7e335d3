//! Handles the volume requests of an import, one at a time.
//!
//! A request keeps its turn until its work on the disk has ended, even if its command is gone.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use interfaces::runtime_faults::{FaultStyle, OrFault};
use runtime::{ContainerRuntime, Volume};
use serde_json::Value as Json;
use swarm_import::json::{items, text};
use swarm_import::{Side, SyncRequest, VolumeRequest};
use tokio::sync::Mutex;
use types::Fault;

use crate::dockerd::string_map;
use crate::transfer::{PendingCopy, Transfer, TransferError};
use crate::{blocking, dockerd, failed};

/// Copies volumes between Docker and Shoal on this node.
pub struct VolumeImporter {
    runtime: ContainerRuntime,
    /// The copies in progress, by volume. After a restart of the daemon they start over.
    copies: Arc<Mutex<BTreeMap<String, PendingCopy>>>,
}

impl VolumeImporter {
    #[must_use]
    pub fn new(runtime: ContainerRuntime) -> Self {
        Self { runtime, copies: Arc::default() }
    }

    /// Creates a volume that mounts the same share or directory as Docker's.
    pub async fn define(&self, name: &str) -> Result<(), Fault> {
        let found = inspect(name).await?;
        let wanted = Volume {
            name: name.to_owned(),
            labels: string_map(&found["Labels"]),
            options: string_map(&found["Options"]),
            ..Volume::default()
        };
        let created = self.runtime.volumes().create(name, wanted).await;
        created.map(drop).or_fault(FaultStyle::Node)
    }

    /// Copies a volume's changes. If that replaces older data, returns where it is kept.
    pub async fn sync(&self, request: SyncRequest) -> Result<Option<String>, Fault> {
        let mut copies = Arc::clone(&self.copies).lock_owned().await;
        let name = request.volume.name.clone();
        let found = inspect(&name).await?;
        if !dockerd::is_plain(&found) {
            return Err(failed(format!("Docker's volume {name} is no longer a local directory")));
        }
        if request.is_final {
            let containers = dockerd::get("/containers/json").await?;
            if let Some(user) = items(&containers).iter().find(|it| dockerd::uses(it, &found)) {
                let user = dockerd::container_name(user);
                return Err(failed(format!("Docker's container {user} is using volume {name}")));
            }
        }

        let runtime = self.runtime.clone();
        blocking(move || {
            let directory = Path::new(text(&found["Mountpoint"]));
            let labels = string_map(&found["Labels"]);
            Transfer::open(runtime, &request.volume)
                .and_then(|mut transfer| transfer.sync(&mut copies, &request, directory, labels))
                .map_err(|error| copy_failure(&request, &error))
        })
        .await
    }

    /// Fails if this cluster's copy is lost. It only reads, so it doesn't wait for a turn.
    pub async fn check(&self, request: VolumeRequest, side: Side) -> Result<(), Fault> {
        types::validate_volume_name("Name", &request.name)?;
        let found = match side {
            Side::Swarm => inspect(&request.name).await?,
            Side::Shoal => Json::Null,
        };

        let runtime = self.runtime.clone();
        blocking(move || {
            let docker = Path::new(text(&found["Mountpoint"]));
            let shoal = runtime.volumes().path(&request.name);
            let checked = Transfer::open(runtime, &request).and_then(|transfer| match side {
                Side::Swarm => transfer.check_not_replaced(side, docker),
                Side::Shoal => transfer.check_shoals_copy(),
            });

            checked.map_err(|error| {
                let fault = failed(format!("volume {} in {}: {error}", request.name, side.name()));
                match side {
                    Side::Shoal => fault.hint(older_data_hint(&request.import)),
                    Side::Swarm if shoal.exists() => {
                        fault.hint(format!("Shoal's copy is in {}", shoal.display()))
                    }
                    Side::Swarm => fault,
                }
            })
        })
        .await
    }

    /// Sets Shoal's copy aside and ends the volume's import. Returns the copy's new name.
    pub async fn retire(&self, request: VolumeRequest) -> Result<Option<String>, Fault> {
        self.end(request, Transfer::retire).await
    }

    /// Ends the volume's import, and leaves Shoal's copy in place.
    pub async fn release(&self, request: VolumeRequest) -> Result<(), Fault> {
        self.end(request, Transfer::close).await
    }

    async fn end<T: Send + 'static>(
        &self,
        request: VolumeRequest,
        last_step: fn(Transfer) -> Result<T, TransferError>,
    ) -> Result<T, Fault> {
        types::validate_volume_name("Name", &request.name)?;
        let mut copies = Arc::clone(&self.copies).lock_owned().await;
        let runtime = self.runtime.clone();
        blocking(move || {
            copies.remove(&request.name);
            let ended = Transfer::open(runtime, &request).and_then(last_step);
            ended.map_err(|error| failed(format!("volume {}: {error}", request.name)))
        })
        .await
    }
}

async fn inspect(name: &str) -> Result<Json, Fault> {
    types::validate_volume_name("Name", name)?;
    let found = dockerd::find(&format!("/volumes/{name}")).await?;
    found.ok_or_else(|| {
        failed(format!("Docker no longer has volume {name}")).hint(format!(
            "run `docker volume create {name}` on that node, with the options that it had"
        ))
    })
}

fn copy_failure(request: &SyncRequest, error: &TransferError) -> Fault {
    let fault = failed(format!("cannot copy volume {}: {error}", request.volume.name));
    let is_lost = matches!(
        error,
        TransferError::Missing | TransferError::Empty | TransferError::Directory(_)
    );
    if request.to == Side::Swarm && is_lost {
        return fault.hint(older_data_hint(&request.volume.import));
    }
    fault
}

fn older_data_hint(import: &str) -> String {
    format!(
        "to return to Docker's older data instead, remove the services and config {import} from \
         Shoal, and deploy them on Swarm again"
    )
}
