//! Explains why a service can't be reached everywhere: a host process has its port, a path
//! between nodes is broken, or its requests fail in the HTTP proxy.
//!
//! These reasons are derived from current node reports and never stored, so they disappear with
//! their cause.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use base::Timestamp;
use state::{ChangeAuthor, SetAsideReasons, Snapshot};
use types::labels::REQUEST_ALERTS;
use types::web::FailedRequests;
use types::{
    BadPath, BrokenPath, ConditionCode, Network, NetworkId, Node, NodeId, PortBinding,
    PortProtocol, PortSpec, PublishMode, ReasonCode, Service, ServiceId, ServiceReason, Task,
};

use crate::broken_paths::PathGroups;
use crate::network_check::{affects, describe_problem, is_down, is_member};

/// A port of a node.
type NodePort<'a> = (&'a Arc<Node>, &'a PortBinding);

/// A bad path of `node` that affects a service on one of its networks.
struct PathEffect<'a> {
    network: &'a Network,
    node: NodeId,
    bad: &'a BadPath,
    /// How many of the service's tasks are on the node, and on its peer.
    tasks: [usize; 2],
}

/// The port conflicts and broken paths that are known in the cluster.
pub struct ReachabilityProblems<'a> {
    view: &'a Snapshot,
    /// Ports that host processes have bound, and on which nodes.
    taken: BTreeMap<(PortProtocol, u16), Vec<NodePort<'a>>>,
    /// Bad paths that each node reports.
    bad: BTreeMap<NodeId, Vec<BadPath>>,
    /// The failed requests of each service, and the nodes whose proxies report them.
    failed: BTreeMap<ServiceId, BTreeMap<NodeId, FailedRequests>>,
    /// Unless it was given, it is derived when the first service with routes is asked about.
    web: std::sync::OnceLock<web::WebPlan>,
    set_aside: SetAsideReasons<'a>,
}

impl<'a> ReachabilityProblems<'a> {
    #[must_use]
    pub fn new(view: &'a Snapshot, bad: BTreeMap<NodeId, Vec<BadPath>>) -> Self {
        let mut taken: BTreeMap<_, Vec<NodePort<'_>>> = BTreeMap::new();
        for node in view.nodes_with_conditions().filter(|node| !node.is_lost()) {
            let conditions = node.status.conditions.iter();
            for condition in conditions.filter(|item| item.code == ConditionCode::PortTaken) {
                for binding in &condition.ports {
                    let key = (binding.protocol, binding.port);
                    taken.entry(key).or_default().push((node, binding));
                }
            }
        }
        let set_aside = SetAsideReasons::blocking_updates(view);
        Self { view, taken, bad, failed: BTreeMap::new(), web: Default::default(), set_aside }
    }

    /// Uses a plan that has already been derived for the same state.
    #[must_use]
    pub fn with_web_plan(self, plan: Option<web::WebPlan>) -> Self {
        Self { web: plan.map(Into::into).unwrap_or_default(), ..self }
    }

    /// Adds what the nodes' HTTP proxies report.
    #[must_use]
    pub fn with_failed_requests(mut self, reports: BTreeMap<NodeId, Vec<FailedRequests>>) -> Self {
        for (node, all) in reports.into_iter().filter(|(node, _)| !is_down(self.view, *node)) {
            for failed in all {
                self.failed.entry(failed.service).or_default().insert(node, failed);
            }
        }
        self
    }

    /// The reasons to show in addition to those stored on the service.
    #[must_use]
    pub fn reasons(&self, service: &Service) -> Vec<ServiceReason> {
        let set_aside = self.set_aside.of_service(service.id);
        let set_aside = set_aside.map(|message| reason(ReasonCode::SetAside, message, 0));
        set_aside.into_iter().chain(self.reachability_reasons(service)).collect()
    }

    /// Like [`Self::reasons`], without internal errors, which are a problem of their own.
    #[must_use]
    pub fn reachability_reasons(&self, service: &Service) -> Vec<ServiceReason> {
        let network = self.ports(service).into_iter().chain(self.paths(service));
        network.chain(self.routes(service)).chain(self.followed_tag(service)).collect()
    }

