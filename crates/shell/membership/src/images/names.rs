//! Names that users give and take on this node, on their way to the leader.
//!
//! Owns: their reports, also those that had to wait for a cluster or a leader.
//! Does not know: copies. Invariant: a report leaves the ledger only after the leader has it.

use std::time::Duration;

use agent::SharedImages;
use ports::runtime::{Runtime, RuntimeError};
use tokio::time::timeout;
use types::{ErrorCode, Fault, ImageName, ImageOrigin, NodeId, SharedImage};
use wire::v1::image_report::Report;
use wire::v1::{ImageKey, ImageReport};

use super::ledger::{Claim, OwnName};
use crate::{Node, join};

/// A user waits so long for the leader; then the report is made later.
const REPORT_MAX: Duration = Duration::from_secs(10);
/// For a stored record to come back to this node.
const ECHO_MAX: Duration = Duration::from_secs(2);

impl Node {
    /// Lets a name of this node mean its image on every node, and returns once it does. Outside a
    /// cluster that is remembered for the next one.
    ///
    /// # Errors
    /// The leader cannot be told just now; it is told later.
    pub async fn share_image(&self, name: &str, origin: ImageOrigin) -> Result<(), Fault> {
        let Some(name) = ImageName::parse(name)?.tagged() else { return Ok(()) };
        let Some(image) = self.runtime.find_image(&name).await.map_err(internal)? else {
            return Ok(());
        };
        let claim = match self.shared_image(&name) {
            Some(known) if known.id == image.id && known.origin == origin => Claim::Announced,
            _ if self.facts_now().is_none_or(|facts| facts.member) => Claim::Named,
            _ => Claim::Offered,
        };
        let noted = self.images.ledger.change(|ledger| {
            ledger.received.remove(&(name.clone(), image.id.clone()));
            ledger.own.insert(name, OwnName { id: image.id, origin, claim });
        });
        noted.await.map_err(internal)?;
        self.announce_now().await
    }

    /// Ends the cluster's meaning of a name, and with it the spare copies.
    ///
    /// # Errors
    /// As [`Self::share_image`].
    pub async fn withdraw_image(&self, name: &str) -> Result<(), Fault> {
        let parsed = ImageName::parse(name)?;
        let Some(name) = parsed.tagged() else { return Ok(()) };
        let record =
            self.images.table.borrow().as_ref().and_then(|table| table.meant_by(&parsed).cloned());
        let noted = self.images.ledger.change(|ledger| {
            let own = ledger.own.remove(&name).filter(|own| own.claim != Claim::Offered);
            ledger.withdrawn.extend(own.map(|own| (name, own.id)));
            ledger.withdrawn.extend(record.map(|record| record.key()));
        });
        noted.await.map_err(internal)?;
        self.announce_now().await
    }

    /// The origin that a further name of the image has; `None` for an image of a registry.
    pub fn origin_of_image(&self, image: &ports::runtime::ImageRecord) -> Option<ImageOrigin> {
        let own = self
            .images
            .ledger
            .read()
            .own
            .values()
            .find(|own| own.id == image.id)
            .map(|own| own.origin);
        let table = self.images.table.borrow();
        let told =
            table.iter().flat_map(|table| table.records.values()).find(|one| one.id == image.id);
        let origin = own.or(told.map(|record| record.origin)).unwrap_or(ImageOrigin::Built);
        self.images.is_shared(image).then_some(origin)
    }

    async fn announce_now(&self) -> Result<(), Fault> {
        // Without a table this is no cluster, or one whose managers do not know images yet.
        if self.images.table.borrow().is_none() {
            return Ok(());
        }
        let announced =
            timeout(REPORT_MAX, self.announce()).await.unwrap_or_else(|_| Err(no_leader()));
        announced.map_err(|fault| {
            Fault::new(fault.code, format!("other nodes learn of this later: {fault}"))
        })
    }

    /// Makes all reports that are due.
    pub(super) async fn announce(&self) -> Result<(), Fault> {
        let _turn = self.images.announcing.lock().await;
        let epoch = self.images.table.borrow().as_ref().map(|table| table.epoch);
        let Some((epoch, member)) = epoch.zip(self.member().await) else { return Ok(()) };
        let (identity, file) = (member.tls.identity(), &self.images.ledger);
        file.change(|ledger| ledger.enter(format!("{}/{epoch}", identity.cluster)))
            .await
            .map_err(internal)?;
        let ledger = file.read();
        for key in &ledger.withdrawn {
            self.report_image(Report::Withdrawn(ImageKey {
                name: key.0.clone(),
                id: key.1.clone(),
            }))
            .await?;
            self.until_told(|table| table.records.get(key).is_none_or(|one| !one.is_current)).await;
            file.change(|ledger| _ = ledger.withdrawn.remove(key)).await.map_err(internal)?;
        }
        for (name, own) in ledger.own.iter().filter(|(_, own)| own.claim != Claim::Announced) {
            self.announce_name(NodeId(identity.node), name, own).await?;
            let noted = file.change(|ledger| {
                if let Some(known) = ledger.own.get_mut(name).filter(|known| *known == own) {
                    known.claim = Claim::Announced;
                }
            });
            noted.await.map_err(internal)?;
        }
        Ok(())
    }

    async fn announce_name(&self, node: NodeId, name: &str, own: &OwnName) -> Result<(), Fault> {
        let image = self.runtime.find_image(name).await.map_err(internal)?;
        let Some(image) = image.filter(|image| image.id == own.id) else { return Ok(()) };
        let record = SharedImage {
            name: name.to_owned(),
            id: image.id,
            origin: own.origin,
            architecture: image.architecture,
            node,
            is_current: true,
            keepers: Vec::new(),
        };
        let (is_offer, parsed) = (own.claim == Claim::Offered, ImageName::parse(name)?);
        let report = if is_offer { Report::Offered } else { Report::Named };
        match self.report_image(report((&record).into())).await {
            // It would be refused for ever, and hold up the names behind it.
            Err(fault) if fault.code == ErrorCode::Invalid => {
                tracing::warn!(name, %fault, "an image stays on this node")
            }
            reported => reported?,
        }
        self.until_told(|table| {
            table.meant_by(&parsed).is_some_and(|one| is_offer || one.id == own.id)
        })
        .await;
        Ok(())
    }

    /// Another node may have changed the name again, so that the wait is in vain.
    async fn until_told(&self, is_told: impl Fn(&SharedImages) -> bool) {
        let mut table = self.images.table.subscribe();
        let _ =
            timeout(ECHO_MAX, table.wait_for(|table| table.as_ref().is_none_or(&is_told))).await;
    }

    pub(super) async fn report_image(&self, report: Report) -> Result<(), Fault> {
        let member = self.member().await.ok_or_else(no_leader)?;
        let orders = member.orders.borrow().clone();
        if !orders.connected {
            return Err(no_leader());
        }
        let managers = [vec![orders.leader], orders.managers].concat();
        join::report_image(&member.tls, &managers, &ImageReport { report: Some(report) }).await
    }
}

fn no_leader() -> Fault {
    Fault::new(ErrorCode::Unavailable, "no leader answers")
}

fn internal(error: RuntimeError) -> Fault {
    Fault::new(ErrorCode::Internal, error.to_string())
}
