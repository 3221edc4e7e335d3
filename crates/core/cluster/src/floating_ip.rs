//! Decides which node holds a floating IP.
//!
//! A move has two steps: the leader names a successor, and makes it the owner once it holds the
//! address. The successor probes first, so naming one for an owner that is merely suspected does no
//! harm. An address never moves away from a healthy owner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use state::Snapshot;
use types::floating_ip::{
    FloatingClaim, FloatingIp, FloatingOutage, FloatingReport, FloatingState,
};
use types::site::{NO_SITE, is_private};
use types::{ConditionCode, Node, NodeId, NodeRole, NodeState};

/// How long a successor may take to report the result of its probes.
const REPORT_TIMEOUT: Millis = Millis::from_secs(5);
/// How long a node that has failed is passed over.
const RETRY_DELAY: Millis = Millis::from_secs(10);
/// Keeps a failing hook from calling the provider's API for all nodes in quick succession.
const HOOK_PAUSE: Millis = Millis::from_secs(2);

/// What the leader knows from the nodes' sessions.
#[derive(Clone, Debug, Default)]
pub struct FloatingFacts {
    /// Has an entry for each connected node.
    pub reports: BTreeMap<NodeId, Vec<FloatingReport>>,
    /// The nodes that have missed heartbeats.
    pub silent: BTreeSet<NodeId>,
    /// The connected nodes whose configuration turns the HTTP proxy off.
    pub without_proxy: BTreeSet<NodeId>,
}

#[derive(Clone, Copy)]
pub struct FloatingInput<'a> {
    pub view: &'a Snapshot,
    pub facts: &'a FloatingFacts,
    pub leader_raft_id: u64,
    pub has_hook: bool,
    pub now: Timestamp,
    pub monotonic: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FloatingStatus {
    Active,
    /// The address is moving, or its owner is reconnecting.
    Pending,
    Failed(FloatingOutage),
}

#[derive(Clone, Debug)]
pub struct FloatingPlan {
    pub record: FloatingIp,
    pub status: FloatingStatus,
    /// The successor to run the hook for.
    pub hook: Option<FloatingClaim>,
}

/// Decides for one address during one term. A new leader only repeats some attempts.
#[derive(Debug, Default)]
pub struct FloatingDecider {
    /// When and why each node has failed, since the last move.
    failures: BTreeMap<NodeId, (Millis, String)>,
    /// The successor, and when it was named or last had a result.
    awaited: Option<(FloatingClaim, Millis)>,
    /// The successor for which the hook has succeeded.
    routed: Option<FloatingClaim>,
    last_generation: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnerHealth {
    Healthy,
    Suspected,
    Unfit,
}

impl FloatingFacts {
    fn is_reachable(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node) && !self.silent.contains(&node)
    }

    /// A node is only believed about a claim that the leader has given it.
    fn report(&self, ip: &FloatingIp, claim: FloatingClaim) -> Option<&FloatingReport> {
        let mut reports = self.reports.get(&claim.node)?.iter();
        reports.find(|it| it.address == ip.address && it.generation == claim.generation)
    }
}

impl FloatingDecider {
    pub fn decide(&mut self, input: FloatingInput<'_>, mut ip: FloatingIp) -> FloatingPlan {
        // This never changes back, because a later leader that lacks the hook is misconfigured.
        if input.has_hook && !ip.is_routed {
            ip.is_routed = true;
            ip.must_move = true;
            ip.site.clear();
        }

        let hook = self.follow_successor(input, &mut ip);
        follow_site(input.view, &mut ip);
        let health = self.judge_owner(input, &ip);
        if health == OwnerHealth::Healthy && !ip.must_move {
            ip.successor = None;
        } else if ip.successor.is_none() {
            ip.successor = self.choose(input, &ip);
        }
        ip.must_move |= health == OwnerHealth::Unfit && ip.successor.is_some();

        // A drained owner is better than none, but an excluded one has to give the address up.
        let may_keep = |it: &FloatingClaim| {
            input.view.node(it.node).is_some_and(|node| node.spec.accepts_floating_ips())
        };
        if ip.successor.is_none() {
            ip.owner = ip.owner.filter(may_keep);
        }

        FloatingPlan { status: self.status(input.view, input.facts, &ip, health), record: ip, hook }
    }

