//! Reports the image names that users add and remove on this node to the leader.
//!
//! A report stays in the ledger until the leader has it, so it survives restarts and elections.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use interfaces::images::SharedImages;
use interfaces::runtime::ContainerBackend;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use tokio::sync::MutexGuard;
use tokio::time::timeout;
use types::{
    ErrorCode, Fault, ImageIndex, ImageName, ImageOrigin, ImageVariant, NodeId, Platform,
    SharedImage,
};
use wire::v1::ImageKey;
use wire::v1::image_report::Report;

use crate::ledger::{Claim, OwnName};
use crate::{ImageSharing, no_leader};

/// How long a user waits for the leader. After that the report is sent in the background.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a stored record to reach this node.
const ECHO_TIMEOUT: Duration = Duration::from_secs(2);

/// Names that the leader has rejected, with its reasons.
type Rejections = BTreeMap<String, Fault>;

impl ImageSharing {
    /// Makes a local name refer to its image on every node, and returns once it does. Outside a
    /// cluster, the name is remembered for the next one.
    ///
    /// # Errors
    ///
    /// Fails if the leader is unreachable, in which case the name is reported later. Also fails if
    /// this node is a worker that may not use the name, which then applies only here.
    pub async fn share_image(&self, name: &str, origin: ImageOrigin) -> Result<(), Fault> {
        let Some(name) = ImageName::parse(name)?.tagged() else { return Ok(()) };
        let Some(image) = self.runtime.find_image(&name).await.or_fault(FaultStyle::Internal)?
        else {
            return Ok(());
        };
        let index = self.index_of(&name)?;
        let known = self.shared_image(&name);
        let known = known.filter(|known| known.has_image(&image.id) && known.index == index);
        let says_as_much = |known: &SharedImage| {
            // A manager that names a worker's image vouches for it.
            known.origin == origin
                && !(known.is_from_worker() && self.is_manager())
                && known.pruned_by.is_empty()
        };
        let claim = match &known {
            Some(known) if says_as_much(known) => Claim::Announced,
            _ if self.cluster.info_now().is_none_or(|facts| facts.member) => Claim::Named,
            _ => Claim::Offered,
        };
        let version = known.map_or(0, |known| known.version);
        // Taken before the change, so that a rejection reaches this user and not only the log.
        let guard = timeout(REPORT_TIMEOUT, self.announcing.lock()).await;
        let noted = self.ledger.change(|ledger| {
            let key = (name.clone(), image.id.clone());
            ledger.received.remove(&key);
            ledger.received_earlier.remove(&key);
            ledger.local.remove(&name);
            ledger.own.insert(name.clone(), OwnName { id: image.id, origin, claim, version });
        });
        noted.await.or_fault(FaultStyle::Internal)?;
        match self.announce_now(guard.ok()).await?.remove(&name) {
            Some(rejection) => Err(not_shared(&rejection.message)),
            None => Ok(()),
        }
    }

    /// Withdraws a name from the cluster, which removes its replicas. A worker can only withdraw
    /// its own names. Any other name stays valid on the other nodes.
    ///
    /// # Errors
    ///
    /// Fails if the leader is unreachable. The withdrawal is then reported later.
    pub async fn withdraw_image(&self, name: &str) -> Result<(), Fault> {
        let parsed = ImageName::parse(name)?;
        let Some(name) = parsed.tagged() else { return Ok(()) };
        let record = self.table.borrow().as_ref().and_then(|table| table.resolve(&parsed).cloned());
        let local = self.runtime.find_image(&name).await.or_fault(FaultStyle::Internal)?;
        let noted = self.ledger.change(|ledger| {
            ledger.local.remove(&name);
            let own = ledger.own.remove(&name).filter(|own| own.claim != Claim::Offered);
            match record {
                Some(record) if !self.may_withdraw(&record) => {
                    ledger.local.extend(local.map(|_| (name, Some(record.id))));
                }
                record => {
                    ledger.withdrawn.extend(own.map(|own| (name, own.id)));
                    ledger.withdrawn.extend(record.map(|record| record.key()));
                }
            }
        });
        noted.await.or_fault(FaultStyle::Internal)?;
        let guard = timeout(REPORT_TIMEOUT, self.announcing.lock()).await;
        self.announce_now(guard.ok()).await.map(drop)
    }

    /// `true` if the leader would let this node withdraw the record's name.
    pub fn may_withdraw(&self, record: &SharedImage) -> bool {
        let own = self.cluster.info_now().and_then(|facts| facts.node);
        // A leader of format 3 sends no rank, and lets every node withdraw.
        self.is_manager()
            || record.named_by.is_none()
            || record.is_from_worker() && Some(record.node) == own
    }

    fn is_manager(&self) -> bool {
        self.cluster.info_now().is_some_and(|facts| facts.manager)
    }

    /// The origin for an additional name of the image, or `None` for a registry's image.
    pub fn origin_of_image(&self, image: &interfaces::runtime::ImageRecord) -> Option<ImageOrigin> {
        let own =
            self.ledger.read().own.values().find(|own| own.id == image.id).map(|own| own.origin);
        let table = self.table.borrow();
        let reported = table.as_ref().and_then(|table| table.with_image(&image.id).next());
        let origin = own.or(reported.map(|record| record.origin)).unwrap_or(ImageOrigin::Built);
        self.is_shared(image).then_some(origin)
    }

