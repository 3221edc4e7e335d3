//! Filters nodes by readiness, constraints, platform, sandbox, devices and plugins, and explains
//! why nodes were rejected.
//!
//! These filters don't depend on placements, so their result is cached per distinct list. A node is
//! counted under the first filter that it fails.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use state::Snapshot;
use types::sandbox::SandboxNeed;
use types::{
    ImageName, Labels, Node, NodeAttributes, NodeId, Platform, PluginKind, PluginRef, Revision,
    TaskId,
};

use crate::nodes::NodeTable;

/// Nodes that pass the filters which do not depend on placements.
pub(crate) struct AllowedNodes {
    pub nodes: Vec<bool>,
    /// The number of soft constraints that each node fails.
    pub soft_misses: Vec<u8>,
    pub count: usize,
    pub misses: FilterMisses,
}

impl AllowedNodes {
    /// Returns the set without these nodes, or `None` if it has none of them.
    pub(crate) fn without(&self, excluded: &[usize]) -> Option<Self> {
        let removed = excluded.iter().filter(|at| self.nodes[**at]).count();
        (removed > 0).then(|| {
            let mut nodes = self.nodes.clone();
            excluded.iter().for_each(|at| nodes[*at] = false);
            let soft_misses = self.soft_misses.clone();
            Self { nodes, soft_misses, count: self.count - removed, misses: self.misses.clone() }
        })
    }
}

/// The number of nodes that failed each filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FilterMisses {
    pub not_ready: usize,
    pub resources: usize,
    pub constraints: usize,
    pub platform: usize,
    pub sandbox: usize,
    /// Why one of those nodes would reject the container.
    pub sandbox_problem: String,
    pub devices: usize,
    pub plugins: usize,
    /// Says which plugin those nodes lack.
    pub missing_plugin: String,
    pub host_ports: usize,
    pub max_replicas: usize,
    /// A message about the volume that pins the task.
    pub volume: Option<String>,
}

impl FilterMisses {
    /// The message in Swarm's wording.
    pub(crate) fn text(&self) -> String {
        let nodes =
            |count: usize| if count == 1 { "1 node".into() } else { format!("{count} nodes") };
        let parts: Vec<String> = [
            (usize::from(self.volume.is_some()), self.volume.clone().unwrap_or_default()),
            (self.not_ready, format!("{} not available for new tasks", nodes(self.not_ready))),
            (self.resources, format!("insufficient resources on {}", nodes(self.resources))),
            (
                self.constraints,
                format!("scheduling constraints not satisfied on {}", nodes(self.constraints)),
            ),
            (self.platform, format!("unsupported platform on {}", nodes(self.platform))),
            (self.sandbox, format!("{} on {}", self.sandbox_problem, nodes(self.sandbox))),
            (self.devices, format!("missing device on {}", nodes(self.devices))),
            (
                self.plugins,
                format!("missing plugin on {}: {}", nodes(self.plugins), self.missing_plugin),
            ),
            (
                self.host_ports,
                format!("host-mode port already in use on {}", nodes(self.host_ports)),
            ),
            (
                self.max_replicas,
                format!("max replicas per node limit exceed on {}", nodes(self.max_replicas)),
            ),
        ]
        .into_iter()
        .filter_map(|(count, text)| (count > 0).then_some(text))
        .collect();
        match parts.is_empty() {
            true => "no suitable node (the cluster has no nodes)".into(),
            false => format!("no suitable node ({})", parts.join("; ")),
        }
    }
}

/// Constraints, platforms, sandbox, devices and plugins.
type FilterKey = (Vec<String>, Vec<Platform>, SandboxNeed, String, BTreeSet<PluginRef>);

/// Filter results for one plan, by distinct list.
#[derive(Default)]
pub(crate) struct FilterCache {
    allowed: BTreeMap<FilterKey, Rc<AllowedNodes>>,
    /// The last key asked for: most services have no constraints at all.
    plain: Option<Rc<AllowedNodes>>,
    images: BTreeMap<String, Rc<ImagePresence>>,
}

/// Which nodes are known to have an image.
pub(crate) struct ImagePresence {
    pub has: Vec<bool>,
    /// All have it, or none: the image makes no difference.
    pub uniform: bool,
}

impl FilterCache {
    pub(crate) fn allowed_nodes(
        &mut self,
        view: &Snapshot,
        nodes: &NodeTable<'_>,
        revision: &Revision,
        pairs: &[(TaskId, NodeId)],
    ) -> Rc<AllowedNodes> {
        let placement = &revision.spec.placement;
        let devices = &revision.spec.container.host.device_requests;
        let plugins = required_plugins(view, revision);
        let sandbox = revision.spec.container.sandbox_need();
        let compute =
            || Rc::new(compute(nodes, revision, &plugins, &ServicePlacements { view, pairs }));
        // The result of these constraints changes with every placement.
        if revision.depends_on_other_services() {
            return compute();
        }
        if placement.constraints.is_empty()
            && placement.platforms.is_empty()
            && sandbox == SandboxNeed::default()
            && devices.is_empty()
            && plugins.is_empty()
        {
            return Rc::clone(self.plain.get_or_insert_with(compute));
        }
        let devices = if devices.is_empty() { String::new() } else { format!("{devices:?}") };
        let key = (
            placement.constraints.clone(),
            placement.platforms.clone(),
            sandbox,
            devices,
            plugins.clone(),
        );
        Rc::clone(self.allowed.entry(key).or_insert_with(compute))
    }