    pub fn record_hook(&mut self, claim: FloatingClaim, result: Result<(), String>, now: Millis) {
        match result {
            Ok(()) => self.routed = Some(claim),
            Err(reason) => drop(self.failures.insert(claim.node, (now, reason))),
        }
    }

    /// Promotes or drops the successor. Returns it if only the hook is missing.
    fn follow_successor(
        &mut self,
        input: FloatingInput<'_>,
        ip: &mut FloatingIp,
    ) -> Option<FloatingClaim> {
        let claim = ip.successor.take()?;
        let node = input.view.node(claim.node).filter(|node| self.is_available(input, ip, node))?;
        let now = input.monotonic;
        let since = self.awaited.filter(|it| it.0 == claim).map_or(now, |it| it.1);
        let report = input.facts.report(ip, claim);

        let failure = match report.map_or(FloatingState::Probing, |it| it.state) {
            FloatingState::Held if !ip.is_routed || self.routed == Some(claim) => {
                ip.owner = Some(claim);
                ip.must_move = false;
                ip.site = site_of(node, ip);
                self.failures.clear();
                return None;
            }
            state @ (FloatingState::Held | FloatingState::Waiting | FloatingState::Conflict) => {
                self.awaited = Some((claim, now));
                ip.successor = Some(claim);
                return (state == FloatingState::Held).then_some(claim);
            }
            FloatingState::Probing if now.0 < since.0 + REPORT_TIMEOUT.0 => {
                self.awaited = Some((claim, since));
                ip.successor = Some(claim);
                return None;
            }
            FloatingState::Probing => "it did not respond in time",
            FloatingState::Yielded => "another node announces the address",
            FloatingState::Failed => report.map_or("", |it| it.detail.as_str()),
        };
        self.failures.insert(claim.node, (now, failure.to_owned()));
        None
    }

    fn judge_owner(&mut self, input: FloatingInput<'_>, ip: &FloatingIp) -> OwnerHealth {
        let Some(owner) = ip.owner else { return OwnerHealth::Unfit };
        let facts = input.facts;
        match facts.report(ip, owner) {
            Some(report) if report.state == FloatingState::Failed => {
                self.failures.insert(owner.node, (input.monotonic, report.detail.clone()));
                return OwnerHealth::Unfit;
            }
            Some(report) if report.state == FloatingState::Yielded => return OwnerHealth::Unfit,
            _ => {}
        }

        if input.view.node(owner.node).is_none_or(|node| !may_hold(node, ip)) {
            OwnerHealth::Unfit
        } else if facts.is_reachable(owner.node) {
            OwnerHealth::Healthy
        } else if !ip.is_routed {
            OwnerHealth::Suspected
        } else if facts.reports.contains_key(&owner.node) {
            // Probes don't work in a cloud. But a daemon that restarts closes its session, whereas
            // a host that fails leaves it open and silent.
            OwnerHealth::Unfit
        } else {
            OwnerHealth::Healthy
        }
    }

    fn is_available(&self, input: FloatingInput<'_>, ip: &FloatingIp, node: &Node) -> bool {
        let failure = self.failures.get(&node.id);
        is_candidate(node, ip)
            && input.facts.is_reachable(node.id)
            && failure.is_none_or(|(at, _)| at.0 + RETRY_DELAY.0 <= input.monotonic.0)
    }

    fn choose(&mut self, input: FloatingInput<'_>, ip: &FloatingIp) -> Option<FloatingClaim> {
        let mut failures = self.failures.values();
        if ip.is_routed && failures.any(|(at, _)| input.monotonic.0 < at.0 + HOOK_PAUSE.0) {
            return None;
        }

        let available = input.view.nodes().filter(|node| self.is_available(input, ip, node));
        let best = available.min_by_key(|node| {
            let failed_at = self.failures.get(&node.id).map(|(at, _)| *at);
            let lacks_proxy =
                !node.spec.serves_web() || input.facts.without_proxy.contains(&node.id);
            // If the owner is the only manager, nobody is left to replace it.
            let is_manager = node.role == NodeRole::Manager;
            let leads = node.manager.as_ref().is_some_and(|it| it.raft_id == input.leader_raft_id);
            (failed_at, lacks_proxy, is_manager, leads, Reverse(longest_route(node, ip)), node.id)
        });
        let node = best?.id;

        // The time keeps generations rising after a restore, or if an address is added again.
        let seconds = u32::try_from(input.now.0 / 1_000).unwrap_or(0);
        let last = ip.owner.map_or(0, |owner| owner.generation).max(self.last_generation);
        self.last_generation = last.saturating_add(1).max(seconds);
        Some(FloatingClaim { node, generation: self.last_generation })
    }

