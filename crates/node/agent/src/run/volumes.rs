//! Passes the managers' volume orders to the volume workers, and the workers' reports back.
//!
//! Orders are stored before anything acts on them. Their secrets are never stored. If the disk is
//! full, the node acts on them anyway, so that its volumes can move away. It then confirms only
//! those that a restart can safely forget.

use std::collections::BTreeMap;

use base::Millis;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::volumes::{BackupKeys, StandbyAck, VolumeChannels, VolumeOrder};
use interfaces::{Clock, SessionDialer};
use tokio::sync::watch;
use types::lineage::Lineage;
use types::{
    NodeId, NodeVolumes, RedactedString, ServiceId, TaskSpec, Volume, VolumeId, VolumePhase,
    VolumePolicy,
};
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::Agent;
use super::standby_images::{Absence, StandbyImages};
use crate::db::{Batch, DbError};
use crate::logs::LogUplink;
use crate::volumes::{TaskVolumes, VolumeStatus, VolumeStatuses};

/// Free disk space is rounded to this many leading bits, so that an idle node sends nothing.
const FREE_BITS: u32 = 5;
/// Delay between attempts to store orders on a full disk.
const STORE_RETRY: Millis = Millis::from_secs(5);

pub(super) struct Volumes {
    orders: watch::Sender<Vec<VolumeOrder>>,
    report: watch::Receiver<Option<NodeVolumes>>,
    reported_at: Millis,
    answers: watch::Receiver<BTreeMap<VolumeId, StandbyAck>>,
    /// Newest acknowledged lease request, by volume and generation.
    asked: BTreeMap<(VolumeId, u64), Millis>,
    standings: watch::Sender<VolumeStatuses>,
    images: StandbyImages,
    missing_images: watch::Receiver<BTreeMap<String, Absence>>,
    sent: Option<v1::NodeVolumes>,
    may_differ: bool,
    unstored: Option<UnstoredOrders>,
    /// `false` while the orders are those that an earlier daemon stored.
    has_received_orders: bool,
}

/// Exists while the current orders are waiting for disk space.
struct UnstoredOrders {
    /// The orders that the next daemon would start with.
    on_disk: Vec<VolumeOrder>,
    retry_at: Millis,
}

impl Volumes {
    pub(super) fn new(stored: &[v1::VolumeOrder]) -> (Self, VolumeChannels) {
        let orders = watch::Sender::new(read(stored));
        let ends = VolumeChannels {
            orders: orders.subscribe(),
            report: watch::Sender::default(),
            answers: watch::Sender::default(),
        };
        let images = StandbyImages::default();
        let volumes = Self {
            orders,
            report: ends.report.subscribe(),
            reported_at: Millis::ZERO,
            answers: ends.answers.subscribe(),
            asked: BTreeMap::new(),
            standings: watch::Sender::default(),
            missing_images: images.subscribe(),
            images,
            sent: None,
            may_differ: false,
            unstored: None,
            has_received_orders: false,
        };
        (volumes, ends)
    }

    /// Waits for a report from the volume workers.
    pub(super) async fn changed(&mut self, clock: &impl Clock) {
        tokio::select! {
            biased;
            Ok(()) = self.report.changed() => {
                self.reported_at = clock.monotonic();
                self.may_differ = true;
            }
            Ok(()) = self.answers.changed() => {}
            Ok(()) = self.missing_images.changed() => self.may_differ = true,
        }
    }

    pub(super) fn forget_sent(&mut self) {
        self.sent = None;
        self.may_differ = true;
    }

    /// Returns `true` if the node is the primary of a volume whose tasks run on a lease.
    pub(super) fn has_lease(&self, node: NodeId) -> bool {
        let orders = self.orders.borrow();
        orders.iter().any(|order| order.volume.primary == Some(node) && order.volume.is_leased())
    }

    pub(super) fn take_leases(&mut self, response: &v1::HeartbeatAck) {
        for key in response
            .leases
            .iter()
            .filter_map(|item| Some((VolumeId::from_bytes(&item.id)?, item.number)))
        {
            let report = self.report.borrow();
            let replica = report.as_ref().and_then(|report| report.replica(key.0));
            if replica.is_some_and(|it| it.disk >= types::DiskActivity::Unleased) {
                continue;
            }

            let requested = self.asked.entry(key).or_default();
            *requested = Millis(response.asked_ms).max(*requested);
        }
    }

