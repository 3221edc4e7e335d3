//! `GET /containers/json`, with Docker's filters.
//!
//! Each row must include its networks and mounts, or Compose replaces the container.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;
use docker_api::object::{ContainerSummary, HostSummary};
use docker_api::{ApiRequest, ApiResult, Filters, Query, human_duration};
use interfaces::runtime::ContainerBackend as _;
use node::Node;
use regex_lite::Regex;
use serde_json::{Value, json};
use standalone::ContainerStatus;
use standalone::request::ports::parse_range;
use types::{ErrorCode, Fault, Labels, PortProtocol};

use super::find;
use super::long_id;
use super::view::ContainerView;
use crate::caller::caller_of;
use crate::viewer::sees_values;

const FILTERS: &[&str] = &[
    "ancestor",
    "annotation",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];

pub(crate) async fn get(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let query = &request.query;
    let selection = ContainerFilter::parse(&node, query).await?;
    // Docker's clients write -1 for none.
    let limit = query.number::<i64>("limit")?.and_then(|n| usize::try_from(n).ok());
    let limit = limit.filter(|limit| *limit > 0);
    let filters = &selection.filters;
    let all = query.flag("all") || limit.is_some() || !filters.values("status").is_empty();
    let mut views = views(&node);
    let caller = caller_of(request.extensions());
    if !caller.is_admin() {
        // Standalone containers belong to no stack, whatever their labels say.
        views.retain(|view| view.settings.is_none() && sees_values(&caller, &view.facts.labels));
    }

    let mut links = link_names(&views);
    let mut shown = Vec::new();
    for view in
        views.iter().filter(|view| (all || view.status.is_active()) && selection.matches(view))
    {
        let mut row = summary(&node, view).await;
        if !selection.matches_row(&row) {
            continue;
        }
        row.names.extend(links.remove(view.facts.id.as_str()).unwrap_or_default());
        row.names.sort();
        let mut row = json!(row);
        row["Health"] = json!({ "Status": view.health(), "FailingStreak": view.failing_streak() });
        if query.flag("size") {
            view.add_sizes(&node, &mut row).await;
        }
        shown.push(row);
        if Some(shown.len()) == limit {
            break;
        }
    }
    Ok(docker_api::json(&shown))
}

/// All rows with their sizes, and `true` for those that run.
pub(crate) async fn with_sizes(node: &Node) -> Vec<(Value, bool)> {
    let mut all = Vec::new();
    for view in views(node) {
        let mut row = json!(summary(node, &view).await);
        view.add_sizes(node, &mut row).await;
        all.push((row, view.status.is_active()));
    }
    all
}

/// The newest first.
fn views(node: &Node) -> Vec<ContainerView> {
    let mut all = node.runtime.containers();
    all.sort_by_key(|facts| std::cmp::Reverse(facts.created));
    all.into_iter().map(|facts| ContainerView::new(node, facts)).collect()
}

/// Names such as `/web/db`, by the container that the link leads to.
fn link_names(views: &[ContainerView]) -> BTreeMap<&str, Vec<String>> {
    let mut names = BTreeMap::<&str, Vec<String>>::new();
    for settings in views.iter().flat_map(|view| &view.settings) {
        for link in &settings.links {
            let name = format!("/{}/{}", settings.name, link.alias);
            names.entry(&link.container).or_default().push(name);
        }
    }
    names
}