    fn status(
        &self,
        view: &Snapshot,
        facts: &FloatingFacts,
        ip: &FloatingIp,
        health: OwnerHealth,
    ) -> FloatingStatus {
        let in_state = |claim: Option<FloatingClaim>, state: FloatingState| {
            let claim = claim.filter(|it| facts.is_reachable(it.node))?;
            facts.report(ip, claim).filter(|report| report.state == state)
        };
        let failed = |reason: String, fix: &str| {
            let hint =
                format!("{fix}, or run `shoal swarm update --floating-ip-rm {}`", ip.address);
            FloatingStatus::Failed(FloatingOutage { reason, hint })
        };

        let awaits_hook = ip.is_routed && ip.must_move;
        if in_state(ip.owner, FloatingState::Held).is_some() && !awaits_hook {
            return FloatingStatus::Active;
        }
        let prober = if ip.must_move { ip.successor } else { ip.owner };
        if let Some(report) = in_state(prober, FloatingState::Conflict) {
            let reason = format!("address conflict: it is already in use by {}", report.detail);
            return failed(reason, "remove the address from the host with that MAC address");
        }
        if health != OwnerHealth::Unfit && !ip.must_move {
            return FloatingStatus::Pending;
        }

        let is_first_try = ip.successor.is_some_and(|it| !self.failures.contains_key(&it.node));
        match self.failures.iter().max_by_key(|(_, (at, _))| *at) {
            Some((node, (_, reason))) if ip.is_routed || !is_first_try => {
                let reason = format!("{} cannot take it: {reason}", view.node_name(*node));
                failed(reason, "fix the cause and wait for the next attempt")
            }
            _ if is_first_try => FloatingStatus::Pending,
            _ => {
                let subnet = if ip.is_routed { "" } else { " on its subnet" };
                let site = if ip.site.is_empty() { "" } else { " in its site" };
                let reason = format!("no node{subnet}{site} is available");
                failed(reason, "check for nodes that are down, drained, excluded or not upgraded")
            }
        }
    }
}

/// Returns `true` if a node other than the owner could take the address.
#[must_use]
pub fn has_spare(view: &Snapshot, ip: &FloatingIp) -> bool {
    view.nodes().any(|node| !ip.is_owned_by(node.id) && is_candidate(node, ip))
}

/// A route may lead through a gateway, so the node itself has the last say about the subnet.
#[must_use]
pub fn is_candidate(node: &Node, ip: &FloatingIp) -> bool {
    node.status.state == NodeState::Ready
        && may_hold(node, ip)
        && (ip.is_routed || longest_route(node, ip).is_some())
}

fn may_hold(node: &Node, ip: &FloatingIp) -> bool {
    let is_leaving = node.is_drained() || node.status.has(ConditionCode::ShuttingDown);
    !node.is_lost()
        && !is_leaving
        && node.spec.accepts_floating_ips()
        && (ip.site.is_empty() || ip.site == site_of(node, ip))
}

fn longest_route(node: &Node, ip: &FloatingIp) -> Option<u8> {
    let routes = node.description.data_path.routes.iter();
    routes.filter(|net| net.contains(&ip.address)).map(|net| net.prefix_len()).max()
}

/// Two homes often use the same private subnet, so there a node without a site stands alone.
fn site_of(node: &Node, ip: &FloatingIp) -> String {
    match node.site() {
        Some(site) => site.to_owned(),
        None if ip.is_routed || !is_private(ip.address) => NO_SITE.to_owned(),
        None => format!("{NO_SITE}/{}", node.id),
    }
}

/// If the owner is the last node to leave a site, that site has only been renamed.
fn follow_site(view: &Snapshot, ip: &mut FloatingIp) {
    let Some(owner) = ip.owner.and_then(|owner| view.node(owner.node)) else { return };
    let site = site_of(owner, ip);
    if site != ip.site && !ip.site.is_empty() && !has_spare(view, ip) {
        ip.site = site;
    }
}

#[cfg(test)]
mod tests;
