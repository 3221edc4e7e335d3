//! Refuses a service whose ports would be more open than its user means, or open to nobody.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use docker_api::{ApiRequest, ApiResult, percent_encode};
use futures::StreamExt;
use manager::ClusterRequest;
use node_network::FirewallQuery;
use state::Snapshot;
use types::labels::{HTTP_CLIENTS, IMPORT_PORTS, PORT_ALLOW};
use types::limits::{MESH_PORT_MAX, MESH_PORT_MIN};
use types::port_access::{self, ANYONE, Audience, ClosedPort, PRIVATE_SOURCES, is_list_label};
use types::{
    Constraint, ErrorCode, Fault, Feature, NetworkId, Node, NodeId, PortSpec, PublishMode, Service,
    ServiceSpec,
};

use super::node_queries::ask_nodes;

/// For a range of thousands, the first ports say enough.
const PORTS_ASKED_MAX: usize = 64;
const NODES_NAMED_MAX: usize = 4;

/// For each node that has responded, how to open those ports that its firewall closes.
type Responses = BTreeMap<NodeId, Vec<Option<ClosedPort>>>;

/// Checks what a new spec changes about its ports, and returns warnings.
pub(crate) async fn check(
    cluster: &ClusterRequest,
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<Vec<String>, Fault> {
    let view = &cluster.view;
    let known = old.into_iter().flat_map(|old| old.spec.ports());
    let known = BTreeSet::from_iter(known.map(|port| (port.key(), &port.host)));
    let is_new = |port: &&PortSpec| !known.contains(&(port.key(), &port.host));

    let mut warnings = Vec::new();
    let has_new_list = lists(spec).any(|list| old.is_none_or(|old| !has_label(&old.spec, list)));
    let has_moved = spec.ports().iter().any(|port| is_new(&port)) || is_on_host_network(spec);
    if let Some(list) = spec.labels.get(PORT_ALLOW)
        && old.is_some_and(|old| old.spec.labels.get(PORT_ALLOW) != Some(list))
        && let Some(port) = spec.ports().iter().find(|it| spec.list_of(it) != Some(list))
    {
        let number = port.published;
        warnings.push(format!(
            "{} keeps its own list, in a label such as {PORT_ALLOW}.{number}",
            port.key()
        ));
    }
    if has_new_list || has_moved && lists(spec).next().is_some() {
        warnings.extend(check_lists(view, old, spec)?);
    }

    // An import takes a service as it runs in Swarm.
    let is_imported = old.is_some_and(|old| old.spec.labels.contains_key(IMPORT_PORTS));
    let is_unlisted = |port: &&PortSpec| follows_firewall(view, spec, port);
    let had_list = |port: &&PortSpec| old.is_some_and(|old| old.spec.list_of(port).is_some());
    let changed = spec.ports().iter().filter(|it| is_new(it) || had_list(it) && is_unlisted(it));
    let changed = Vec::from_iter(changed.filter(|_| !is_imported && !is_on_host_network(spec)));
    let following = spec.ports().iter().filter(is_unlisted).filter(|_| !is_on_host_network(spec));
    // A port that stops being private is new to everybody else.
    let is_opened = |port: &&PortSpec| {
        old.is_some_and(|old| view.is_beside_private_site(&old.spec, port))
            && !view.is_beside_private_site(spec, port)
    };
    let opened = changed.iter().copied().filter(is_unlisted).chain(following.filter(is_opened));
    check_own_site(view, spec, &Vec::from_iter(opened))?;
    let is_closed = |port: &PortSpec| {
        is_unlisted(&port)
            && view.is_beside_private_site(spec, port)
            && old.is_some_and(|old| !view.is_beside_private_site(&old.spec, port))
    };
    if spec.host_ports().any(is_closed) {
        check_no_older_task(view, old, "the private site's audience")?;
    }
    warnings.extend(view.privacy_warning(old.map(|old| &*old.spec), spec));
    if let Some(old) = old.filter(|old| old.spec.labels != spec.labels) {
        // A port that is already open stays so when its site gets a login.
        let open = Vec::from_iter(spec.ports().iter().filter(|port| spec.list_of(port).is_none()));
        let was_fine = check_own_site(view, &old.spec, &open).is_ok();
        let bypass = check_own_site(view, spec, &open).err().filter(|_| was_fine);
        warnings.extend(bypass.map(|fault| format!("{}: {}", fault.message, fault.hint)));
    }
    warnings.extend(check_firewalls(cluster, spec, &changed).await?);
    Ok(warnings)
}

fn follows_firewall(view: &Snapshot, spec: &ServiceSpec, port: &PortSpec) -> bool {
    spec.list_of(port).is_none() && !view.is_port_exempt(&spec.name, port.key())
}

fn lists(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    spec.labels.iter().filter(|(key, _)| is_list_label(key))
}

fn has_label(spec: &ServiceSpec, (key, value): (&String, &String)) -> bool {
    spec.labels.get(key) == Some(value)
}

fn is_on_host_network(spec: &ServiceSpec) -> bool {
    let names = ["host".to_owned(), NetworkId::HOST.for_clients(), NetworkId::HOST.to_string()];
    spec.task.networks.iter().any(|network| names.contains(&network.target))
}

fn check_lists(
    view: &Snapshot,
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<Option<String>, Fault> {
    let refuse = |message: &str, hint: &str| Err(Fault::invalid(PORT_ALLOW, message).hint(hint));
    if !view.supports(Feature::PortAccess) {
        return refuse("needs all managers to be upgraded", "run `shoal swarm upgrade` first");
    }
    if is_on_host_network(spec) {
        let hint = "publish the ports in host mode instead, or use the host's firewall";
        return refuse("can't apply to a service on the host's network", hint);
    }
    let published = Vec::from_iter(spec.ports().iter().map(|port| port.published));
    port_access::check_lists(&spec.labels, &published)?;

    let restricts = |port: &PortSpec| spec.list_of(port).is_some_and(|list| list != ANYONE);
    if spec.host_ports().any(restricts) {
        check_no_older_task(view, old, PORT_ALLOW)?;
    }

    let older = Vec::from_iter(view.nodes().filter(is_older).map(|node| node.id));
    Ok((!older.is_empty() && spec.ports().iter().any(restricts)).then(|| {
        format!("a port with a list stays closed on {}, until the upgrade", names(view, &older))
    }))
}

fn is_older(node: &&Arc<Node>) -> bool {
    !node.supports(Feature::PortAccess)
}

/// A node of release 0.5 would leave the host-mode ports of a running task open.
fn check_no_older_task(view: &Snapshot, old: Option<&Service>, field: &str) -> Result<(), Fault> {
    let tasks = old.into_iter().flat_map(|old| view.tasks_of_service(old.id));
    let mut nodes = tasks.filter(|task| task.is_active()).filter_map(|task| view.node_of(task));
    let Some(node) = nodes.find(is_older) else { return Ok(()) };
    let message = format!("can't apply to the task on {}, which runs 0.5", node.hostname());
    Err(Fault::invalid(field, message).hint("upgrade or drain that node first"))
}

/// For example, `8080:80` would let anyone around the password of a site that leads to port 80.
fn check_own_site(view: &Snapshot, spec: &ServiceSpec, ports: &[&PortSpec]) -> Result<(), Fault> {
    let dialect = view.label_dialect();
    if ports.is_empty() || !spec.uses_proxy(dialect) {
        return Ok(());
    }

    let web = spec.web(dialect).unwrap_or_default();
    let needs_certificate = spec.labels.contains_key(HTTP_CLIENTS);
    let bypass = ports.iter().find(|port| {
        port.can_bypass_site()
            && (web.guards_port(port.target)
                || needs_certificate && web.target_ports().contains(&port.target))
    });
    let Some(port) = bypass else { return Ok(()) };

    let message = format!(
        "{} would bypass the login or allow list of the site that service {} serves on port {}",
        port.key(),
        spec.name,
        port.target
    );
    let hint = format!(
        "remove the port, publish it on an address such as 127.0.0.1, or say who may connect with \
         the service label {PORT_ALLOW}"
    );
    Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
}

/// Fails if a port would be closed on every node, and warns if it would be closed on some.
async fn check_firewalls(
    cluster: &ClusterRequest,
    spec: &ServiceSpec,
    ports: &[&PortSpec],
) -> Result<Option<String>, Fault> {
    let is_routed = |port: &&&PortSpec| port.host_address().is_none_or(|it| !it.is_loopback());
    let ports = Vec::from_iter(ports.iter().filter(is_routed).take(PORTS_ASKED_MAX).copied());
    if ports.is_empty() {
        return Ok(None);
    }

    let view = &cluster.view;
    let responses = ask_firewalls(cluster, spec, &ports).await?;
    let constraints = spec.task.placement.constraints.iter().flat_map(|it| Constraint::parse(it));
    let constraints = Vec::from_iter(constraints.filter(|constraint| !constraint.soft));

    let mut warning = None;
    for (at, port) in ports.iter().enumerate() {
        let publishes = |node: &&Arc<Node>| {
            !node.is_lost()
                && (port.mode == PublishMode::Ingress
                    || constraints.iter().all(|constraint| constraint.matches(&***node)))
        };
        let fix_on = |node: &NodeId| responses.get(node)?.get(at)?.as_ref();
        let nodes = view.nodes().filter(publishes).map(|node| node.id);
        let (closed, open): (Vec<NodeId>, Vec<NodeId>) = nodes.partition(|it| fix_on(it).is_some());
        let Some(first) = closed.first().and_then(fix_on) else { continue };

        let message = format!("the firewall closes {} on {}", port.key(), names(view, &closed));
        let hint = first.advice(" there");
        if open.is_empty() {
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }
        warning.get_or_insert_with(|| format!("{message}: to open it, {hint}"));
    }
    Ok(warning)
}

/// A node that doesn't respond is left out, as is one of release 0.5.
async fn ask_firewalls(
    cluster: &ClusterRequest,
    spec: &ServiceSpec,
    ports: &[&PortSpec],
) -> Result<Responses, Fault> {
    let mut picked = BTreeSet::from_iter(spec.ports().iter().map(|it| (it.protocol, it.published)));
    let mut pick = |protocol| {
        let is_free = |number: &u16| cluster.view.mesh_port(protocol, *number).is_none();
        let next = cluster.view.cluster().and_then(|it| it.next_ports.get(&protocol)).copied();
        let next = next.unwrap_or_default().clamp(MESH_PORT_MIN, MESH_PORT_MAX);
        let mut free = (next..=MESH_PORT_MAX).chain(MESH_PORT_MIN..next).filter(is_free);
        free.find(|number| picked.insert((protocol, *number)))
    };
    let query = |port: &&PortSpec| FirewallQuery {
        protocol: port.protocol,
        published: port.published,
        target: port.target,
        host: port.host.clone(),
        follows_firewall: follows_firewall(&cluster.view, spec, port),
        picked: (port.published == 0 && port.mode == PublishMode::Ingress)
            .then(|| pick(port.protocol))
            .flatten(),
    };
    let list = serde_json::json!(Vec::from_iter(ports.iter().map(query)));
    let path = format!("/shoal/node/firewall?ports={}", percent_encode(&list.to_string()));
    let responses = ask_nodes::<Vec<Option<ClosedPort>>>(cluster, "", path)?;
    Ok(responses.filter_map(|response| std::future::ready(response.ok())).collect().await)
}

fn names(view: &Snapshot, nodes: &[NodeId]) -> String {
    let mut names = Vec::from_iter(nodes.iter().map(|node| view.node_name(*node)));
    names.sort();
    let more = names.split_off(names.len().min(NODES_NAMED_MAX)).len();
    names.extend((more > 0).then(|| format!("{more} more")));
    names.join(", ")
}

/// `GET /shoal/node/firewall`: says how to open each port that this node's firewall would close.
pub(crate) async fn closed_ports(node: Arc<node::Node>, request: ApiRequest) -> ApiResult {
    let ports: Vec<FirewallQuery> = serde_json::from_str(request.query.get("ports"))
        .map_err(|error| Fault::invalid("ports", format!("is no JSON list of ports: {error}")))?;
    if ports.len() > PORTS_ASKED_MAX {
        return Err(Fault::invalid("ports", format!("at most {PORTS_ASKED_MAX} are allowed")));
    }
    Ok(docker_api::json(&node.network.closed_ports(ports).await?))
}

/// Describes who may connect to a service's restricted ports, by their numbers.
pub(crate) fn summaries(view: &Snapshot, service: &Service) -> BTreeMap<u16, String> {
    let private =
        private_ports(view, service).into_iter().map(|it| (it, PRIVATE_SOURCES.to_owned()));
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let summary = |port: &PortSpec| Some(port_access::summarize(service.spec.list_of(port)?));
    ports.filter_map(|port| Some((port.published, summary(port)?))).chain(private).collect()
}

/// The published TCP ports that admit only private networks.
pub(crate) fn private_ports(view: &Snapshot, service: &Service) -> Vec<u16> {
    let ports = service.endpoint.as_ref().map_or(&[][..], |endpoint| &endpoint.ports);
    if ports.is_empty() || !service.spec.uses_proxy(view.label_dialect()) {
        return Vec::new();
    }

    let access = view.port_access(service, ports);
    let is_private = |it: &&PortSpec| {
        *access.audience(it.protocol, it.published, it.target) == Audience::Private
    };
    ports.iter().filter(is_private).map(|port| port.published).collect()
}