    /// Nodes that are known to have the image.
    pub(crate) fn with_image(&mut self, nodes: &NodeTable<'_>, image: &str) -> Rc<ImagePresence> {
        if let Some(known) = self.images.get(image) {
            return Rc::clone(known);
        }
        let wanted = reported_form(image);
        let has = |c: &crate::nodes::Candidate<'_>| {
            c.node.description.images.binary_search(&wanted).is_ok()
        };
        let has: Vec<bool> = nodes.list.iter().map(has).collect();
        let uniform = has.iter().all(|has| *has) || !has.iter().any(|has| *has);
        let known = Rc::new(ImagePresence { has, uniform });
        self.images.insert(image.to_owned(), Rc::clone(&known));
        known
    }
}

/// Returns the plugins of a task's volumes, log driver and networks.
fn required_plugins(view: &Snapshot, revision: &Revision) -> BTreeSet<PluginRef> {
    let mut plugins = revision.spec_with_defaults().required_plugins();
    let networks = revision.spec.networks.iter().filter_map(|item| view.network(item.network()?));
    let drivers = networks.filter_map(|network| network.spec.plugins.driver_plugin());
    plugins.extend(drivers.map(|name| PluginRef { kind: PluginKind::Network, name: name.into() }));
    plugins
}

fn describe_missing(plugin: &PluginRef, nodes: &NodeTable<'_>) -> String {
    let is_anywhere = nodes.list.iter().any(|it| plugin.is_among(&it.node.description.plugins));
    let subject = if is_anywhere { "only other nodes have" } else { "no node has" };
    format!("{subject} the {} plugin {}", plugin.kind.name(), plugin.name)
}

fn compute(
    nodes: &NodeTable<'_>,
    revision: &Revision,
    plugins: &BTreeSet<PluginRef>,
    services: &ServicePlacements<'_>,
) -> AllowedNodes {
    let count = nodes.list.len();
    let mut allowed = AllowedNodes {
        nodes: vec![false; count],
        soft_misses: vec![0; count],
        count: 0,
        misses: FilterMisses::default(),
    };
    let requests = &revision.spec.container.host.device_requests;
    let sandbox = revision.spec.container.sandbox_need();
    for (at, candidate) in nodes.list.iter().enumerate() {
        let place = NodeContext { node: candidate.node, services };
        let devices = || candidate.node.description.devices.iter().map(String::as_str);
        if !candidate.ready {
            allowed.misses.not_ready += 1;
        } else if !revision.hard_constraints().all(|constraint| constraint.matches(&place)) {
            allowed.misses.constraints += 1;
        } else if !revision.supports_platform(candidate.node) {
            allowed.misses.platform += 1;
        } else if let Some(problem) = sandbox.problem_on(&candidate.node.description) {
            allowed.misses.sandbox_problem = problem;
            allowed.misses.sandbox += 1;
        } else if !requests.iter().all(|request| request.resolve(devices()).is_ok()) {
            allowed.misses.devices += 1;
        } else if let Some(plugin) =
            plugins.iter().find(|it| !it.is_among(&candidate.node.description.plugins))
        {
            if allowed.misses.plugins == 0 {
                allowed.misses.missing_plugin = describe_missing(plugin, nodes);
            }
            allowed.misses.plugins += 1;
        } else {
            let unmet = revision.soft_constraints().filter(|soft| !soft.matches(&place)).count();
            allowed.soft_misses[at] = u8::try_from(unmet).unwrap_or(u8::MAX).min(SOFT_MISSES_MAX);
            allowed.nodes[at] = true;
            allowed.count += 1;
        }
    }
    allowed
}

/// More failed soft constraints don't lower a node's rank further.
const SOFT_MISSES_MAX: u8 = 15;

/// Placement of services on nodes, including the tasks that this plan has placed so far.
struct ServicePlacements<'a> {
    view: &'a Snapshot,
    pairs: &'a [(TaskId, NodeId)],
}

/// A node with its neighbours, as constraints see it.
struct NodeContext<'a> {
    node: &'a Node,
    services: &'a ServicePlacements<'a>,
}

impl NodeAttributes for NodeContext<'_> {
    fn id_text(&self) -> String {
        self.node.id_text()
    }
    fn hostname(&self) -> &str {
        NodeAttributes::hostname(self.node)
    }
    fn role_name(&self) -> &str {
        self.node.role_name()
    }
    fn address(&self) -> &str {
        self.node.address()
    }
    fn os(&self) -> &str {
        self.node.os()
    }
    fn architecture(&self) -> &str {
        self.node.architecture()
    }
    fn node_labels(&self) -> &Labels {
        self.node.node_labels()
    }
    fn engine_labels(&self) -> &Labels {
        self.node.engine_labels()
    }
    fn runs_service(&self, service: &str) -> Option<bool> {
        let ServicePlacements { view, pairs } = self.services;
        let Some(service) = view.service_by_name(service) else { return Some(false) };
        let own = |(task, node): &(TaskId, NodeId)| {
            *node == self.node.id && view.task(*task).is_some_and(|task| task.service == service.id)
        };
        let known = view.placed(service.id).any(|(node, _)| node == self.node.id);
        Some(known || pairs.iter().any(own))
    }
}

/// The form in which nodes report images. An image ID is left unchanged.
fn reported_form(image: &str) -> String {
    ImageName::parse(image).map_or_else(|_| image.to_owned(), |name| name.to_string())
}
