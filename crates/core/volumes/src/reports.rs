//! The leader's in-memory knowledge of volumes: each node's last report, and when each node was
//! last heard.
//!
//! Every age is a sum of durations that were each measured on one host, so the clocks of two hosts
//! are never compared.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use types::limits::SUSPICION_PERIOD;
use types::volume_policy::LEASE_PROMISE;
use types::{
    LocalVolume, NodeId, NodeVolumes, ReplicaReport, ReplicaState, Volume, VolumeId, VolumePhase,
};

use crate::VolumeInput;

/// A leader renews leases for at most this long after a quorum has confirmed its leadership.
pub const CONFIRMATION_MAX: Millis = Millis::from_secs(2);
/// A new leader waits this long for the nodes' reports before it assumes that a volume is new.
const REPORT_GRACE: Millis = Millis::from_secs(5);

#[derive(Clone, Debug, Default)]
pub struct VolumeReports {
    /// The start of this leader's uninterrupted term. It is reset if the leader stalls.
    pub leads_since: Millis,
    /// When each node last sent a message.
    pub last_heard: BTreeMap<NodeId, Millis>,
    pub reports: BTreeMap<NodeId, NodeVolumeReport>,
}

#[derive(Clone, Debug, Default)]
pub struct NodeVolumeReport {
    pub volumes: NodeVolumes,
    /// Versions of the records that the node acts on. A node with a full disk leaves out those that
    /// it couldn't store, unless a restart can safely forget them.
    pub seen: BTreeMap<VolumeId, u64>,
    pub at: Millis,
    /// The report came in the node's current session.
    pub is_current: bool,
}

impl<'a> VolumeInput<'a> {
    pub(crate) fn since(self, then: Millis) -> Millis {
        Millis(self.monotonic.0.saturating_sub(then.0))
    }

    pub(crate) fn silence(self, node: NodeId) -> Millis {
        self.since(self.facts.last_heard.get(&node).copied().unwrap_or(self.facts.leads_since))
    }

    /// `true` if all leases that this leader or an earlier one gave the node have expired.
    pub(crate) fn is_fenced(self, node: NodeId) -> bool {
        // A deposed leader may have kept renewing leases until its last confirmation ran out. The
        // factor allows for a clock that runs 5 % slower than ours.
        self.silence(node) >= LEASE_PROMISE
            && self.since(self.facts.leads_since).0
                >= LEASE_PROMISE.0 + CONFIRMATION_MAX.0 * 21 / 20
    }

    /// The nodes that a volume could fail over from, or end a move to, once they are down.
    #[must_use]
    pub fn failover_sources(self) -> BTreeSet<NodeId> {
        // A standby that still hears the primary wouldn't take over.
        let replicated = self.view.volumes().filter(|volume| {
            let copy = self.replica(volume, volume.standby);
            copy.is_some_and(|it| it.primary_silence.is_none_or(|time| time >= SUSPICION_PERIOD))
        });
        let attached = self.view.csi_volumes().flat_map(|volume| {
            volume.attachments.keys().filter(|node| volume.failover_delay(**node).is_some())
        });
        let destinations = self.view.volumes().filter_map(|volume| {
            volume.target.or(volume.primary.filter(|_| volume.phase == VolumePhase::Opening))
        });

        let primaries = replicated.filter_map(|volume| volume.primary);
        primaries.chain(attached.copied()).chain(destinations).collect()
    }

    pub(crate) fn is_lost(self, node: NodeId) -> bool {
        self.view.node(node).is_none_or(|node| node.is_lost())
    }

    /// `true` if the node has reported, and was heard a moment ago.
    pub(crate) fn is_responsive(self, node: NodeId) -> bool {
        self.report(node).is_some() && self.silence(node) < SUSPICION_PERIOD
    }

    pub(crate) fn has_all_reports(self) -> bool {
        self.since(self.facts.leads_since) >= REPORT_GRACE
            || self.view.nodes().all(|node| {
                !node.is_peer() && !self.view.is_unheard(node.id) || self.report(node.id).is_some()
            })
    }

