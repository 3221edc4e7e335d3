//! `/events`: this node's events, and on a manager also the cluster's.
//!
//! The stream ends if a reader falls too far behind, so that it never misses events unnoticed.

use std::future::ready;
use std::sync::Arc;

use base::{Millis, Timestamp};
use docker_api::object::{Actor, Event};
use docker_api::{ApiRequest, ApiResult, Filters};
use futures::StreamExt;
use futures::stream::BoxStream;
use manager::api;
use node::Node;
use serde_json::{Value, json};

use crate::server::cluster_of;
use crate::viewer;

const FILTERS: &[&str] = &[
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "task",
    "type",
    "volume",
];
/// Kinds of objects of the cluster.
const CLUSTER_KINDS: &[&str] = &["config", "network", "node", "secret", "service", "task"];
/// Kinds of objects that a node has for itself.
const LOCAL_KINDS: &[&str] = &["container", "daemon", "image", "plugin", "volume"];

fn to_api(event: api::ClusterEvent) -> Event {
    Event {
        kind: event.kind.to_owned(),
        action: event.action.to_owned(),
        actor: Actor { id: event.id, attributes: event.attributes },
        scope: "swarm".into(),
        time: event.at.0 / 1_000,
        time_nano: event.at.0.saturating_mul(1_000_000),
    }
}

/// Selection of events that a client asks for: filters and time range.
struct EventSelection {
    filters: Filters,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
}

impl EventSelection {
    fn matches(&self, event: &Event) -> bool {
        let name = event.actor.attributes.get("name").map(String::as_str).unwrap_or_default();
        let is_named = |value: &str| event.actor.id.starts_with(value) || value == name;
        let image = event.actor.attributes.get("image").filter(|_| event.kind == "container");
        let image = image.map(String::as_str).or((event.kind == "image").then_some(name));
        let is_image = |value: &str| {
            let rest = image.and_then(|image| image.strip_prefix(value));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '@']))
        };
        // A client that names objects wants those only.
        let mut kinds = CLUSTER_KINDS.iter().chain(LOCAL_KINDS);
        let is_meant = kinds.all(|kind| self.filters.values(kind).is_empty())
            || self.filters.values(&event.kind).iter().any(|value| is_named(value))
            || self.filters.values("image").iter().any(|value| is_image(value));
        // `exec_start: sh` is found as `exec_start`.
        let verb = event.action.split(':').next().unwrap_or_default();
        let at = Timestamp(event.time_nano / 1_000_000);
        is_meant
            && self.filters.exact("type", &event.kind)
            && self.filters.any("event", |value| value == event.action || value == verb)
            && self.filters.exact("scope", &event.scope)
            && self.filters.labels("label", &event.actor.attributes)
            && self.since.is_none_or(|since| at >= since)
            && self.until.is_none_or(|until| at <= until)
    }
}

pub(crate) async fn follow(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    // Zero is the beginning of time, and not the absence of one.
    let moment = |name: &str| match request.query.get(name) {
        "" => Ok(None),
        _ => docker_api::time_param(&request.query, name, node.now()).map(|at| Some(Timestamp(at))),
    };
    let filters = request.query.filters(FILTERS)?;
    let wanted = EventSelection { filters, since: moment("since")?, until: moment("until")? };
    if wanted.since.zip(wanted.until).is_some_and(|(since, until)| since > until) {
        return Err(types::Fault::invalid("since", "cannot be after `until`"));
    }
    let (past, coming): (Vec<api::ClusterEvent>, BoxStream<'static, api::ClusterEvent>) =
        match cluster_of(&node).await {
            Ok(cluster) => cluster.events().subscribe(),
            Err(_) => (Vec::new(), futures::stream::pending().boxed()),
        };
    let (own_past, own_coming) = node.events.follow();
    let mut past: Vec<Event> = past.into_iter().map(to_api).chain(own_past).collect();
    past.sort_by_key(|event| event.time_nano);
    let first_ns = exact_ns(request.query.get("since")).unwrap_or(0);
    past.retain(|event| {
        let is_new = event.scope != "local" || event.time_nano >= first_ns;
        is_new && (wanted.since.is_some() || wanted.until.is_some())
    });
    // The end of either source ends both.
    let with_end =
        |events: BoxStream<'static, Event>| events.map(Some).chain(futures::stream::iter([None]));
    let coming =
        futures::stream::select(with_end(coming.map(to_api).boxed()), with_end(own_coming.boxed()));
    let coming = tokio_stream::StreamExt::map_while(coming, |event| event);
    let left = wanted.until.map(|until| until.since(node.now()));
    let ended = async move {
        match left {
            Some(Millis(left)) => tokio::time::sleep(Millis(left).as_duration()).await,
            None => std::future::pending().await,
        }
    };
    let events = futures::stream::iter(past).chain(coming.take_until(ended));
    // This comes before the filters, which could otherwise confirm a guessed value.
    let sees_values = crate::caller::caller_of(request.extensions()).is_admin();
    let events = events.map(move |event| if sees_values { event } else { viewer::event(event) });
    let events = events.filter(move |event| ready(wanted.matches(event)));
    let version = request.version();
    let events = events.map(move |event| in_version(&event, version));
    Ok(docker_api::json_lines_as(docker_api::json_lines_content_type(request.headers()), events))
}

/// Parses `SECONDS.NANOSECONDS`, which clients use to resume right after the last event they saw.
fn exact_ns(text: &str) -> Option<u64> {
    let (seconds, nanos) = types::parse_decimal(text)?;
    seconds.checked_mul(1_000_000_000)?.checked_add(nanos)
}

/// Clients before API 1.52 may read the fields that Docker's first events had.
fn in_version(event: &Event, version: (u32, u32)) -> Value {
    let mut shown = json!(event);
    if version < (1, 52) && matches!(event.kind.as_str(), "container" | "image") {
        shown["status"] = json!(event.action);
        shown["id"] = json!(event.actor.id);
        if let Some(image) = event.actor.attributes.get("image") {
            shown["from"] = json!(image);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_choose_objects_kinds_and_actions() {
        let event = to_api(api::ClusterEvent {
            kind: "service",
            action: "create",
            id: "5".into(),
            attributes: [("name".to_owned(), "web".to_owned())].into(),
            at: Timestamp(1),
        });
        for (filters, wanted) in [
            ("", true),
            (r#"{"type":["service"]}"#, true),
            (r#"{"type":["node"]}"#, false),
            (r#"{"event":["create"],"service":["web"]}"#, true),
            (r#"{"service":["other"]}"#, false),
            (r#"{"node":["a"]}"#, false),
            (r#"{"scope":["local"]}"#, false),
            (r#"{"container":["web"]}"#, false),
            (r#"{"label":["a=b"]}"#, false),
        ] {
            let query = docker_api::Query::parse(&format!("filters={filters}"));
            let filters = query.filters(FILTERS).unwrap();
            let given = EventSelection { filters, since: None, until: None };
            assert_eq!(given.matches(&event), wanted, "{query:?}");
        }
    }
}
