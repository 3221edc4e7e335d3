//! The leader's loop for floating IPs, which stores the decisions of `cluster::floating_ip` and
//! runs the hook. The nodes get their orders from the stored records, with their directives.

mod running_hooks;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use cluster::floating_ip::{
    FloatingDecider, FloatingInput, FloatingPlan, FloatingStatus, has_spare,
};
use docker_api::object::{FloatingIpInfo, FloatingIpState};
use interfaces::store::Store;
use interfaces::{Clock, EventFilter};
use state::{Change, ChangeAuthor, Snapshot, StoredObject};
use tokio::process::Command;
use tokio::time::sleep;
use types::floating_ip::{FLAG, FloatingIp, FloatingOutage};
use types::{ClusterSpec, Fault, NodeId};

use self::running_hooks::RunningHooks;
use super::ClusterApi;

/// How often timeouts are checked.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// A burst of changes leads to one decision.
const GATHER_PERIOD: Duration = Duration::from_millis(20);
const HOOK_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) type FloatingStatuses = BTreeMap<IpAddr, FloatingStatus>;
type Deciders = BTreeMap<IpAddr, FloatingDecider>;

impl ClusterApi {
    /// Assigns the floating IPs whenever this manager leads. Returns when the store has stopped.
    pub async fn assign_floating_ips(&self, hook: Option<&Path>) {
        let lead = move || {
            let restarts = self.restarts("floating-ips", StoredObject::Cluster);
            restarts.run(move || self.lead_floating_ips(hook))
        };
        self.while_leading(lead).await;
    }

    async fn lead_floating_ips(&self, hook: Option<&Path>) {
        let mut deciders = Deciders::new();
        let mut changes = self.watch();
        let mut facts = self.dispatcher.floating.subscribe();
        let mut hooks = RunningHooks::default();
        loop {
            self.record_floating_hooks(&mut hooks, &mut deciders);
            let view = self.snapshot();
            let plans = self.decide_floating_ips(&view, &mut deciders, &hooks, hook.is_some());
            let statuses = plans.iter().map(|plan| (plan.record.address, plan.status.clone()));
            let statuses: FloatingStatuses = statuses.collect();

            if let Err(fault) = hooks.during(self.store_floating_ips(&view, &plans)).await {
                tracing::warn!(%fault, "cannot store the owners of the floating IPs");
                hooks.during(sleep(CHECK_PERIOD)).await;
                continue;
            }
            self.floating.send_replace(statuses);
            self.start_floating_hooks(hook, &plans, &mut hooks);

            drop(view);
            let concerns: EventFilter = match plans.is_empty() {
                true => |event| *event == state::StateEvent::Cluster,
                false => |_| true,
            };
            tokio::select! {
                biased;
                () = changes.wait_for(concerns) => {}
                Some(()) = hooks.any_finished() => {}
                Ok(()) = facts.changed(), if !plans.is_empty() => {}
                () = sleep(CHECK_PERIOD), if !plans.is_empty() => {}
            }
            hooks.during(sleep(GATHER_PERIOD)).await;
        }
    }

    fn decide_floating_ips(
        &self,
        view: &Snapshot,
        deciders: &mut Deciders,
        hooks: &RunningHooks<'_>,
        has_hook: bool,
    ) -> Vec<FloatingPlan> {
        let cluster = view.cluster().filter(|_| !view.is_rehearsal());
        let addresses = cluster.map(|it| it.spec.floating_ips()).unwrap_or_default();
        deciders.retain(|address, _| addresses.contains(address));

        let facts = self.dispatcher.floating.borrow();
        let input = FloatingInput {
            view,
            facts: &facts,
            leader_raft_id: self.store.raft_id(),
            has_hook,
            now: self.now(),
            monotonic: self.clock.monotonic(),
        };
        let decide = |address| match hooks.status(address) {
            // The successor must not change while the provider may be routing the address to it.
            Some(status) => FloatingPlan { record: record(view, address), status, hook: None },
            None => deciders.entry(address).or_default().decide(input, record(view, address)),
        };
        addresses.into_iter().map(decide).collect()
    }

    async fn store_floating_ips(
        &self,
        view: &Snapshot,
        plans: &[FloatingPlan],
    ) -> Result<(), Fault> {
        let all: Vec<FloatingIp> = plans.iter().map(|plan| plan.record.clone()).collect();
        if all == records(view) {
            return Ok(());
        }

        for ip in &all {
            if let Some(owner) = ip.owner
                && ip.owner != record(view, ip.address).owner
            {
                let address = ip.address;
                tracing::info!(%address, node.id = %owner.node, "a floating IP has a new owner");
            }
        }
        self.store_changes(ChangeAuthor::Cluster, "", vec![Change::SetFloatingIps(all)])
            .await
            .map(drop)
    }

