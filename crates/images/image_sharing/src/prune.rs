//! Prunes this node's images without removing any of them from the cluster.
//!
//! Replicas stay. Any other image that the cluster has a record of is deleted only after another
//! node has just verified its replica and the leader has agreed. Its names stay in force. A
//! registry's image stays if a service uses it or could be rolled back to it.

use std::collections::BTreeSet;
use std::time::Duration;

use interfaces::runtime::{ImageRecord, RuntimeError};
use tokio::time::{Instant, timeout};
use types::{ErrorCode, Fault, NodeId, SharedImage};
use wire::v1::image_report::Report;

use crate::ImageSharing;
use crate::eviction::ImageNeed;
use crate::names::REPORT_TIMEOUT;

/// A node that takes this long to fail counts as unresponsive.
const SLOW_FAILURE: Duration = Duration::from_secs(5);

impl ImageSharing {
    /// Removes the images in `among` that no container uses and the cluster can spare: the unnamed
    /// ones, or all. Returns Docker's output lines and the bytes freed.
    pub async fn prune_images(
        &self,
        among: &[String],
        all: bool,
    ) -> Result<(Vec<String>, u64), RuntimeError> {
        let is_member = self.cluster.info_now().is_none_or(|facts| facts.member || facts.locked);
        // Names that are still on their way to the leader have no record that could protect them.
        let announced = timeout(REPORT_TIMEOUT, self.announce()).await;
        let mut has_leader = self.table.borrow().is_some() && matches!(announced, Ok(Ok(())));
        let mut asks_leader = is_member && has_leader;
        let spares = self.replicas();
        let mut released = Vec::new();
        let mut silent = BTreeSet::new();
        for id in self.runtime.images().unused_images(among, all) {
            if spares.iter().any(|spare| spare.has_image(&id)) {
                continue;
            }
            if !is_member || !self.may_be_shared(&id) {
                // Without a leader, a user must still be able to free the disk.
                let image = self.runtime.images().find(&id)?.filter(|_| asks_leader);
                let need = match image {
                    Some(image) => self.image_need(&image).await,
                    None => ImageNeed::Unneeded,
                };
                asks_leader &= need != ImageNeed::Unknown;
                released.extend((need != ImageNeed::Needed).then_some(id));
            } else if has_leader
                && (self.is_alone() || self.has_intact_replica_elsewhere(&id, &mut silent).await)
            {
                match timeout(
                    REPORT_TIMEOUT,
                    self.cluster.report_image(Report::Pruning(id.clone())),
                )
                .await
                {
                    Ok(Ok(())) => released.push(id),
                    Ok(Err(fault)) => tracing::info!(image = id, %fault, "cannot prune an image"),
                    Err(_) => has_leader = false,
                }
            }
        }
        let pruned = self.runtime.images().prune_images(&released, all).await?;
        let deleted = pruned.0.iter().filter_map(|line| line.strip_prefix("Deleted: "));
        let noted = self.ledger.change(|ledger| deleted.for_each(|id| ledger.forget(id)));
        // The images are gone, but a full disk may not have their space back yet.
        if let Err(error) = noted.await {
            tracing::warn!(%error, "cannot record that images were pruned");
        }
        Ok(pruned)
    }

    /// Rejects the removal of the last intact replica, unless the removal withdraws its names
    /// anyway.
    ///
    /// # Errors
    ///
    /// Fails if the image has to stay.
    pub async fn check_replica_removal(&self, image: &ImageRecord) -> Result<(), Fault> {
        let outlives = |record: &SharedImage| {
            record.has_image(&image.id)
                && !(image.references.contains(&record.name) && self.may_withdraw(record))
        };
        let Some(record) = self.replicas().into_iter().find(outlives) else { return Ok(()) };
        if self.has_intact_replica_elsewhere(&image.id, &mut BTreeSet::new()).await {
            return Ok(());
        }
        let message = format!("this node has the cluster's last intact copy of {}", record.name);
        Err(Fault::new(ErrorCode::Conflict, message)
            .hint("remove the name on a manager, or use --force"))
    }

    /// Asks the other replicas to verify their copy. `silent` collects the nodes that don't
    /// respond, so that each costs only one timeout.
    async fn has_intact_replica_elsewhere(&self, id: &str, silent: &mut BTreeSet<NodeId>) -> bool {
        let own = self.cluster.info_now().and_then(|facts| facts.node);
        let records: Vec<SharedImage> =
            self.table.borrow().iter().flat_map(|table| table.with_image(id)).cloned().collect();
        let replicas: BTreeSet<NodeId> =
            records.iter().flat_map(|record| record.replicas.clone()).collect();
        // Removing a multi-platform image removes all of its variants.
        let ids: BTreeSet<&str> = records.iter().flat_map(SharedImage::image_ids).collect();
        for replica in replicas.into_iter().filter(|replica| Some(*replica) != own) {
            if silent.contains(&replica) {
                continue;
            }
            let requested = Instant::now();
            let verified = async {
                for id in &ids {
                    self.verify_copy_on(replica, id).await?;
                }
                std::io::Result::Ok(())
            };
            let Err(error) = verified.await else { return true };
            tracing::info!(
                image = id,
                node.id = %replica,
                %error,
                "its copy has not been verified"
            );
            silent.extend((requested.elapsed() >= SLOW_FAILURE).then_some(replica));
        }
        false
    }

    fn is_alone(&self) -> bool {
        self.cluster.cluster_state().is_some_and(|state| state.nodes().nth(1).is_none())
    }

    pub(crate) fn may_be_shared(&self, id: &str) -> bool {
        let table = self.table.borrow();
        self.ledger.read().knows(id)
            || table.iter().any(|table| table.with_image(id).next().is_some())
    }
}