async fn summary(node: &Node, view: &ContainerView) -> ContainerSummary {
    let facts = &view.facts;
    let mut ports = Vec::new();
    for ((port, protocol), bindings) in view.ports() {
        let kind = protocol.name();
        ports.extend(bindings.is_empty().then(|| json!({ "PrivatePort": port, "Type": kind })));
        ports.extend(bindings.iter().map(|(host, public)| {
            json!({ "IP": host, "PrivatePort": port, "PublicPort": public, "Type": kind })
        }));
    }
    let quoted =
        |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    let mode = view.settings.as_ref().map_or("default", |settings| &settings.host.network_mode);
    ContainerSummary {
        id: long_id(facts),
        names: vec![format!("/{}", facts.name)],
        image: view.current_image(node).to_owned(),
        image_id: facts.image_id.clone(),
        command: facts.command.iter().map(quoted).collect::<Vec<_>>().join(" "),
        created: facts.created.0 / 1_000,
        ports,
        labels: facts.labels.clone(),
        state: view.status.name().to_owned(),
        status: status_text(view, node.now()),
        host_config: HostSummary {
            network_mode: mode.to_owned(),
            annotations: view
                .settings
                .iter()
                .flat_map(|settings| settings.host.annotations.clone())
                .collect(),
        },
        network_settings: json!({ "Networks": view.networks() }),
        mounts: view.mounts(node).await,
    }
}

/// `Up 5 seconds`, `Exited (1) 2 minutes ago`.
fn status_text(view: &ContainerView, now: Timestamp) -> String {
    let up = human_duration(now.since(view.facts.started_at.unwrap_or(now)));
    let exit = view.exit();
    let ended = format!("({}) {} ago", exit.code, human_duration(now.since(exit.at)));
    match (view.status, view.health()) {
        (ContainerStatus::Created, _) => "Created".into(),
        (ContainerStatus::Running, "none") => format!("Up {up}"),
        (ContainerStatus::Running, "starting") => format!("Up {up} (health: starting)"),
        (ContainerStatus::Running, health) => format!("Up {up} ({health})"),
        (ContainerStatus::Paused, _) => format!("Up {up} (Paused)"),
        (ContainerStatus::Restarting, _) => format!("Restarting {ended}"),
        (ContainerStatus::Exited, _) => format!("Exited {ended}"),
        (ContainerStatus::Removing, _) => "Removal In Progress".into(),
        (ContainerStatus::Dead, _) => "Dead".into(),
    }
}

/// Filters, with the containers and images that they name looked up.
struct ContainerFilter {
    filters: Filters,
    is_task: Option<bool>,
    names: Vec<Regex>,
    image_ids: Vec<String>,
    before: Option<Timestamp>,
    since: Option<Timestamp>,
}

impl ContainerFilter {
    async fn parse(node: &Node, query: &Query) -> Result<Self, Fault> {
        let filters = query.filters(FILTERS)?;
        check_values(&filters)?;
        let created = |key: &str| {
            let name = filters.values(key).last().map_or(query.get(key), String::as_str);
            (!name.is_empty()).then(|| find(node, name).map(|facts| facts.created)).transpose()
        };
        let before = created("before")?;
        let since = created("since")?;
        let image_ids = descendants(node, filters.values("ancestor")).await;
        // As with Docker, a text that is no pattern matches nothing.
        let names =
            filters.values("name").iter().filter_map(|text| Regex::new(text).ok()).collect();
        Ok(Self { is_task: filters.flag("is-task")?, filters, names, image_ids, before, since })
    }

    fn matches(&self, view: &ContainerView) -> bool {
        let filters = &self.filters;
        let facts = &view.facts;
        let no_labels = Labels::new();
        let is_name =
            |name: &Regex| name.is_match(&facts.name) || name.is_match(&format!("/{}", facts.name));
        let is_image = |wanted: &str| {
            self.image_ids.contains(&facts.image_id)
                || view.image() == wanted
                || (!facts.standalone && view.image().split([':', '@']).next() == Some(wanted))
        };
        let is_code = |code: &str| {
            view.status == ContainerStatus::Exited && code.parse() == Ok(view.exit().code)
        };
        let annotations = view.settings.as_ref().map_or(&no_labels, |all| &all.host.annotations);
        self.is_task != Some(facts.standalone)
            && self.before.is_none_or(|before| facts.created < before)
            && self.since.is_none_or(|since| facts.created > since)
            && (filters.prefix("id", &long_id(facts)) || is_task_named(facts, filters.values("id")))
            && (filters.values("name").is_empty() || self.names.iter().any(is_name))
            && filters.exact("status", view.status.name())
            && filters.any("exited", is_code)
            && filters.any("ancestor", is_image)
            && filters.exact("health", view.health())
            && filters.exact("isolation", "default")
            && filters.labels("annotation", annotations)
            && filters.labels("label", &facts.labels)
    }