    fn routes(&self, service: &Service) -> Vec<ServiceReason> {
        if !service.spec.uses_proxy(self.view.label_dialect()) {
            return Vec::new();
        }
        let plan = self.web.get_or_init(|| web::WebPlan::new(self.view));
        let problems = plan.problems(self.view, service.id);
        let mut reasons =
            Vec::from_iter(problems.into_iter().map(|it| reason(it.code, it.message, 0)));
        for port in [types::web::HTTP_PORT, types::web::HTTPS_PORT] {
            let publisher = self.view.mesh_port(PortProtocol::Tcp, port);
            let nodes = self.taken.get(&(PortProtocol::Tcp, port));
            let message = match (publisher.and_then(|id| self.view.service(id)), nodes) {
                (Some(other), _) => format!("service {} publishes it", other.spec.name),
                (None, Some(nodes)) => {
                    let names = nodes.iter().map(|(node, _)| node.hostname().to_owned());
                    format!("a host process is using it on {}", shortened(names, ", "))
                }
                (None, None) => continue,
            };
            let message = format!("the proxy cannot listen on port {port}: {message}");
            reasons.push(reason(ReasonCode::PortTaken, message, nodes.map_or(0, Vec::len)));
        }
        reasons.extend(self.silent_port(service));
        reasons.extend(self.failing_requests(service));
        reasons
    }

    fn silent_port(&self, service: &Service) -> Option<ServiceReason> {
        if self.view.count_tasks(service.id, state::TaskClass::Unsettled) == 0 {
            return None;
        }
        let silent = || self.active(service).filter(|task| self.view.is_silent(task));
        let message = format!(
            "a task {}: check the route's port, and that the process listens on 0.0.0.0",
            silent().next()?.status.message.as_deref()?
        );
        Some(reason(ReasonCode::NotListening, message, silent().count()))
    }

    fn failing_requests(&self, service: &Service) -> Option<ServiceReason> {
        if service.spec.labels.get(REQUEST_ALERTS).is_some_and(|value| value == "false") {
            return None;
        }

        let reports = self.failed.get(&service.id)?;
        let total = reports.values().copied().reduce(FailedRequests::merge);
        let outcome = match total.filter(FailedRequests::is_persistent)?.status {
            Some(..500) => "get responses that break off".to_owned(),
            Some(status) => format!("keep failing with status {status}"),
            None => "get no response before their clients give up".to_owned(),
        };

        let nodes = reports.keys().filter_map(|id| self.view.node(*id));
        let names: BTreeSet<_> = nodes.map(|node| node.hostname().to_owned()).collect();
        let names = shortened(names.into_iter(), ", ");
        let message = format!("HTTP requests through {names} {outcome}");
        Some(reason(ReasonCode::RequestsFailing, message, 0))
    }

    fn followed_tag(&self, service: &Service) -> Option<ServiceReason> {
        service.spec.labels.get(types::labels::FOLLOW_TAG)?;
        let record = self.view.followed_tag(service.id)?;
        if record.rejected.contains(&record.digest) && record.error.is_empty() {
            let digest = &record.digest;
            let message = format!("the image's tag points to {digest}, which was rolled back");
            return Some(reason(ReasonCode::TagRolledBack, message, 0));
        }
        let message = format!("cannot check the image's tag: {}", record.error);
        (!record.error.is_empty()).then(|| reason(ReasonCode::TagCheckFailed, message, 0))
    }

    fn ports(&self, service: &Service) -> Option<ServiceReason> {
        if self.taken.is_empty() {
            return None;
        }
        let given = service.endpoint.as_deref();
        let ports = given.map_or_else(|| service.spec.ports(), |given| &given.ports);
        let mut texts = Vec::new();
        let mut all = BTreeSet::new();
        for port in ports {
            let nodes = self.conflicting_nodes(service, port);
            if nodes.is_empty() {
                continue;
            }
            let number = port.published;
            let protocol = port.protocol.name();
            let names = shortened(nodes.iter().map(|node| node.hostname().to_owned()), ", ");
            texts.push(format!("{number}/{protocol} on {names}"));
            all.extend(nodes.iter().map(|node| node.id));
        }
        let message = format!(
            "not published on nodes where a host process is using the port: {}",
            shortened(texts.iter().cloned(), "; ")
        );
        (!texts.is_empty()).then(|| reason(ReasonCode::PortTaken, message, all.len()))
    }

