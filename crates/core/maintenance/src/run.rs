//! The stored record of a run, with its expiring lock.
//!
//! A node is drained and restored in the same change set that stores its phase. Its earlier
//! availability is a label of the node itself, so it survives even if the record is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{Id, Millis, Timestamp};
use serde::{Deserialize, Serialize};
use state::{Change, Snapshot};
use types::{
    Availability, ErrorCode, Fault, Node, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec,
    SensitiveBytes, labels,
};

use crate::{Job, PackageFormat, SkipReason};

/// How long a command that was killed keeps others waiting. A command whose lock has expired may
/// continue as long as no other has taken over.
pub const LOCK_TIME: Millis = Millis::from_secs(15);
const RENEWAL_PERIOD: Millis = Millis::from_secs(3);
/// How long a reboot that completed without its command is remembered. A user whose terminal was on
/// the last host will repeat the command, and doesn't expect a second round.
const UNATTENDED_MEMORY: Millis = Millis::from_secs(600);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub job: Job,
    pub holder: String,
    /// When the lock expires, by the leader's clock. It is zero after a failure.
    pub expires: Timestamp,
    /// The last node came back after the command had gone.
    pub completed_unattended: bool,
    /// The ID of the node whose reboot kills the command.
    pub last: String,
    /// The keys of the problems that the cluster had before the run.
    pub known_problems: BTreeSet<String>,
    /// By node ID.
    pub nodes: BTreeMap<String, Phase>,
    /// How Shoal is installed, by node ID.
    #[serde(default)]
    pub formats: BTreeMap<String, PackageFormat>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    NotNeeded,
    Skipped(SkipReason),
    Waiting,
    /// It is the node's turn. For a reboot, it is draining.
    Preparing,
    Restarting(Restart),
    Done,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    pub attempt: String,
    /// The node's [`crate::HostState::restart_id`] before the attempt.
    pub from: String,
    pub unlock_certificate: Option<String>,
}

impl Phase {
    #[must_use]
    pub const fn is_under_way(&self) -> bool {
        matches!(self, Self::Preparing | Self::Restarting(_))
    }

    pub(crate) const fn is_remaining(&self) -> bool {
        matches!(self, Self::Waiting) || self.is_under_way()
    }
}

impl Run {
    pub fn load(view: &Snapshot) -> Result<Option<Self>, Fault> {
        let Some((_, config)) = view.maintenance() else { return Ok(None) };
        serde_json::from_slice(&config.spec.content.0).map(Some).map_err(|error| {
            let name = &config.spec.name;
            Fault::new(ErrorCode::FailedPrecondition, format!("config {name} is invalid: {error}"))
                .hint("remove it with --abort")
        })
    }

    /// Loads the run for the command that began it.
    pub fn held_by(view: &Snapshot, holder: &str) -> Result<Self, Fault> {
        let message = "another command has taken over or aborted this run";
        let run = Self::load(view)?.filter(|run| run.holder == holder);
        run.ok_or_else(|| Fault::new(ErrorCode::Conflict, message))
    }

    /// Fails if another command holds the lock.
    pub fn check_lock(&self, holder: &str, now: Timestamp) -> Result<(), Fault> {
        // A later expiry comes from a leader whose clock was ahead.
        let is_valid = now < self.expires && self.expires <= now + LOCK_TIME.saturating_mul(2);
        if self.holder == holder || self.completed_unattended || !is_valid {
            return Ok(());
        }
        let message = format!("another `{}` is running", self.job.command());
        Err(Fault::new(ErrorCode::Conflict, message).hint("wait until it ends, or interrupt it"))
    }

    pub fn renew(&mut self, now: Timestamp) {
        let expires = now + LOCK_TIME;
        if expires.0.abs_diff(self.expires.0) >= RENEWAL_PERIOD.0 {
            self.expires = expires;
        }
        self.completed_unattended = false;
    }

    /// Releases the lock, and puts the nodes that haven't been asked to restart back in service.
    pub fn stop(&mut self) {
        self.expires = Timestamp::ZERO;
        for phase in self.nodes.values_mut().filter(|phase| **phase == Phase::Preparing) {
            *phase = Phase::Waiting;
        }
    }