    fn standings(&mut self) -> BTreeMap<String, Vec<VolumeStatus>> {
        let known = std::mem::take(&mut self.asked);
        let mut standings = BTreeMap::<String, Vec<VolumeStatus>>::new();
        for VolumeOrder { volume, .. } in self.orders.borrow().iter() {
            let key = (volume.id, volume.generation);
            let response = self.answers.borrow().get(&volume.id).copied();
            let response = response.filter(|item| {
                (Some(item.standby), item.generation) == (volume.standby, volume.generation)
                    // That node may take over, and knows nothing of this one's promises.
                    && volume.former_standby.is_none()
            });
            let requested = known.get(&key).copied().max(response.map(|item| item.sent_at));
            self.asked.extend(requested.map(|requested| (key, requested)));
            let report = self.report.borrow();
            let intact = report.as_ref().filter(|report| !report.lacks_data(volume));
            let replica = intact.and_then(|report| report.replica(volume.id));
            let is_open = replica
                .is_some_and(|item| item.generation == volume.generation && item.state.is_open());
            // The volume may have moved away while the disk was too full to store that.
            let is_trusted = self.has_received_orders || volume.is_leased();
            let status = VolumeStatus {
                volume: volume.clone(),
                is_open: is_open && is_trusted,
                asked: requested,
                answer: response,
            };
            standings.entry(volume.name.clone()).or_default().push(status);
        }
        standings
    }

    /// The managers take a confirmation as a promise that holds across restarts: that tasks run on
    /// a lease, pause in time, or don't start.
    fn may_confirm(&self, volume: &Volume) -> bool {
        let Some(unstored) = &self.unstored else { return true };
        let roles = |it: &Volume| (it.generation, it.primary, it.standby);
        let mut on_disk = unstored.on_disk.iter().map(|order| &order.volume);
        let stored = on_disk.find(|stored| stored.id == volume.id);
        match volume.phase {
            _ if stored == Some(volume) => true,
            // This promises nothing. It lets the managers take back a volume that can't be opened.
            VolumePhase::Opening => true,
            // After a restart, tasks would need a lease, and the standby waits for that to expire.
            VolumePhase::Missing => {
                stored.is_some_and(|stored| stored.is_leased() && roles(stored) == roles(volume))
            }
            _ => false,
        }
    }

    /// Returns the volume report, unless this session already has it.
    fn unsent_report(
        &mut self,
        orders: &[v1::VolumeOrder],
        now: Millis,
    ) -> Option<v1::NodeVolumes> {
        // A newer report has its own timestamp, which the next iteration records.
        if self.report.has_changed().unwrap_or(false) || !std::mem::take(&mut self.may_differ) {
            return None;
        }
        let mut form = v1::NodeVolumes::from(self.report.borrow().clone()?);
        form.free_bytes &=
            !u64::MAX.checked_shr(form.free_bytes.leading_zeros() + FREE_BITS).unwrap_or(0);
        form.local.truncate(types::limits::REPORTED_VOLUMES_MAX);
        form.local
            .iter_mut()
            .for_each(|local| local.labels.retain(|label, _| VolumePolicy::is_known_label(label)));
        for replica in &mut form.replicas {
            let order =
                orders.iter().find(|it| it.volume.as_ref().is_some_and(|it| it.id == replica.id));
            let missing = order.and_then(|it| self.images.first_missing(&it.images));
            replica.fetching_image = matches!(missing, Some((_, Absence::Fetching)));
            replica.missing_image = missing.map(|(image, reason)| format!("{image}: {reason}"));
        }
        let seen = |order: &VolumeOrder| v1::VolumeNumber {
            id: wire::id_bytes(order.volume.id.0),
            number: order.volume.version,
        };
        form.seen = self
            .orders
            .borrow()
            .iter()
            .filter(|it| self.may_confirm(&it.volume))
            .map(seen)
            .collect();
        // The same ages at a later time are new information.
        let has_ages = form.replicas.iter().any(|item| item.copy_age_ms.is_some());
        let is_new = self.sent.replace(form.clone()).as_ref() != Some(&form) || has_ages;
        is_new
            .then(|| v1::NodeVolumes { delay_ms: now.0.saturating_sub(self.reported_at.0), ..form })
    }
}

fn read(orders: &[v1::VolumeOrder]) -> Vec<VolumeOrder> {
    orders.iter().cloned().filter_map(read_order).collect()
}