    /// The filters that look at ports, mounts and networks.
    fn matches_row(&self, row: &ContainerSummary) -> bool {
        let has_port = |field: &str, range: &str| {
            let (first, last, protocol) = parse_range(range).unwrap_or((1, 0, PortProtocol::Tcp));
            let ports = row.ports.iter().filter(|port| port["Type"] == protocol.name());
            let mut numbers = ports.filter_map(|port| port[field].as_u64());
            numbers.any(|number| (first.into()..=last.into()).contains(&number))
        };
        let has_volume = |text: &str| {
            let fields = ["Name", "Source", "Destination"];
            row.mounts.iter().any(|mount| fields.iter().any(|field| mount[field] == text))
        };
        let has_network = |text: &str| {
            let mut all = row.network_settings["Networks"].as_object().into_iter().flatten();
            all.any(|(name, item)| {
                name == text || item["NetworkID"].as_str().is_some_and(|id| id.starts_with(text))
            })
        };
        self.filters.any("publish", |range| has_port("PublicPort", range))
            && self.filters.any("expose", |range| has_port("PrivatePort", range))
            && self.filters.any("volume", has_volume)
            && self.filters.any("network", has_network)
    }
}

/// Returns the IDs of the named images, and of those that were built on them.
async fn descendants(node: &Node, names: &[String]) -> Vec<String> {
    let mut ids = Vec::new();
    for name in names {
        let Ok(Some(ancestor)) = node.runtime.find_image(name).await else { continue };
        let base = serde_json::from_str(&ancestor.config_json).unwrap_or_default();
        for image in node.runtime.list_images().await.unwrap_or_default() {
            let own = serde_json::from_str(&image.config_json).unwrap_or_default();
            ids.extend((image.id == ancestor.id || is_built_on(&own, &base)).then_some(image.id));
        }
    }
    ids
}

/// Compares two image configurations. An image that only adds metadata has a longer history.
fn is_built_on(own: &Value, base: &Value) -> bool {
    let list = |config: &Value, path: &str| {
        config.pointer(path).and_then(Value::as_array).cloned().unwrap_or_default()
    };
    let [own_layers, base_layers] = [own, base].map(|it| list(it, "/rootfs/diff_ids"));
    let [own_steps, base_steps] = [own, base].map(|it| list(it, "/history"));

    let adds_steps = own_steps.len() > base_steps.len() && own_steps.starts_with(&base_steps);
    !base_layers.is_empty()
        && own_layers.starts_with(&base_layers)
        && (own_layers.len() > base_layers.len() || adds_steps)
}

fn check_values(filters: &Filters) -> Result<(), Fault> {
    let one_of = |noun: &str, value: &str, known: &[&str]| {
        let list = known.join(", ");
        let problem = format!("invalid value for {noun} ({value}): must be one of {list}");
        (!known.contains(&value)).then_some(problem)
    };
    for key in ["status", "health", "exited", "publish", "expose"] {
        for value in filters.values(key) {
            let problem = match key {
                "status" => one_of("state", value, &ContainerStatus::NAMES),
                "health" => one_of(key, value, &["none", "starting", "healthy", "unhealthy"]),
                "exited" => value.parse::<i32>().is_err().then(|| "use an exit code".to_owned()),
                _ => parse_range(value).is_none().then(|| "use 80 or 80-90/udp".to_owned()),
            };
            if let Some(problem) = problem {
                let message = format!("invalid filter '{key}={value}': {problem}");
                return Err(Fault::new(ErrorCode::Invalid, message));
            }
        }
    }
    Ok(())
}

/// A task's default host name is the first 12 characters of its ID, and finds its container.
fn is_task_named(facts: &runtime::ContainerInfo, ids: &[String]) -> bool {
    !facts.standalone && ids.iter().any(|id| id.len() >= 12 && facts.id.starts_with(id))
}
