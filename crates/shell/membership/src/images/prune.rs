//! Prunes this node's images without taking any of them from the cluster.
//!
//! Spare copies stay. Any other image that the cluster has a record of is deleted only after the
//! leader has confirmed that another node keeps a copy, and its names stay in force.

use ports::runtime::RuntimeError;
use tokio::time::timeout;
use wire::v1::image_report::Report;

use super::names::REPORT_MAX;
use crate::Node;

impl Node {
    /// Removes those of the images `among` that no container uses and the cluster can spare: the
    /// ones without a name, or all. Returns Docker's lines and the bytes that were freed.
    pub async fn prune_images(
        &self,
        among: &[String],
        all: bool,
    ) -> Result<(Vec<String>, u64), RuntimeError> {
        let is_member = self.facts_now().is_none_or(|facts| facts.member || facts.locked);
        // Names that are still on their way to the leader have no record that could protect them.
        let announced = timeout(REPORT_MAX, self.announce()).await;
        let mut has_leader =
            self.images.table.borrow().is_some() && matches!(announced, Ok(Ok(())));
        let spares = self.spare_images();
        let mut released = Vec::new();
        for id in self.runtime.unused_images(among, all) {
            if spares.iter().any(|spare| spare.id == id) {
                continue;
            }
            if !is_member || !self.may_be_shared(&id) {
                released.push(id);
            } else if has_leader {
                match timeout(REPORT_MAX, self.report_image(Report::Pruning(id.clone()))).await {
                    Ok(Ok(())) => released.push(id),
                    Ok(Err(fault)) => tracing::info!(image = id, %fault, "image is not pruned"),
                    Err(_) => has_leader = false,
                }
            }
        }
        let pruned = self.runtime.prune_images(&released, all).await?;
        let deleted = pruned.0.iter().filter_map(|line| line.strip_prefix("Deleted: "));
        self.images.ledger.change(|ledger| deleted.for_each(|id| ledger.forget(id))).await?;
        Ok(pruned)
    }

    fn may_be_shared(&self, id: &str) -> bool {
        let table = self.images.table.borrow();
        self.images.ledger.read().knows(id)
            || table.iter().flat_map(|table| table.records.keys()).any(|key| key.1 == id)
    }
}
