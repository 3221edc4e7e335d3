//! Decides from a task's volumes when it may start, and how long it may keep running.
//!
//! The lease comes from the responses of the managers and the standby. A response counts from when
//! its request was sent, and only for its own generation.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use interfaces::volumes::{StandbyAck, VolumeLease};
use tokio::sync::watch;
use types::volume_policy::LEASE;
use types::{LossGuard, NodeId, ServiceId, Volume, loss_bound};

/// Volume state that is shared with the task loops.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct VolumeStatuses {
    /// A node can be the standby of several volumes with one name, and the primary of another.
    pub volumes: BTreeMap<String, Vec<VolumeStatus>>,
    /// Volumes used by tasks that the managers do not know.
    pub of_survivors: BTreeSet<String>,
    /// `false` while `volumes` is what an earlier daemon stored, which may have been lost.
    pub is_from_managers: bool,
}

#[derive(Debug, PartialEq)]
pub(crate) struct VolumeStatus {
    pub volume: Volume,
    pub is_open: bool,
    /// Newest acknowledged lease request for this generation.
    pub asked: Option<Millis>,
    /// Newest acknowledgement from the current standby.
    pub answer: Option<StandbyAck>,
}

/// The volumes of one task.
#[derive(Clone)]
pub(crate) struct TaskVolumes {
    pub node: NodeId,
    pub service: ServiceId,
    pub mounted: Vec<String>,
    /// Volumes that determined the task's placement.
    pub followed: Vec<String>,
    pub statuses: watch::Receiver<VolumeStatuses>,
    /// Lease that this daemon set last.
    pub given: Option<Lease>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lease {
    /// The volume has failed over.
    Expired,
    /// This daemon has not yet received the acknowledgements that it needs.
    Unanswered,
    Until(VolumeLease),
    Unlimited,
}

impl Lease {
    fn stricter(self, other: Self) -> Self {
        match (self, other) {
            (Self::Expired, _) | (_, Self::Expired) => Self::Expired,
            (Self::Unanswered, _) | (_, Self::Unanswered) => Self::Unanswered,
            (Self::Unlimited, lease) | (lease, Self::Unlimited) => lease,
            (Self::Until(a), Self::Until(b)) => Self::Until(VolumeLease {
                kill_at: a.kill_at.min(b.kill_at),
                pause_at: a.pause_at.into_iter().chain(b.pause_at).min(),
            }),
        }
    }
}

impl VolumeStatus {
    /// Returns the lease of a replicated volume on its primary.
    fn lease(&self) -> Option<VolumeLease> {
        let kill_at = Millis(self.asked?.0 + LEASE.0);
        if self.volume.loss_guard == LossGuard::Off {
            return Some(VolumeLease { kill_at, pause_at: None });
        }
        // A manager's answer is not enough: the next leader would not know about it.
        let StandbyAck { synced, sent_at, .. } = self.answer?;
        let pause_at = loss_bound::pause_at(self.volume.policy().max_loss, synced, sent_at);
        Some(VolumeLease { kill_at, pause_at: Some(pause_at) })
    }
}

impl TaskVolumes {
    pub(crate) fn lease(&self) -> Lease {
        let standings = self.statuses.borrow();
        let item = |status @ VolumeStatus { volume, .. }: &VolumeStatus| match volume.primary
            == Some(self.node)
        {
            true if volume.is_leased() => status.lease().map_or(Lease::Unanswered, Lease::Until),
            false if volume.services.contains(&self.service) && volume.policy().is_replicated => {
                Lease::Expired
            }
            _ => Lease::Unlimited,
        };
        // A missing record must not lift the lease that a running container has.
        let is_missing = |name: &String| !standings.volumes.contains_key(name);
        let is_unknown = !standings.is_from_managers && self.followed.iter().any(is_missing);
        self.mounted
            .iter()
            .filter_map(|name| standings.volumes.get(name))
            .flatten()
            .map(item)
            .fold(if is_unknown { Lease::Unanswered } else { Lease::Unlimited }, Lease::stricter)
    }

    /// Decides for the volumes with one name whether the node's directory is ready for the task.
    fn can_mount(&self, namesakes: &[VolumeStatus]) -> bool {
        let is_here = |status: &VolumeStatus| status.volume.primary == Some(self.node);
        match namesakes.iter().find(|status| status.volume.services.contains(&self.service)) {
            Some(own) => own.is_open && is_here(own) && own.volume.phase.admits_tasks(),
            // Either the service has stopped following the volume, or its own record is still on
            // its way while the directory is that of a former primary.
            None => namesakes.iter().any(is_here),
        }
    }

    /// Explains why the task may not be created or started now.
    pub(crate) fn blocking_reason(&self, now: Millis) -> Option<String> {
        let is_leased = match self.lease() {
            Lease::Expired | Lease::Unanswered => false,
            Lease::Until(VolumeLease { kill_at, pause_at }) => {
                kill_at.0 >= now.0 + LEASE.0 / 2 && pause_at.is_none_or(|at| at > now)
            }
            Lease::Unlimited => true,
        };
        let standings = self.statuses.borrow();
        for name in &self.followed {
            let is_usable = standings.volumes.get(name).is_some_and(|all| self.can_mount(all));
            if standings.of_survivors.contains(name) {
                return Some(format!(
                    "waiting for volume {name}, which is in use by a task that is unknown to the \
                     swarm"
                ));
            }
            if !is_usable {
                return Some(format!("waiting for volume {name} to become available"));
            }
        }
        (!is_leased).then(|| "waiting for the lease on its volume".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use testkit::{node_id, service_id};

    use super::*;

    #[test]
    fn lost_orders_do_not_lift_a_lease() {
        let (statuses, receiver) = watch::channel(VolumeStatuses::default());
        let volumes = TaskVolumes {
            node: node_id("a"),
            service: service_id("db"),
            mounted: vec!["data".into()],
            followed: vec!["data".into()],
            statuses: receiver,
            given: None,
        };
        assert_eq!(volumes.lease(), Lease::Unanswered);

        statuses.send_modify(|it| it.is_from_managers = true);
        assert_eq!(volumes.lease(), Lease::Unlimited);
    }
}