    /// The nodes where a host process has bound this port. For a mesh port, every node counts.
    fn conflicting_nodes(&self, service: &Service, port: &PortSpec) -> Vec<&'a Arc<Node>> {
        let found = self.taken.get(&(port.protocol, port.published));
        let mut nodes: Vec<&Arc<Node>> = Vec::new();
        for (node, binding) in found.into_iter().flatten() {
            let concerns = is_bound_to(port, binding)
                && (port.mode == PublishMode::Ingress || self.runs_on(service, node.id));
            if concerns && nodes.last().is_none_or(|last| last.id != node.id) {
                nodes.push(node);
            }
        }
        nodes
    }

    fn runs_on(&self, service: &Service, node: NodeId) -> bool {
        self.view.placed(service.id).any(|(id, _)| id == node)
    }

    fn active(&self, service: &Service) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        self.view.tasks_of_service(service.id).filter(|task| task.is_active())
    }

    /// The bad paths from or to the service's tasks.
    fn path_effects(&self, service: &Service) -> Vec<PathEffect<'_>> {
        if self.bad.is_empty() {
            return Vec::new();
        }

        let mut places: BTreeMap<NetworkId, BTreeMap<NodeId, usize>> = BTreeMap::new();
        for task in self.active(service) {
            let Some(node) = task.node else { continue };
            for attached in task.held_network() {
                *places.entry(attached.network).or_default().entry(node).or_default() += 1;
            }
        }

        let mut effects = Vec::new();
        for (network, tasks) in places {
            let Some(network) = self.view.network(network) else { continue };
            for (&node, bad) in &self.bad {
                for bad in bad {
                    let tasks = [node, bad.node].map(|end| tasks.get(&end).copied().unwrap_or(0));
                    if tasks != [0, 0]
                        && is_member(self.view, network, node)
                        && affects(self.view, node, bad, network)
                    {
                        effects.push(PathEffect { network, node, bad, tasks });
                    }
                }
            }
        }
        effects
    }

    fn paths(&self, service: &Service) -> Option<ServiceReason> {
        let mut texts = BTreeSet::new();
        let mut ends = BTreeMap::new();
        for PathEffect { network, node, bad, tasks } in self.path_effects(service) {
            texts.extend(self.describe_path(network, node, bad));
            ends.extend([(network.id, node), (network.id, bad.node)].into_iter().zip(tasks));
        }

        let message =
            format!("not reachable from every node: {}", shortened(texts.iter().cloned(), "; "));
        (!texts.is_empty()).then(|| reason(ReasonCode::BadPath, message, ends.values().sum()))
    }

    #[must_use]
    pub fn has_bad_path(&self, service: &Service) -> bool {
        !self.path_effects(service).is_empty()
    }

    /// The nodes' bad paths, grouped by their cause.
    #[must_use]
    pub fn broken_paths(&self) -> Vec<BrokenPath> {
        let mut groups = PathGroups::new(self.view, &self.bad);
        for service in self.view.services().filter(|service| !service.spec.is_one_off()) {
            for effect in self.path_effects(service) {
                groups.add_service(effect.node, effect.bad, service.id);
            }
        }
        groups.describe()
    }

    /// Gives the same text from both ends of the path.
    fn describe_path(&self, network: &Network, node: NodeId, bad: &BadPath) -> Option<String> {
        let mut names = [node, bad.node].map(|id| Some(self.view.node(id)?.hostname()));
        names.sort_unstable();
        let [Some(item), Some(other)] = names else { return None };
        let network = &network.spec.name;
        Some(format!("{item} - {other} ({network}): {}", describe_problem(bad.problem)))
    }
}

fn reason(code: ReasonCode, message: String, count: usize) -> ServiceReason {
    ServiceReason {
        decider: ChangeAuthor::Dispatch.name().into(),
        code,
        message,
        count: count as u64,
        since: Timestamp::default(),
    }
}

/// Only the node itself knows an interface's addresses.
fn is_bound_to(port: &PortSpec, binding: &PortBinding) -> bool {
    let wanted = port.host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let wanted = wanted.filter(|address| !address.is_unspecified());
    match (wanted, binding.address) {
        (Some(wanted), bound) => bound == Some(wanted),
        (None, bound) => bound.is_some() == is_interface(&port.host),
    }
}

/// `true` if `host` is neither empty nor an address.
fn is_interface(host: &str) -> bool {
    !host.is_empty() && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
}

pub(crate) fn shortened(all: impl ExactSizeIterator<Item = String>, between: &str) -> String {
    let count = all.len();
    let mut shown: Vec<String> = all.take(SHOWN_MAX).collect();
    if count > SHOWN_MAX {
        shown.push(format!("and {} more", count - SHOWN_MAX));
    }
    shown.join(between)
}

/// Ports, nodes or paths that a reason names.
const SHOWN_MAX: usize = 4;