    /// Marks a run without a command as complete, if no node is left.
    pub fn complete_unattended(&mut self, now: Timestamp) {
        if self.nodes.values().all(|phase| matches!(phase, Phase::Done | Phase::NotNeeded)) {
            self.completed_unattended = true;
            self.expires = now + UNATTENDED_MEMORY;
        }
    }

    /// Returns the nodes of the run that are still in the cluster.
    #[must_use]
    pub fn phases<'a>(&self, view: &'a Snapshot) -> Vec<(&'a Node, Phase)> {
        view.nodes()
            .filter_map(|node| Some((&**node, self.nodes.get(&node.id.to_string())?.clone())))
            .collect()
    }

    #[must_use]
    pub fn remaining(&self, view: &Snapshot) -> usize {
        self.phases(view).iter().filter(|(_, phase)| phase.is_remaining()).count()
    }

    /// Describes each node that can't take part.
    #[must_use]
    pub fn skipped(&self, view: &Snapshot) -> Vec<String> {
        let lines = self.phases(view).into_iter().filter_map(|(node, phase)| match phase {
            Phase::Skipped(why) => Some(format!("{} was skipped, because {why}", node.hostname())),
            _ => None,
        });
        let late = view.nodes().filter(|node| self.has_missed(node)).map(|it| {
            format!("{} was skipped, because it joined during the upgrade", it.hostname())
        });
        lines.chain(late).collect()
    }

    /// Packages are uploaded before the first step, so only a resumed run can include a new node.
    fn has_missed(&self, node: &Node) -> bool {
        let Job::Upgrade(packages) = &self.job else { return false };
        !self.nodes.contains_key(&node.id.to_string())
            && !packages.iter().all(|it| it.has_version(&node.description.engine_version))
    }

    fn to_spec(&self) -> Arc<SecretOrConfigSpec> {
        let content = serde_json::to_vec(self).expect("all keys of a run are strings");
        let summary = [
            (labels::MAINTENANCE.to_owned(), self.job.kind().to_owned()),
            (labels::MAINTENANCE_EXPIRES.to_owned(), self.expires.0.to_string()),
        ];
        Arc::new(SecretOrConfigSpec {
            name: labels::MAINTENANCE_CONFIG.to_owned(),
            labels: summary.into(),
            content: SensitiveBytes(content),
            template: String::new(),
            driver: None,
        })
    }
}

/// Returns the changes that store the run or remove it, and that drain or restore its nodes.
#[must_use]
pub fn decide_changes(view: &Snapshot, run: Option<&Run>, new_id: Id) -> Vec<Change> {
    let record = match (view.maintenance(), run.map(Run::to_spec)) {
        (None, None) => None,
        (None, Some(spec)) => {
            let kind = SecretOrConfigKind::Config;
            Some(Change::CreateSecretOrConfig { id: SecretOrConfigId(new_id), kind, spec })
        }
        (Some((_, old)), None) => Some(Change::RemoveSecretOrConfig(old.id)),
        (Some((_, old)), Some(spec)) if old.spec == *spec => None,
        (Some((_, old)), Some(spec)) => {
            Some(Change::UpdateSecretOrConfig { id: old.id, expect: old.meta.spec_version, spec })
        }
    };

    let reboot = run.filter(|run| run.job.is_reboot());
    let nodes = view.nodes().filter_map(|node| decide_availability(node, reboot));
    record.into_iter().chain(nodes).collect()
}

fn decide_availability(node: &Node, reboot: Option<&Run>) -> Option<Change> {
    let phase = reboot.and_then(|run| run.nodes.get(&node.id.to_string()));
    let mut spec = node.spec.clone();
    match (phase.is_some_and(Phase::is_under_way), spec.labels.remove(labels::REBOOTING)) {
        (true, None) if !node.is_drained() => {
            spec.labels.insert(labels::REBOOTING.to_owned(), spec.availability.name().to_owned());
            spec.availability = Availability::Drain;
        }
        (false, Some(earlier)) if node.is_drained() => {
            spec.availability = Availability::from_name(&earlier).unwrap_or_default();
        }
        // A user has chosen another availability meanwhile.
        (false, Some(_)) => {}
        _ => return None,
    }
    Some(Change::UpdateNode { id: node.id, expect: node.meta.spec_version, spec })
}