fn read_order(form: v1::VolumeOrder) -> Option<VolumeOrder> {
    let volume = types::Volume::try_from(form.volume?)
        .inspect_err(|fault| tracing::error!(%fault, "skipping invalid volume"));
    let keys = |password| BackupKeys {
        password: RedactedString(password),
        former_passwords: form.former_passwords.into_iter().map(RedactedString).collect(),
        is_imported: form.is_password_imported,
        target_secret: form.target_secret.map(RedactedString),
        verify: form.verify.map(Into::into),
        cluster: form.cluster,
        lineage: form.incarnations,
    };
    Some(VolumeOrder {
        volume: volume.ok()?,
        standby_address: form.holder_address,
        standby_host: form.standby_host,
        lineage: (!form.is_removed).then(|| Lineage::from_bytes(&form.lineage)),
        backup_keys: form.password.map(keys),
        group: form.group.iter().filter_map(|id| VolumeId::from_bytes(id)).collect(),
        source: form.source.and_then(|source| read_order(*source)).map(Box::new),
    })
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    pub(super) fn apply_volume_orders(
        &mut self,
        mut forms: Vec<v1::VolumeOrder>,
    ) -> Result<(), DbError> {
        let orders = read(&forms);
        self.volumes.images.follow(&forms, &self.node);

        for form in &mut forms {
            form.image_logins.clear();
            form.password = None;
            form.former_passwords.clear();
            form.target_secret = None;
            form.verify = None;
            form.source = None;
        }
        if forms != self.stored.volumes {
            let previous = std::mem::replace(&mut self.stored.volumes, forms);
            self.db.write(&Batch { node: Some(self.stored.clone()), ..Batch::default() })?;
            if self.db.is_behind() && self.volumes.unstored.is_none() {
                let retry_at = Millis(self.node.clock.monotonic().0 + STORE_RETRY.0);
                self.volumes.unstored = Some(UnstoredOrders { on_disk: read(&previous), retry_at });
            }
        }
        self.volumes.orders.send_replace(orders);
        self.volumes.has_received_orders = true;
        self.volumes.may_differ = true;
        // A task may wait for its first lease.
        if self.volumes.has_lease(self.node_id) {
            self.send_heartbeat();
        }
        Ok(())
    }

    /// Stores the orders once the disk has space. Heartbeats wake the loop often enough for this.
    pub(super) fn retry_volume_orders(&mut self) -> Result<(), DbError> {
        let Some(unstored) = &mut self.volumes.unstored else { return Ok(()) };
        let now = self.node.clock.monotonic();
        if unstored.retry_at <= now {
            unstored.retry_at = Millis(now.0 + STORE_RETRY.0);
            self.db.write(&Batch::default())?;
        }

        if !self.db.is_behind() {
            self.volumes.unstored = None;
            self.volumes.may_differ = true;
        }
        Ok(())
    }

    /// Brings the task loops and the session up to date.
    pub(super) fn follow_volumes(&mut self) {
        let survivors = self.survivors().filter_map(|id| self.tasks.get(&id));
        let of_survivors = survivors
            .filter(|task| task.status.state == types::TaskState::Running)
            .flat_map(|task| task.mounted.clone())
            .collect();
        let is_from_managers = self.volumes.has_received_orders;
        let mut volumes = self.volumes.standings();
        if self.conditions.borrow().iter().any(|it| it.code == types::ConditionCode::OtherMachine) {
            for status in
                volumes.values_mut().flatten().filter(|it| it.volume.policy().is_replicated)
            {
                status.is_open = false;
                status.asked = None;
            }
        }
        let new = VolumeStatuses { volumes, of_survivors, is_from_managers };
        if *self.volumes.standings.borrow() != new {
            self.volumes.standings.send_replace(new);
        }
        if !self.is_congested()
            && let Some(report) =
                self.volumes.unsent_report(&self.stored.volumes, self.node.clock.monotonic())
        {
            self.send(Out::Volumes(report));
        }
    }

    pub(super) fn volumes_of(
        &self,
        service: ServiceId,
        spec: &TaskSpec,
        assignment: &v1::TaskAssignment,
    ) -> TaskVolumes {
        let named = spec.container.mounts.iter().filter(|mount| mount.is_named_volume());
        TaskVolumes {
            node: self.node_id,
            service,
            mounted: named.map(|mount| mount.source.clone()).collect(),
            followed: assignment.volumes.clone(),
            statuses: self.volumes.standings.subscribe(),
            given: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use types::{ReplicaReport, ReplicaState};

    use super::*;

    #[test]
    fn a_new_standby_renews_no_lease_while_the_former_one_may_take_over() {
        for (former_standby, is_renewed) in [(Some(NodeId::MIN), false), (None, true)] {
            let standby = NodeId::MAX;
            let volume = Volume {
                standby: Some(standby),
                former_standby,
                ..Volume::new(VolumeId::MAX, "data".into(), base::Timestamp::ZERO)
            };
            let order = v1::VolumeOrder { volume: Some((&volume).into()), ..Default::default() };
            let (mut volumes, ends) = Volumes::new(&[order]);
            let answer = StandbyAck { standby, generation: 1, sent_at: Millis(1), synced: None };
            ends.answers.send_replace([(volume.id, answer)].into());
            assert_eq!(volumes.standings()["data"][0].asked.is_some(), is_renewed);
        }
    }

    #[test]
    fn a_stored_order_does_not_open_a_volume_without_a_lease() {
        let volume = Volume::new(VolumeId::MAX, "data".into(), base::Timestamp::ZERO);
        let order = v1::VolumeOrder { volume: Some((&volume).into()), ..Default::default() };
        let (mut volumes, ends) = Volumes::new(&[order]);
        let replicas = vec![ReplicaReport::new(volume.id, volume.name, 1, ReplicaState::Open)];
        ends.report.send_replace(Some(NodeVolumes { replicas, ..NodeVolumes::default() }));
        assert!(!volumes.standings()["data"][0].is_open);

        volumes.has_received_orders = true;
        assert!(volumes.standings()["data"][0].is_open);
    }
}
