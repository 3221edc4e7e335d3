//! Notices changes that others make to the node's network, and reverts them.
//!
//! It follows the kernel's notifications, and audits one namespace a second for changes that cause
//! none. A node that carries no traffic checks much less often, because no one would notice the
//! damage.

pub(crate) mod failures;
mod pass;

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use interfaces::network::CONDITION_BYTES_MAX;
use linux_net::netns::enter;
use linux_net::route::RouteSocket;
use netplan::probes::AllPeers;
use netplan::{NamespaceId, set};
use supervision::Repair;
use tokio::time::{Instant, sleep};
use types::{ConditionCode, NodeCondition};

use crate::audit::{AUDIT_PERIOD, AuditTarget, HOST};
use crate::probe::paths::send_if_changed;
use crate::state::DataPathState;
use crate::{DataPath, DataPathError};

/// What a pass compares, besides the namespaces that have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audit {
    Nothing,
    Next,
    Everything,
}

/// The result of a pass.
#[derive(Debug)]
pub(crate) struct Repaired {
    pub(crate) differences: Result<usize, DataPathError>,
    has_audited_host: bool,
    has_failed_local_network: bool,
}

/// The results of the last checks and repairs, which become the node's conditions.
struct Findings {
    checks: Repair,
    checked: Vec<NodeCondition>,
    failures: Vec<String>,
}

impl DataPath {
    /// Compares everything with the kernel, repairs it, and returns the number of differences.
    pub async fn repair(&self) -> Result<usize, DataPathError> {
        self.reconcile(Audit::Everything).await.differences
    }

    /// Keeps the kernel in the desired state until shutdown.
    pub async fn run(&self, shutdown: impl Future<Output = ()> + Send) {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut in_use = self.inner.in_use.subscribe();
        let mut audited_at = Instant::now();
        let mut is_settled = false;
        let checks = self.inner.repairs.add("check for network problems");
        let mut findings = Findings { checks, checked: Vec::new(), failures: Vec::new() };
        let progress = supervision::LoopProgress::new("network-repair");
        loop {
            let is_idle = is_settled && !*in_use.borrow_and_update();
            tokio::select! {
                biased;
                () = &mut shutdown => return,
                Ok(()) = in_use.changed(), if is_idle => {
                    // An audit would delay the container that is just starting.
                    audited_at = Instant::now();
                    is_settled = false;
                    continue;
                }
                () = clock::next_tick(IDLE_CHECK_PERIOD), if is_idle => {}
                () = sleep(CHECK_PERIOD), if !is_idle => {}
            }

            // Other loops record failures too, and an idle node audits too rarely to wait for that.
            if findings.failures != self.inner.repairs.lasting() {
                self.publish_conditions(&mut findings);
            }

            let period = if is_idle { IDLE_AUDIT_PERIOD } else { AUDIT_PERIOD };
            let is_due = audited_at.elapsed() >= period;
            let audit = match (is_idle, is_due) {
                (_, false) if !self.notice_changes() => continue,
                (true, _) => Audit::Everything,
                (false, true) => Audit::Next,
                (false, false) => Audit::Nothing,
            };
            if audit != Audit::Nothing {
                audited_at = Instant::now();
            }

            // This needs the data path's lock, so the watchdog also notices a holder that hangs.
            let _turn = progress.begin_turn();
            let repaired = self.reconcile(audit).await;
            match &repaired.differences {
                Ok(0) => {}
                Ok(count) => tracing::warn!(count, "repaired the network configuration"),
                Err(error) => tracing::warn!(%error, "cannot repair the network configuration"),
            }
            if repaired.has_audited_host {
                self.update_conditions(&mut findings).await;
                is_settled = repaired.differences.is_ok()
                    && !repaired.has_failed_local_network
                    && self.inner.conditions.borrow().is_empty();
            }
        }
    }

    /// Takes microseconds, so it stays on this thread.
    fn notice_changes(&self) -> bool {
        self.inner.node.try_lock().is_none_or(|mut node| node.notice_changes())
    }

    pub(crate) async fn reconcile(&self, audit: Audit) -> Repaired {
        let step = "cannot repair the network";
        let round_min = round_period(&self.inner.paths.peers.borrow());
        let pass = self.with_node(step, move |node| {
            let mut targets = node.audit_targets(audit, round_min);
            targets.extend(std::mem::take(&mut node.audits.is_host_due).then_some(HOST));
            let has_audited_host = targets.contains(&HOST);
            let differences = node.repair(targets).map_err(DataPathError::io(step));
            if differences.as_ref().is_ok_and(|count| *count > 0) {
                node.forget_path_mtus()?;
            }
            let has_failed_local_network = node.repairs.has_failed_local_network();
            Ok(Repaired { differences, has_audited_host, has_failed_local_network })
        });
        pass.await.unwrap_or_else(|error| Repaired {
            differences: Err(error),
            has_audited_host: false,
            has_failed_local_network: false,
        })
    }