    pub(crate) fn report(self, node: NodeId) -> Option<&'a NodeVolumeReport> {
        self.facts.reports.get(&node).filter(|report| report.is_current)
    }

    /// The node's volume of that name, as it was last reported to this leader or an earlier one.
    #[must_use]
    pub fn local(self, name: &str, node: Option<NodeId>) -> Option<&'a LocalVolume> {
        match self.facts.reports.get(&node?) {
            Some(report) => report.volumes.named(name),
            None => self.view.unused_volumes(node?).iter().find(|local| local.name == name),
        }
    }

    #[must_use]
    pub fn replica(self, volume: &Volume, node: Option<NodeId>) -> Option<&'a ReplicaReport> {
        self.report(node?)?.volumes.replica(volume.id)
    }

    pub(crate) fn replicas(
        self,
        volume: &Volume,
    ) -> impl Iterator<Item = (NodeId, &'a ReplicaReport)> {
        let current = self.facts.reports.iter().filter(|(_, report)| report.is_current);
        current.filter_map(|(node, report)| Some((*node, report.volumes.replica(volume.id)?)))
    }

    /// The state of the node's data, if that data is of the record's generation.
    pub(crate) fn state(self, volume: &Volume, node: Option<NodeId>) -> Option<ReplicaState> {
        self.replica(volume, node)
            .filter(|replica| replica.generation == volume.generation)
            .map(|replica| replica.state)
    }

    pub(crate) fn is_open(self, volume: &Volume) -> bool {
        self.state(volume, volume.primary).is_some_and(ReplicaState::is_open)
            && !self.lacks_data(volume)
    }

    pub(crate) fn disk(self, volume: &Volume) -> types::DiskActivity {
        self.replica(volume, volume.primary).map(|report| report.disk).unwrap_or_default()
    }

    pub(crate) fn lacks_data(self, volume: &Volume) -> bool {
        self.primary_report(volume).is_some_and(|report| report.volumes.lacks_data(volume))
            || self.newer_copy(volume).is_some()
    }

    /// A node whose copy proves that the volume changed its primary after the cluster backup that
    /// this record was restored from. The recorded primary's data is then out of date.
    pub(crate) fn newer_copy(self, volume: &Volume) -> Option<NodeId> {
        let restored = self.view.restore_info()?;
        if !restored.is_recent(self.now) && volume.phase != VolumePhase::Missing {
            return None;
        }
        let is_newer = |item: &ReplicaReport| {
            item.state == ReplicaState::Complete && item.generation > volume.generation
        };
        self.replicas(volume).find(|(_, item)| is_newer(item)).map(|(node, _)| node)
    }

    /// `true` if the primary has confirmed exactly this version of the record.
    pub(crate) fn is_known_to_primary(self, volume: &Volume) -> bool {
        let seen = self.primary_report(volume).and_then(|report| report.seen.get(&volume.id));
        seen == Some(&volume.version) && crate::is_stored(self.view, volume)
    }

    fn primary_report(self, volume: &Volume) -> Option<&'a NodeVolumeReport> {
        self.report(volume.primary?)
    }

    pub(crate) fn problem(self, volume: &Volume, node: Option<NodeId>) -> Option<String> {
        let problem = self.replica(volume, node)?.problem.as_ref()?;
        Some(format!("{}: {problem}", self.view.node_name(node?)))
    }

    /// Adds the age of the node's report to a duration in that report.
    pub(crate) fn age_now(self, node: NodeId, reported: Option<Millis>) -> Option<Millis> {
        Some(Millis(reported?.0.saturating_add(self.since(self.report(node)?.at).0)))
    }

    /// The age of the standby's copy by its own report, or else by the primary's.
    #[must_use]
    pub fn copy_age(self, volume: &Volume) -> Option<Millis> {
        let mut nodes =
            [volume.standby, volume.primary].into_iter().filter(|_| volume.standby_is_complete);
        nodes.find_map(|node| self.age_now(node?, self.replica(volume, node)?.copy_age))
    }

    /// `true` if no service mounts it and a user has removed its data, or it never had any.
    #[must_use]
    pub fn is_abandoned(self, volume: &Volume) -> bool {
        let is_gone = |primary: NodeId| match self.view.node(primary) {
            // A service that is deployed again must not start empty without a word.
            None if volume.has_data => false,
            None => volume.standby.is_none_or(|standby| self.view.node(standby).is_none()),
            Some(_) => self.is_open(volume) && self.local(&volume.name, volume.primary).is_none(),
        };
        volume.services.is_empty()
            && volume.unrelated_services.is_empty()
            && volume.job.is_none()
            && volume.primary.is_none_or(is_gone)
    }
}