    fn start_floating_hooks<'a>(
        &'a self,
        hook: Option<&'a Path>,
        plans: &[FloatingPlan],
        hooks: &mut RunningHooks<'a>,
    ) {
        for plan in plans {
            let Some(claim) = plan.hook else { continue };
            let address = plan.record.address;
            let run = async move {
                (address, claim, self.run_floating_hook(hook, address, claim.node).await)
            };
            hooks.start(address, plan.status.clone(), Box::pin(run));
        }
    }

    fn record_floating_hooks(&self, hooks: &mut RunningHooks<'_>, deciders: &mut Deciders) {
        for (address, claim, result) in hooks.take_finished() {
            if let Err(error) = &result {
                tracing::warn!(%address, %error, "cannot route a floating IP");
            }
            deciders.entry(address).or_default().record_hook(claim, result, self.clock.monotonic());
        }
    }

    /// The error is a message for the user.
    async fn run_floating_hook(
        &self,
        hook: Option<&Path>,
        address: IpAddr,
        node: NodeId,
    ) -> Result<(), String> {
        let hook = hook.ok_or("floating_ip_hook is missing from the leader's configuration")?;
        // A leader that has been deposed must not undo its successor's work.
        self.store.read_barrier().await.map_err(|_| "the leader has no quorum")?;

        let mut command = Command::new(hook);
        command.arg(address.to_string()).arg(self.snapshot().node_name(node));
        command.env("SHOAL_NODE_ID", node.to_string());
        let result = crate::hook::run(command, HOOK_TIMEOUT).await;
        result.map_err(|error| format!("floating_ip_hook {} failed: {error}", hook.display()))
    }

    pub(super) fn floating_outages(&self) -> BTreeMap<IpAddr, FloatingOutage> {
        let statuses = self.floating.borrow();
        let outages = statuses.iter().filter_map(|(address, status)| match status {
            FloatingStatus::Failed(outage) => Some((*address, outage.clone())),
            FloatingStatus::Active | FloatingStatus::Pending => None,
        });
        outages.collect()
    }

    /// Describes the floating IPs, including removed ones that a node still holds.
    #[must_use]
    pub fn floating_ips(&self, view: &Snapshot) -> Vec<FloatingIpInfo> {
        let wanted = view.cluster().map(|it| it.spec.floating_ips()).unwrap_or_default();
        let mut all: Vec<_> = wanted.iter().map(|it| self.floating_ip(view, *it)).collect();

        let facts = self.dispatcher.floating.borrow();
        for (node, reports) in &facts.reports {
            let removed = reports.iter().filter(|report| !wanted.contains(&report.address));
            all.extend(removed.map(|report| FloatingIpInfo {
                address: report.address.to_string(),
                state: FloatingIpState::Releasing,
                node: view.node_name(*node),
                ..FloatingIpInfo::default()
            }));
        }
        all
    }

    fn floating_ip(&self, view: &Snapshot, address: IpAddr) -> FloatingIpInfo {
        let ip = record(view, address);
        let info = FloatingIpInfo {
            address: address.to_string(),
            node: ip.owner.map(|owner| view.node_name(owner.node)).unwrap_or_default(),
            can_move: has_spare(view, &ip),
            ..FloatingIpInfo::default()
        };

        let status = self.floating.borrow().get(&address).cloned();
        match status.filter(|_| self.is_leader()) {
            Some(FloatingStatus::Active) if ip.owner.is_some() => {
                FloatingIpInfo { state: FloatingIpState::Active, ..info }
            }
            Some(FloatingStatus::Failed(FloatingOutage { reason, hint })) => {
                FloatingIpInfo { state: FloatingIpState::Failed, reason, hint, ..info }
            }
            _ => info,
        }
    }
}

fn records(view: &Snapshot) -> &[FloatingIp] {
    view.cluster().map(|cluster| cluster.floating_ips.as_slice()).unwrap_or_default()
}

fn record(view: &Snapshot, address: IpAddr) -> FloatingIp {
    let known = records(view).iter().find(|ip| ip.address == address);
    known.cloned().unwrap_or_else(|| FloatingIp::new(address))
}

pub(super) fn owned_by(view: &Snapshot, node: NodeId) -> Vec<String> {
    let owned = records(view).iter().filter(|ip| ip.is_owned_by(node));
    owned.map(|ip| ip.address.to_string()).collect()
}

/// Rejects a node's own address, which probes would find free whenever that node is down.
pub(super) fn check_new_addresses(
    view: &Snapshot,
    old: &ClusterSpec,
    new: &ClusterSpec,
) -> Result<(), Fault> {
    for address in &new.floating_ips() - &old.floating_ips() {
        if view.is_rehearsal() {
            return Err(Fault::invalid(FLAG, "a rehearsal cannot hold floating IPs"));
        }
        if let Some(node) =
            view.nodes().find(|it| it.description.data_path.address == Some(address))
        {
            let name = node.hostname();
            let message = format!("{address} is the address of node {name}: use a free address");
            return Err(Fault::invalid(FLAG, message));
        }
    }
    Ok(())
}