    /// `turn` is `None` if the earlier reports did not finish in time.
    async fn announce_now(&self, guard: Option<MutexGuard<'_, ()>>) -> Result<Rejections, Fault> {
        // Without a table, there is no cluster, or its managers don't support shared images yet.
        if self.table.borrow().is_none() {
            return Ok(Rejections::new());
        }
        let announced = match guard {
            Some(guard) => timeout(REPORT_TIMEOUT, self.announce_in(guard)).await.ok(),
            None => None,
        };
        announced.unwrap_or_else(|| Err(no_leader())).map_err(|fault| {
            Fault::new(fault.code, format!("other nodes will learn of this later: {fault}"))
        })
    }

    /// Sends all pending reports.
    pub(crate) async fn announce(&self) -> Result<(), Fault> {
        self.announce_in(self.announcing.lock().await).await.map(drop)
    }

    async fn announce_in(&self, _guard: MutexGuard<'_, ()>) -> Result<Rejections, Fault> {
        let mut rejections = Rejections::new();
        let epoch = self.table.borrow().as_ref().map(|table| table.epoch);
        let info = self.cluster.info().await;
        let (Some(epoch), Some(cluster), Some(node)) = (epoch, info.cluster, info.node) else {
            return Ok(rejections);
        };
        let file = &self.ledger;
        let is_manager = self.is_manager();
        let was_manager = self.was_manager.swap(is_manager, Ordering::Relaxed);
        let entered = file.change(|ledger| {
            ledger.enter(format!("{cluster}/{epoch}"));
            if is_manager && !was_manager {
                ledger.offer_local_names();
            }
        });
        entered.await.or_fault(FaultStyle::Internal)?;
        let ledger = file.read();
        for key in &ledger.withdrawn {
            self.cluster
                .report_image(Report::Withdrawn(ImageKey {
                    name: key.0.clone(),
                    id: key.1.clone(),
                }))
                .await?;
            self.wait_for_table(|table| table.find(key).is_none_or(|item| !item.is_current)).await;
            file.change(|ledger| _ = ledger.withdrawn.remove(key))
                .await
                .or_fault(FaultStyle::Internal)?;
        }
        for (name, own) in ledger.own.iter().filter(|(_, own)| own.claim != Claim::Announced) {
            let rejection = self.announce_name(node, name, own).await?;
            let held = rejection.as_ref().map(|_| self.id_of_name(name));
            let noted = file.change(|ledger| {
                if let Some(known) = ledger.own.get_mut(name).filter(|known| *known == own) {
                    known.claim = Claim::Announced;
                    ledger.local.extend(held.map(|id| (name.clone(), id)));
                }
            });
            noted.await.or_fault(FaultStyle::Internal)?;
            rejections.extend(rejection.map(|fault| (name.clone(), fault)));
        }
        let learned = file.change(|ledger| {
            if let Some(table) = self.table.borrow().as_ref().filter(|t| t.epoch == epoch) {
                ledger.learn(table);
            }
        });
        learned.await.map(|()| rejections).or_fault(FaultStyle::Internal)
    }

    /// Returns the variants behind a local name, if it has several.
    fn index_of(&self, name: &str) -> Result<Option<ImageIndex>, Fault> {
        let variants = self.runtime.images().variants(name).or_fault(FaultStyle::Internal)?;
        let variants = variants.into_iter().map(|image| {
            let runtime::platform::ImagePlatform { os, architecture, variant } =
                runtime::platform::of_config(&image.config_json);
            ImageVariant { id: image.id, platform: Platform { architecture, os, variant } }
        });
        ImageIndex::new(variants.collect())
    }

    fn id_of_name(&self, name: &str) -> Option<String> {
        let name = ImageName::parse(name).ok()?;
        Some(self.table.borrow().as_ref()?.resolve(&name)?.id.clone())
    }

    /// Returns the leader's rejection, which would come again if the report were repeated.
    async fn announce_name(
        &self,
        node: NodeId,
        name: &str,
        own: &OwnName,
    ) -> Result<Option<Fault>, Fault> {
        let image = self.runtime.find_image(name).await.or_fault(FaultStyle::Internal)?;
        let Some(image) = image.filter(|image| image.id == own.id) else { return Ok(None) };
        let index = match self.index_of(name) {
            Ok(index) => index,
            Err(fault) => return Ok(Some(fault)),
        };
        let record = SharedImage {
            index,
            name: name.to_owned(),
            id: image.id,
            origin: own.origin,
            architecture: image.architecture,
            node,
            is_current: true,
            replicas: Vec::new(),
            named_by: None,
            version: own.version,
            pruned_by: Vec::new(),
        };
        let is_offer = own.claim == Claim::Offered;
        let parsed = ImageName::parse(name)?;
        let report = if is_offer { Report::Offered } else { Report::Named };
        match self.cluster.report_image(report((&record).into())).await {
            Err(fault) if fault.code == ErrorCode::Invalid => {
                tracing::warn!(name, %fault, "the image is only available on this node");
                return Ok(Some(fault));
            }
            reported => reported?,
        }
        let is_manager = self.is_manager();
        self.wait_for_table(|table| {
            table.resolve(&parsed).is_some_and(|item| match is_offer {
                true => item.has_image(&own.id) || item.version >= own.version,
                false => {
                    item.pinned_id() == record.pinned_id() && !(is_manager && item.is_from_worker())
                }
            })
        })
        .await;
        Ok(None)
    }

    /// The wait is limited, because another node may have changed the name again.
    async fn wait_for_table(&self, is_told: impl Fn(&SharedImages) -> bool) {
        let mut table = self.table.subscribe();
        let _ = timeout(ECHO_TIMEOUT, table.wait_for(|table| table.as_ref().is_none_or(&is_told)))
            .await;
    }
}

fn not_shared(reason: &str) -> Fault {
    Fault::new(
        ErrorCode::PermissionDenied,
        format!("the image is only available on this node: {reason}"),
    )
}
