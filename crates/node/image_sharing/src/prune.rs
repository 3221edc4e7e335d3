//! Prunes this node's images without removing any of them from the cluster.
//!
//! Replicas stay. Any other image that the cluster has a record of is deleted only after another
//! node has just verified its replica and the leader has agreed. Its names stay in force. A
//! registry's image stays if a service uses it or could be rolled back to it.

use std::collections::BTreeSet;
use std::time::Duration;

use interfaces::runtime::{ImageRecord, ImageRemoval, RuntimeError};
use tokio::time::{Instant, timeout};
use types::{ErrorCode, Fault, NodeId, SharedImage};
use wire::v1::image_report::Report;

use crate::ImageSharing;
use crate::names::REPORT_TIMEOUT;
use crate::removal_rules::{ClusterContact, ImageNeed, ImageRole, PruneStep, decide_prune};

/// A node that takes this long to fail counts as unresponsive.
const SLOW_FAILURE: Duration = Duration::from_secs(5);

impl ImageSharing {
    /// Removes the images in `among` that no container uses and the cluster can spare: the unnamed
    /// ones, or all. Returns Docker's output lines and the bytes freed.
    pub async fn prune_images(
        &self,
        among: &[String],
        all: bool,
    ) -> Result<(Vec<ImageRemoval>, u64), RuntimeError> {
        let mut contact = self.cluster_contact().await;
        let mut asks_need = true;
        let replicas = self.replicas();
        let mut released = Vec::new();
        let mut silent = BTreeSet::new();
        for id in self.runtime.images().unused_images(among, all) {
            let may_remove = match decide_prune(self.image_role(&id, &replicas), contact) {
                PruneStep::Keep => false,
                PruneStep::Remove => true,
                PruneStep::AskNeed => {
                    let need = match self.runtime.images().find(&id)?.filter(|_| asks_need) {
                        Some(image) => self.image_need(&image).await,
                        None => ImageNeed::Unneeded,
                    };
                    asks_need &= need != ImageNeed::Unknown;
                    need != ImageNeed::Needed
                }
                PruneStep::AskConsent => self.has_consent(&id, &mut contact).await,
                PruneStep::VerifyReplica => {
                    self.has_intact_replica_elsewhere(&id, &mut silent).await
                        && self.has_consent(&id, &mut contact).await
                }
            };
            released.extend(may_remove.then_some(id));
        }

        let pruned = self.runtime.images().prune_images(&released, all).await?;
        let deleted = pruned.0.iter().filter_map(ImageRemoval::deleted);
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

    async fn cluster_contact(&self) -> ClusterContact {
        let is_member = self.cluster.info_now().is_none_or(|facts| facts.member || facts.locked);
        // Names that are still on their way to the leader have no record that could protect them.
        let announced = timeout(REPORT_TIMEOUT, self.announce()).await;
        let has_leader = self.table.borrow().is_some() && matches!(announced, Ok(Ok(())));
        match self.cluster.cluster_state() {
            _ if !is_member => ClusterContact::NoCluster,
            _ if !has_leader => ClusterContact::NoLeader,
            Some(state) if state.nodes().nth(1).is_none() => ClusterContact::Alone,
            _ => ClusterContact::Connected,
        }
    }

    /// A leader that doesn't respond is noted in `contact`, so that it costs only one timeout.
    async fn has_consent(&self, id: &str, contact: &mut ClusterContact) -> bool {
        let report = self.cluster.report_image(Report::Pruning(id.to_owned()));
        match timeout(REPORT_TIMEOUT, report).await {
            Ok(Ok(())) => return true,
            Ok(Err(fault)) => tracing::info!(image = id, %fault, "cannot prune an image"),
            Err(_) => *contact = ClusterContact::NoLeader,
        }
        false
    }

    pub(crate) fn image_role(&self, id: &str, replicas: &[SharedImage]) -> ImageRole {
        if replicas.iter().any(|record| record.has_image(id)) {
            return ImageRole::Replica;
        }
        let has_record = self.table.borrow().iter().any(|it| it.with_image(id).next().is_some());
        if has_record || self.ledger.read().knows(id) {
            ImageRole::Shared
        } else {
            ImageRole::Unshared
        }
    }
}