    async fn update_conditions(&self, findings: &mut Findings) {
        let checked = self.with_node("cannot read the kernel's state", DataPathState::conditions);
        if let Some(checked) = findings.checks.record(checked.await) {
            findings.checked = checked;
        }
        self.publish_conditions(findings);
    }

    fn publish_conditions(&self, findings: &mut Findings) {
        findings.failures = self.inner.repairs.lasting();
        let code = ConditionCode::NetworkFailed;
        let (failed, mut all): (Vec<_>, Vec<_>) =
            findings.checked.iter().cloned().partition(|condition| condition.code == code);

        let messages = failed.into_iter().map(|condition| condition.message);
        let messages = Vec::from_iter(messages.chain(findings.failures.iter().cloned()));
        all.extend((!messages.is_empty()).then(|| NodeCondition::new(code, summarize(&messages))));
        send_if_changed(&self.inner.conditions, all);
    }
}

/// Managers cut off a long message, so this names as many failures as fit, and counts the rest.
fn summarize(messages: &[String]) -> String {
    let with = |shown: usize| match messages.len() - shown {
        0 => messages.join("; "),
        more => format!("{}; and {more} more in the daemon's log", messages[..shown].join("; ")),
    };
    let mut texts = (2..=messages.len()).rev().map(with);
    texts.find(|text| text.len() <= CONDITION_BYTES_MAX).unwrap_or_else(|| with(1))
}

impl DataPathState {
    /// Returns `true` if the node has containers, or may forward traffic to other nodes' tasks.
    pub(crate) fn is_in_use(&self) -> bool {
        let planner = &self.planner;
        !planner.containers().is_empty()
            || planner.publications().next().is_some()
            || planner.networks().next().is_some()
            || planner.has_encrypted_network()
    }

    /// While its rules were missing, the host may have applied the mesh's MTU to the path to
    /// another node. A real limit is learned again from the next large packet.
    fn forget_path_mtus(&self) -> io::Result<()> {
        let host = self.planner.desired(NamespaceId::Host);
        let nodes = host.and_then(|host| host.elements.get(set::NODES6));
        let Some(nodes) = nodes.filter(|nodes| !nodes.is_empty()) else { return Ok(()) };

        let mut socket = enter(&self.namespace, RouteSocket::open)?;
        let mut addresses = nodes.keys().filter_map(|key| <[u8; 16]>::try_from(&**key).ok());
        addresses.try_for_each(|octets| socket.forget_path_mtu(octets.into()))
    }

    fn audit_targets(&mut self, audit: Audit, round_min: Duration) -> BTreeSet<AuditTarget> {
        match audit {
            Audit::Nothing => BTreeSet::new(),
            Audit::Next => {
                let scopes = self.scopes();
                BTreeSet::from_iter(self.audits.next(&scopes, &self.planner, round_min))
            }
            Audit::Everything => self.all_targets(),
        }
    }
}

/// A round of audits reads the entries for every peer on every network.
fn round_period(networks: &AllPeers) -> Duration {
    let peers: usize = networks.values().map(|network| network.peers.len()).sum();
    let factor = u32::try_from(peers / PEERS_PER_ROUND_PERIOD).unwrap_or(u32::MAX);
    ROUND_PERIOD.saturating_mul(factor).clamp(ROUND_PERIOD, IDLE_AUDIT_PERIOD)
}

/// How soon an outside change is noticed. A burst of changes causes one repair.
const CHECK_PERIOD: Duration = Duration::from_millis(500);
const IDLE_CHECK_PERIOD: Duration = Duration::from_secs(2);
/// The shortest time between two audits of one namespace.
const ROUND_PERIOD: Duration = Duration::from_secs(5);
const PEERS_PER_ROUND_PERIOD: usize = 300;
const IDLE_AUDIT_PERIOD: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    #[test]
    fn failures_that_do_not_fit_are_counted() {
        let failures = ["a", "b", "c"].map(|it| it.repeat(100));
        assert_eq!(super::summarize(&failures[..2]).len(), 202);
        assert!(super::summarize(&failures).ends_with("b; and 1 more in the daemon's log"));
    }
}
